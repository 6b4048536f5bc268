"""Run a block compiled, together with its activation checkpointing, tensor parallelism and number formats.

A block runs in the first of these forms that works for it:

    whole    One graph with the checkpoint inside, so that the compiler also optimizes what backward recomputes.
    pieces   Several graphs around the code that Dynamo cannot trace, inside an eager, full checkpoint.
    eager    The block's own code, with fused layers.

Hooks on the block itself, such as FSDP's, stay outside. Equal blocks share their graphs. A graph names a process
group by its alias in the mesh (`compat.distributed.bind_mesh`), so it stays valid when replicas leave or join.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn

from trainingkit.compat import dynamo
from trainingkit.compat.tensors import never_compiled
from trainingkit.core.logging import LOG
from trainingkit.models.deferred import DeferredTensor
from trainingkit.models.forward_wrappers import (
    Forward,
    Slot,
    get_wrapper,
    original_forward,
    unwrap_forward,
    wrap_forward,
)
from trainingkit.models.fused import REFERENCE, Fusion
from trainingkit.models.packing.attention import traceable_masks
from trainingkit.models.speedups import COMPILE, TALLY
from trainingkit.parallel.activation_checkpointing import CheckpointedBlock, checkpoint_eagerly, checkpoint_in_graph
from trainingkit.precision.override import FormatOverride

BACKEND: str | Callable[..., Any] = "inductor"


def compile_blocks(
    blocks: Iterable[nn.Module], *, dynamic: bool | None = None, in_lockstep: bool = False, backend: Any = None
) -> list[CompiledForward]:
    """Compile each block in its first training pass.

    Args:
        dynamic: As in `torch.compile`.
        in_lockstep: Whether the blocks exchange tensors with other ranks. They then keep their traced graph if the
            backend fails, because eager code could issue other collectives than the ranks on which the backend works.
        backend: A backend of `torch.compile` other than `BACKEND`.
    """
    dynamo.prefer_oldest_graphs()
    backend = backend or BACKEND
    whole_backend = _Backend(backend, is_whole=True, in_lockstep=in_lockstep)
    whole = torch.compile(checkpoint_in_graph, backend=whole_backend, dynamic=dynamic, fullgraph=True)
    pieces = torch.compile(_call, backend=_Backend(backend, is_whole=False), dynamic=dynamic)
    kinds: dict[tuple[type, ...], BlockCode] = {}
    return [
        CompiledForward(block, kinds.setdefault(tuple(map(type, block.modules())), BlockCode(whole, pieces)))
        for block in blocks
    ]


@functools.cache
def compile_function(function: Callable[..., Any]) -> Callable[..., Any]:
    """Compile a function of tensors for any shape. It runs operator by operator if the backend fails.

    Unlike a block, the function may write to its inputs, and does not report to `TALLY`.
    """

    def backend(graph: Any, inputs: Any) -> Callable[..., Any]:
        code, _failure = _Backend(BACKEND, is_whole=False).generate_code(graph, inputs)
        return code

    return torch.compile(function, backend=backend, dynamic=True)


def keep_eager(module: nn.Module) -> None:
    """Make a layer of a compiled block run between two graphs."""
    wrap_forward(module, Slot.EAGER, _run_eagerly)


@never_compiled
def _run_eagerly(forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    return forward(*args, **kwargs)


@dataclasses.dataclass
class BlockCode:
    """The compiled code of all blocks of one kind. A failure takes as long as a compilation, so it is shared too.

    Args:
        is_whole: Whether such a block is one graph, as far as is known.
        failure: Why these blocks have stopped using compiled code, or "".
    """

    whole: Callable[..., Any]
    pieces: Callable[..., Any]
    is_whole: bool = True
    failure: str = ""


class CompiledForward:
    """Wraps a block's forward with a compiled version, and fuses its layers in the passes that cannot use that.

    Those are evaluation, fp32 retries, and passes with streamed weights or with a layer that is measured or in fp32.

    Attributes:
        on: Whether to use the compiled code.
        fusions: The fused layers inside the block, each with its implementation.
    """

    _is_fused = False  # A pickled model may lack these.
    fusions: tuple[tuple[Fusion, str], ...] = ()

    def __init__(self, module: nn.Module, code: BlockCode) -> None:
        self.on = True
        self.code = code
        self._module = module
        self._failure = ""
        self._autocast: list[bool] | None = None
        wrap_forward(module, Slot.COMPILE, self)

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        """Run the compiled code if it is valid for this call, and `forward` with fused layers otherwise."""
        checkpointing = get_wrapper(self._module, Slot.CHECKPOINTING)
        # Any other wrapper in that slot measures the block's memory, once.
        if self.on and torch.is_grad_enabled() and isinstance(checkpointing, CheckpointedBlock | None):
            reason = self._failure or self.code.failure or self._obstacle()
            if reason is None:
                try:
                    with traceable_masks((*args, *kwargs.values())):
                        return self._run_compiled(checkpointing, args, kwargs)
                except Exception as error:
                    if dynamo.is_at_recompile_limit(error):  # Other blocks keep the graphs that fit them.
                        reason = self._failure = "the batches need more variants of the code than it compiles"
                    elif dynamo.is_backend_failure(error):
                        reason = self.code.failure = dynamo.describe_compiler_error(error)
                    else:
                        raise
                    LOG.info("A block is not compiled: %s", str(error))
            TALLY.miss(COMPILE, f"{reason}, so those passes use fused kernels" if self.fusions else reason)
        self._set_fused(fused=True)
        return forward(*args, **kwargs)

    def remove(self) -> None:
        """Remove the wrapper from the module."""
        unwrap_forward(self._module, Slot.COMPILE)

    def __getstate__(self) -> dict[str, Any]:
        """Drop the compiled code from copies, because it cannot be pickled."""
        return self.__dict__ | {"on": False, "code": None, "fusions": ()}

    def _run_compiled(self, checkpointing: CheckpointedBlock | None, args: Any, kwargs: dict[str, Any]) -> Any:
        self._set_fused(fused=False)
        forward = original_forward(self._module)
        mode = checkpointing.choose_mode(forward, args, kwargs) if checkpointing else "none"
        if self.code.is_whole:
            try:
                with dynamo.tracing_block(self._module, whole=True):
                    return self.code.whole(forward, mode, args, kwargs)
            except Exception as error:
                if not dynamo.is_tracing_failure(error):
                    raise
                LOG.info("A block is compiled in pieces: %s", str(error))
                self.code.is_whole = False
        if mode == "none":
            return self._run_pieces(*args, **kwargs)
        # A selective checkpoint would keep tensors whose memory the compiled code reuses.
        return checkpoint_eagerly(self._module, self._run_pieces, args, kwargs, selective=False)

    def _run_pieces(self, /, *args: Any, **kwargs: Any) -> Any:
        with dynamo.tracing_block(self._module, whole=False):
            return self.code.pieces(original_forward(self._module), args, kwargs)

    def _obstacle(self) -> str | None:
        """Return why this pass cannot run the compiled code, or None."""
        if get_wrapper(self._module, Slot.PRECISION):
            return "a block runs in fp32"
        if any(get_wrapper(self._module, slot) for slot in Slot if slot < Slot.PRECISION):
            return "blocks are streamed to save memory"
        layers = list(self._module.modules())
        if not all(map(_can_trace_format, layers)):
            return "a layer runs in fp32, or its rounding is measured"
        if any(isinstance(vars(layer).get("weight"), DeferredTensor) for layer in layers):
            return "frozen weights are upcast for each use to save memory"
        autocast = [torch.is_autocast_enabled(device) for device in ("cpu", "cuda")]
        self._autocast = self._autocast or autocast
        return None if autocast == self._autocast else "the model runs in fp32"

    def _set_fused(self, *, fused: bool) -> None:
        if fused != self._is_fused:
            for fusion, implementation in self.fusions:
                fusion.install(implementation if fused else REFERENCE)
            self._is_fused = fused


def _call(forward: Forward, args: Any, kwargs: dict[str, Any]) -> Any:
    return forward(*args, **kwargs)


def _can_trace_format(layer: nn.Module) -> bool:
    override = get_wrapper(layer, Slot.PRECISION)
    if not isinstance(override, FormatOverride):
        return override is None
    return not (override.pinned or override.high or override.watcher is not None)


@dataclasses.dataclass(frozen=True)
class _Backend:
    """A backend of `torch.compile` whose graphs report to `TALLY` when they run. Equal backends share their graphs.

    Args:
        inner: The backend that generates the code.
        is_whole: Whether the graph is a whole block, so that nothing of the block has run if this raises.
        in_lockstep: See `compile_blocks`.
    """

    inner: str | Callable[..., Any]
    is_whole: bool
    in_lockstep: bool = False

    def __call__(self, graph: Any, inputs: Any) -> Callable[..., Any]:
        compiled, failure = self._lower(graph, inputs)

        def run(*values: Any) -> Any:
            if failure is not None:
                TALLY.miss(COMPILE, failure)
            elif TALLY.is_counting:
                TALLY.hit(COMPILE)
            return compiled(*values)

        return run

    def _lower(self, graph: Any, inputs: Any) -> tuple[Callable[..., Any], str | None]:
        """Call `generate_code`, unless the graph's backward pass could read a buffer that it has updated."""
        updated = dynamo.updated_buffers(graph)
        if updated and self.is_whole:  # Only an eager checkpoint restores the buffers.
            raise dynamo.StateUpdateError
        if not all("num_batches_tracked" in name for name in updated):  # BatchNorm's backward is known to be safe.
            return graph.forward, "a block updates a buffer in place"
        return self.generate_code(graph, inputs)

    def generate_code(self, graph: Any, inputs: Any) -> tuple[Callable[..., Any], str | None]:
        """Return the code of a graph, and the reason if that runs operator by operator."""
        try:
            return dynamo.lower_graph(self.inner, graph, inputs), None
        except Exception as error:
            if (self.is_whole and not self.in_lockstep) or dynamo.asks_to_trace_again(error):
                raise
            LOG.info("A graph is not compiled: %s", str(error))
            return dynamo.lower_graph("aot_eager", graph, inputs), dynamo.describe_compiler_error(error)
