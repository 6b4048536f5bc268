"""Make a Gloo process group accept the calls that NCCL accepts.

NCCL counts elements where Gloo compares shapes. It also has more reductions and dtypes, gives every operation a future,
and sends GPU tensors between two ranks. The adapter builds these from operations that Gloo has in all supported
releases of PyTorch. It wraps the methods of `ProcessGroup`, so it applies however a script has imported
`torch.distributed`. A subclass would not do, because `torch.compile` does not recognize one as a process group.

A script's small reductions and gathers take a single exchange, where Gloo's ring takes up to two for each other rank.
Every rank receives the values of all, and reduces them in rank order, so all get the same bits.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from trainingkit.cluster.messages import MAX_DIRECT_RANKS
from trainingkit.compat.distributed import (
    AllgatherOptions,
    AllreduceOptions,
    AllToAllOptions,
    Work,
    group_method_names,
    route_functional_gathers,
)
from trainingkit.device import Event
from trainingkit.integrations.launched.script_calls import is_script_call
from trainingkit.integrations.patching import wrapped
from trainingkit.sync.script.waits import counts_as_wait

SINGLE_EXCHANGE_BYTES = 64 << 10
"""The most that one rank sends in a single exchange. At 20 Mbit/s, that takes less than a usual round trip."""
_COMBINATIONS = (
    (dist.ReduceOp.SUM, torch.add),
    (dist.ReduceOp.PRODUCT, torch.mul),
    (dist.ReduceOp.MIN, torch.minimum),
    (dist.ReduceOp.MAX, torch.maximum),
)
_ADAPTED: weakref.WeakKeyDictionary[dist.ProcessGroup, bool] = weakref.WeakKeyDictionary()
"""The adapted groups, each with its `keeps_sum_order`."""


def adapt_to_nccl(group: dist.ProcessGroup, *, keeps_sum_order: bool = False) -> None:
    """Give a Gloo group NCCL's behavior for as long as it exists. All of its ranks must call this.

    Args:
        keeps_sum_order: Let Gloo's ring add the floats of three or more ranks, which rounds as under torchrun.
    """
    _install()
    _ADAPTED[group] = keeps_sum_order


def completed_work(outputs: list[Tensor]) -> Work:
    """Return an operation that has already written these outputs."""
    return _join([], outputs)


class _FutureWork(Work):
    """An operation that ends with a future."""

    def __init__(self, future: Future[Any]) -> None:
        super().__init__()
        self._future = future

    @counts_as_wait
    def wait(self, timeout: datetime.timedelta | None = None) -> bool:
        """Wait for the result, and make the current stream wait for it."""
        if timeout:
            ended = threading.Event()
            self._future.add_done_callback(lambda _: ended.set())
            if not ended.wait(timeout.total_seconds()):
                raise dist.DistBackendError(f"The operation timed out after {timeout}.")
        self._future.wait()
        return True

    def synchronize(self) -> None:
        """See `wait`."""
        self.wait()

    def block_current_stream(self) -> None:
        """See `wait`."""
        self.wait()

    def is_completed(self) -> bool:
        """Return whether the operation has ended."""
        return self._future.done()

    def get_future(self) -> Future[Any]:
        """Return the future of the output tensors."""
        return self._future

    def result(self) -> list[Tensor]:
        """Return the output tensors."""
        return self._future.wait()


class _Adapter:
    """NCCL's operations on one Gloo group. The methods take the arguments of their namesakes in `ProcessGroup`.

    Args:
        originals: The unwrapped methods of `ProcessGroup` by name.
    """

    def __init__(self, group: dist.ProcessGroup, originals: dict[str, Callable[..., Work]]) -> None:
        self._group = group
        self._originals = originals

    def allreduce(self, tensors: list[Tensor], options: Any) -> Work:
        """Reduce in place."""
        if not (_needs_emulation(tensors[0], options.reduceOp) or self._combination(tensors[0], options.reduceOp)):
            return self._gloo("allreduce", tensors, options)
        return self._reduce_into(tensors[0], _flat(tensors[0]), 0, options)

    def reduce(self, tensors: list[Tensor], options: Any) -> Work:
        """Reduce into the root's tensor. Gloo would leave partial sums in the other ranks' tensors."""
        is_root = self._group.rank() == options.rootRank
        tensor = tensors[0] if is_root else tensors[0].clone()
        if not _needs_emulation(tensor, options.reduceOp):
            return self._gloo("reduce", [tensor], options)
        return self._reduce_into(tensor, _flat(tensor), 0, options)

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], options: Any) -> Work:
        """Reduce one tensor for each rank. Their sizes may differ."""
        sizes = [tensor.numel() for tensor in inputs[0]]
        _require_equal(len(sizes), self._group.size(), "input tensors")
        _require_equal(outputs[0].numel(), sizes[self._group.rank()], "output elements")
        values = torch.cat([_flat(tensor) for tensor in inputs[0]])
        return self._reduce_into(outputs[0], values, sum(sizes[: self._group.rank()]), options)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, options: Any) -> Work:
        """Reduce a tensor of any shape, and keep this rank's share."""
        _require_equal(tensor.numel(), output.numel() * self._group.size(), "input elements")
        return self._reduce_into(output, _flat(tensor).clone(), output.numel() * self._group.rank(), options)

    def broadcast(self, tensors: list[Tensor], options: Any) -> Work:
        """Broadcast a tensor of any dtype."""
        return self._gloo("broadcast", [_without_fp8(tensor) for tensor in tensors], options)

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], options: Any) -> Work:
        """Gather tensors whose shapes may differ."""
        targets = [_without_fp8(tensor) for tensor in outputs[0]]
        own = _without_fp8(inputs[0])
        if all(target.shape == own.shape for target in targets) and not self._gathers_at_once(own):
            return self._gloo("allgather", [targets], [own], options)
        _require_equal(own.numel(), targets[self._group.rank()].numel(), "input elements")
        padded = own.new_zeros(max(target.numel() for target in targets))
        padded[: own.numel()] = _flat(own)
        rows = padded.new_empty(len(targets), len(padded))
        work = self._gather_rows(rows, padded, options)
        return _finish(work, lambda: _copy_leading(list(rows), targets), outputs[0], options)

    def all_gather_single(self, output: Tensor, tensor: Tensor, options: Any) -> Work:
        """Gather into an output of any shape."""
        _require_equal(output.numel(), tensor.numel() * self._group.size(), "output elements")
        gathered = _flat(output)
        rows = _without_fp8(gathered).view(self._group.size(), tensor.numel())
        work = self._gather_rows(rows, _without_fp8(_flat(tensor)), options)
        return _finish(work, lambda: _copy_leading([gathered], [output]), [output], options)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], options: Any) -> Work:
        """Exchange tensors whose shapes may differ."""
        sent = torch.cat([_flat(tensor) for tensor in inputs])
        sizes = [tensor.numel() for tensor in outputs]
        received = outputs[0].new_empty(sum(sizes))
        work = self.all_to_all_single(received, sent, sizes, [tensor.numel() for tensor in inputs], options)
        return _finish(work, lambda: _copy_leading(list(received.split(sizes)), outputs), outputs, options)

    def all_to_all_single(
        self, output: Tensor, tensor: Tensor, output_sizes: list[int], sizes: list[int], options: Any
    ) -> Work:
        """Exchange the slices of a tensor of any dtype."""
        return self._gloo("all_to_all_single", _without_fp8(output), _without_fp8(tensor), output_sizes, sizes, options)

    def allreduce_coalesced(self, tensors: list[Tensor], options: Any) -> Work:
        """Reduce several tensors in place."""
        return _join([self._reduce_into(tensor, _flat(tensor), 0, options) for tensor in tensors], tensors)

    def all_gather_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], options: Any) -> Work:
        """Run several `all_gather_single`."""
        return _join([self.all_gather_single(*pair, options) for pair in zip(outputs, inputs, strict=True)], outputs)

    def reduce_scatter_single_coalesced(self, outputs: list[Tensor], inputs: list[Tensor], options: Any) -> Work:
        """Run several `reduce_scatter_single`."""
        pairs = zip(outputs, inputs, strict=True)
        return _join([self.reduce_scatter_single(*pair, options) for pair in pairs], outputs)

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> Work:
        """Send a tensor through host memory."""
        if tensors[0].is_cpu:
            return self._gloo("send", tensors, peer, tag)
        return _in_background(self._gloo("send", [_flat(tensors[0]).cpu()], peer, tag).wait, tensors)

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> Work:
        """Receive a tensor through host memory."""
        if tensors[0].is_cpu:
            return self._gloo("recv", tensors, peer, tag)
        received = tensors[0].new_empty(tensors[0].numel(), device="cpu")
        work = self._gloo("recv", [received], peer, tag)
        earlier_kernels = Event(tensors[0].device)

        def receive() -> None:
            work.wait()
            earlier_kernels.wait()
            _copy_leading([received], tensors)

        return _in_background(receive, tensors)

    def _gloo(self, method: str, *arguments: Any) -> Work:
        return self._originals[method](self._group, *arguments)

    def _is_small(self, tensor: Tensor) -> bool:
        """Return whether a call takes a single exchange. TrainingKit's own calls do not, since some measure Gloo."""
        ranks = self._group.size()
        if not 1 < ranks <= MAX_DIRECT_RANKS or tensor.layout != torch.strided:
            return False
        return 0 < tensor.nbytes * (ranks - 1) <= SINGLE_EXCHANGE_BYTES and is_script_call()

    def _gathers_at_once(self, row: Tensor) -> bool:
        return self._group.size() > 2 and self._is_small(row)  # A ring of two ranks is a single exchange.

    def _combination(self, values: Tensor, operation: Any) -> Callable[[Tensor, Tensor], Tensor] | None:
        """Return the function that combines two ranks' values, if their reduction takes a single exchange."""
        combine = next((function for known, function in _COMBINATIONS if operation == known), None)
        depends_on_order = combine in (torch.add, torch.mul) and values.is_floating_point() and self._group.size() > 2
        if depends_on_order and _ADAPTED[self._group]:
            return None
        is_fp8 = values.is_floating_point() and values.element_size() == 1
        return combine if self._is_small(values) and not is_fp8 else None

    def _gather_rows(self, rows: Tensor, row: Tensor, options: Any) -> Work:
        """Gather each rank's `row` [n] into `rows` [ranks, n]."""
        if not self._gathers_at_once(row):
            gloo_options: Any = AllgatherOptions()
            gloo_options.timeout = options.timeout
            return self._gloo("allgather", [list(rows)], [row], gloo_options)
        gloo_options = AllToAllOptions()
        gloo_options.timeout = options.timeout
        return self._gloo("all_to_all_single", rows, row.repeat(len(rows), 1), [], [], gloo_options)

    def _reduce_into(self, output: Tensor, values: Tensor, start: int, options: Any) -> Work:
        """All-reduce flat `values` in place, and fill `output` with the result from `start` on."""
        operation = options.reduceOp
        divisor = self._group.size() if operation == dist.ReduceOp.AVG else 1
        if operation == dist.ReduceOp.PREMUL_SUM:
            values.mul_(operation.factor)
        if values.dtype == torch.float16:  # The sum could overflow, although the mean does not.
            values.div_(divisor)
            divisor = 1
        if _needs_emulation(values, operation):
            operation = dist.ReduceOp.MAX if values.dtype == torch.bool else dist.ReduceOp.SUM
        combine = self._combination(values, operation)
        rows = None if combine is None else values.new_empty(self._group.size(), len(values))
        if rows is None:
            gloo_options: Any = AllreduceOptions()
            gloo_options.reduceOp = operation
            gloo_options.timeout = options.timeout
            work = self._gloo("allreduce", [values], gloo_options)
        else:
            work = self._gather_rows(rows, values, options)

        @torch.inference_mode()
        def write_output() -> None:
            if combine is not None and rows is not None:
                values.data.copy_(functools.reduce(combine, rows))  # Like Gloo, this keeps the tensor's version.
            share = values[start : start + output.numel()]
            if divisor != 1:
                share.div_(divisor, rounding_mode=None if share.is_floating_point() else "trunc")
            _copy_leading([share], [output])

        return _finish(work, write_output, [output], options)


