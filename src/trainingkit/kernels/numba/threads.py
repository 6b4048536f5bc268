"""Run a Numba kernel on PyTorch's own OpenMP threads.

Those threads spin after each operator, so a second pool would compete with them for the cores. Numba's
`parallel=True` may load such a pool, and takes seconds to compile.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable
from typing import Any

import torch
from llvmlite import ir
from numba import types
from numba.core import cgutils

from trainingkit.cluster.contention import gnu_openmp
from trainingkit.kernels.numba.intrinsics import intrinsic
from trainingkit.kernels.numba.options import compiled, driver
from trainingkit.kernels.numba.vectors import I32

_run_team: Any = None
"""Replaced in each kernel's copy of `_launch`."""


class ThreadedKernel:
    """A kernel whose items, such as rows, are processed in chunks. Each thread takes the next chunk when it is free.

    Args:
        template: A function `(first, count, thread, *arguments)` that processes `count` items from `first` on. It must
            not raise. `thread` is below `torch.get_num_threads()`, and selects scratch memory.
        tag: Distinguishes the kernel in the disk cache.
    """

    def __init__(self, template: Callable[..., None], tag: str) -> None:
        self._launch = driver(_launch, tag + template.__name__, _run_team=_team_intrinsic(compiled(template)))

    def __call__(self, items: int, chunk: int, *arguments: Any) -> None:
        """Process all items, `chunk` at a time."""
        assert chunk > 0
        threads = torch.get_num_threads()
        # OpenMP ends the threads that a smaller team does not need, so a team always has all of them.
        start_team = _gomp_parallel_address() if threads > 1 and items > chunk else 0
        self._launch(start_team, threads, (items, chunk, *arguments))


@functools.cache
def _gomp_parallel_address() -> int:
    """Return the address of the function that starts a team, or 0 if PyTorch does not use GNU OpenMP."""
    openmp = gnu_openmp()
    if openmp is None:
        return 0
    return ctypes.cast(openmp.GOMP_parallel, ctypes.c_void_p).value or 0


def _launch(start_team: int, threads: int, job: tuple[Any, ...]) -> None:
    _run_team(start_team, threads, job)


def _team_intrinsic(process_chunk: Any) -> Any:
    """Return an intrinsic that runs a job on a team, or on the calling thread if `start_team` is 0."""

    @intrinsic
    def run_team(typing_context: Any, start_team: Any, threads: Any, job: Any) -> Any:
        chunk_signature = types.void(types.intp, types.intp, types.intp, *job.types[2:])

        def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            start_team, threads, job = arguments
            zero = threads.type(0)
            state = cgutils.alloca_once_value(builder, cgutils.make_anonymous_struct(builder, [zero, zero, job]))
            worker = _emit_worker(
                context, builder.module, state.type, process_chunk.get_compile_result(chunk_signature)
            )
            with builder.if_else(cgutils.is_null(builder, start_team)) as (alone, in_team):
                with alone:
                    builder.call(worker, [state])
                with in_team:
                    kind = ir.FunctionType(ir.VoidType(), [worker.type, state.type, I32, I32])
                    gomp_parallel = builder.inttoptr(start_team, kind.as_pointer())
                    builder.call(gomp_parallel, [worker, state, builder.trunc(threads, I32), I32(0)])
            return context.get_dummy_value()

        return types.void(types.intp, types.intp, job), emit

    return run_team


def _emit_worker(context: Any, module: Any, state_type: Any, process_chunk: Any) -> Any:
    """Return the function that each thread runs. Their shared state is the next thread, the next item and the job."""
    context.add_linking_libs([process_chunk.library])
    worker: Any = ir.Function(module, ir.FunctionType(ir.VoidType(), [state_type]), module.get_unique_name("worker"))
    worker.linkage = "internal"
    worker.attributes.add("noinline")
    builder: Any = ir.IRBuilder(worker.append_basic_block())
    next_thread, next_item, job = (cgutils.gep_inbounds(builder, worker.args[0], 0, field) for field in range(3))
    items, chunk, *arguments = cgutils.unpack_tuple(builder, builder.load(job))
    thread = builder.atomic_rmw("add", next_thread, items.type(1), "monotonic")
    take_chunk = worker.append_basic_block()
    builder.branch(take_chunk)
    builder.position_at_end(take_chunk)
    first = builder.atomic_rmw("add", next_item, chunk, "monotonic")
    with builder.if_then(builder.icmp_signed("<", first, items)):
        remaining = builder.sub(items, first)
        count = builder.select(builder.icmp_signed("<", remaining, chunk), remaining, chunk)
        values = [first, count, thread, *arguments]
        context.call_internal_no_propagate(builder, process_chunk.fndesc, process_chunk.signature, values)
        builder.branch(take_chunk)
    builder.ret_void()
    return worker