@functools.cache
def _install() -> contextlib.ExitStack:
    """Wrap the methods of `ProcessGroup`. The cache keeps the returned patches alive."""
    patches = contextlib.ExitStack()
    originals: dict[str, Callable[..., Work]] = {}

    def dispatch(method: str, original: Callable[..., Work], group: Any, *arguments: Any, **keywords: Any) -> Work:
        if group in _ADAPTED and not keywords and _is_full_call(method, arguments):
            return getattr(_Adapter(group, originals), method)(*arguments)
        return original(group, *arguments, **keywords)

    for method in (name for name in vars(_Adapter) if not name.startswith("_")):
        for name in group_method_names(method):
            originals[method] = getattr(dist.ProcessGroup, name)
            patches.enter_context(wrapped(dist.ProcessGroup, name, functools.partial(dispatch, method)))
    route_functional_gathers()
    return patches


def _is_full_call(method: str, arguments: tuple[Any, ...]) -> bool:
    """Return whether a call has the form that `torch.distributed` uses, and not that of a shorter overload."""
    return method in ("send", "recv") or hasattr(arguments[-1], "timeout")


def _needs_emulation(tensor: Tensor, operation: Any) -> bool:
    if operation == dist.ReduceOp.SUM:
        return tensor.dtype == torch.bool
    return any(operation == scaled for scaled in (dist.ReduceOp.AVG, dist.ReduceOp.PREMUL_SUM))


def _require_equal(found: int, expected: int, what: str) -> None:
    if found != expected:
        raise ValueError(f"The collective needs {expected} {what}, but got {found}.")


def _flat(tensor: Tensor) -> Tensor:
    return tensor.detach().contiguous().view(-1)


def _without_fp8(tensor: Tensor) -> Tensor:
    return tensor.view(torch.uint8) if tensor.is_floating_point() and tensor.element_size() == 1 else tensor


def _copy_leading(sources: list[Tensor], targets: list[Tensor]) -> None:
    """Fill each target with the first elements of its flat source, unless they are the same memory."""
    with torch.inference_mode():  # A target may be an inference tensor, or require a gradient.
        for source, target in zip(sources, targets, strict=True):
            if source.data_ptr() != target.data_ptr():
                target.data.copy_(source[: target.numel()].view(target.shape))


def _new_future(outputs: list[Tensor]) -> Future[Any]:
    return Future(devices=[] if outputs[0].is_cpu else [outputs[0].device])


def _finish(work: Work, write_outputs: Callable[[], None], outputs: list[Tensor], options: Any) -> Work:
    """Return an operation that ends once `write_outputs` has run after `work`."""
    if not getattr(options, "asyncOp", True):
        work.wait()
        write_outputs()
        return _join([], outputs)

    def on_done(done: Future[Any]) -> list[Tensor]:
        done.wait()
        write_outputs()
        return outputs

    return _FutureWork(work.get_future().then(on_done))


def _join(works: list[Work], outputs: list[Tensor]) -> Work:
    """Wait for several operations, and return a completed one."""
    for work in works:
        work.wait()
    future = _new_future(outputs)
    future.set_result(outputs)
    return _FutureWork(future)


def _in_background(transfer: Callable[[], object], outputs: list[Tensor]) -> Work:
    """Wait for a send or a receive on a thread. Gloo has no future for them, and cancels one that is not awaited."""
    future = _new_future(outputs)

    def run() -> None:
        try:
            transfer()
        except RuntimeError as error:
            future.set_exception(error)
        else:
            future.set_result(outputs)

    threading.Thread(target=run, name="tk-point-to-point", daemon=True).start()
    return _FutureWork(future)
