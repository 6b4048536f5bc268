"""The trainer's DDP, which exchanges all gradients in a step's last backward pass, however the loss was computed.

Stock DDP decides during forward which gradients to wait for. A loss from the unwrapped model then exchanges nothing, a
rank whose loss has no gradient blocks the others, and reentrant activation checkpointing hides parameters. In `StepDDP`
the training loop controls the exchange:

    expect      tells DDP to wait for every trainable parameter
    backward    sends buckets as their gradients become ready
    complete    counts missing gradients as zero, or leaves them None if they are missing on all ranks
    send_nan    sends NaN to all ranks after a backward pass has failed on this one

A backward pass can reach a parameter several times, for example if two checkpointed blocks share it. DDP cannot tell
which time is the last, so such a model's buckets are sent after backward has finished.

By default DDP rebuilds its buckets after a process's first backward pass, which changes the summation order on three or
more ranks. `wrap_in_ddp` sets `find_unused_parameters=True` to keep the first layout, as
docs/design/trainer.md explains. That layout puts vectors last, so on three or more ranks the sums may round
differently from those of a script's own DDP.
"""

from __future__ import annotations

import contextlib
import logging
import math
import warnings
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.autograd.graph import Node, get_gradient_edge
from torch.nn.parallel import DistributedDataParallel

from trainingkit.compat.ddp import (
    CustomReducerDDP,
    ddp_process_group,
    expect_gradients,
    forget_used_parameters,
    has_python_comm_hook,
    rebuild_reducer,
)
from trainingkit.compat.modules import suspended_gradient_hooks
from trainingkit.compat.tensors import copy_by_dtype
from trainingkit.device import Event, record_stream
from trainingkit.models.parameters import ModuleCache
from trainingkit.sync.alignment import align_model, align_tensors
from trainingkit.sync.batches import batch_elements
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.parameters import parameter_names, trainable_elements

UNUSED_PARAMETERS_WARNING = "find_unused_parameters=True was specified"
"""The start of DDP's warning against `find_unused_parameters=True`, which `wrap_in_ddp` sets on purpose."""


def wrap_in_ddp(
    model: nn.Module,
    group: dist.ProcessGroup,
    *,
    bucket_mb: float | None,
    kind: type[VectorsLastDDP] | None = None,
    bucket_views: bool = True,
) -> DistributedDataParallel:
    """Align a model's parameters across ranks, and wrap it in DDP with a fixed bucket layout.

    Buffers are not broadcast. The trainer aligns the persistent ones at the start of each step, where the wait is
    recorded as a stall.

    Args:
        kind: The DDP subclass to use, such as `StepDDP`.
        bucket_views: Keep the gradients in the buckets, if `kind` supports it (`BucketViews`).
    """
    silence_unused_parameters_warning()
    align_model(model, group, buffers=False)
    return (kind or VectorsLastDDP)(
        model,
        process_group=group,
        bucket_cap_mb=bucket_size_mb(trainable_elements(model), bucket_mb),
        init_sync=False,
        forward_sync_buffers=False,
        find_unused_parameters=True,
        gradient_as_bucket_view=bucket_views and kind is not None and kind.SUPPORTS_BUCKET_VIEWS,
    )


def _should_keep_log_record(record: logging.LogRecord) -> bool:
    return UNUSED_PARAMETERS_WARNING not in record.getMessage()


def silence_unused_parameters_warning() -> None:
    """Stop DDP from logging that `find_unused_parameters=True` is unnecessary."""
    logging.getLogger("torch.nn.parallel.distributed").addFilter(_should_keep_log_record)


class VectorsLastDDP(CustomReducerDDP):
    """DDP with all one-dimensional parameters (norms and biases) in the last buckets.

    DDP fills buckets in reverse parameter order. A layer's norms are often registered last, yet receive their gradients
    last. They would delay their buckets by a whole layer, and the final layer's buckets could not overlap with
    backward.
    """

    SUPPORTS_BUCKET_VIEWS = False

    def reducer_order(self, parameters: list[nn.Parameter]) -> list[int]:
        """Return the indices of the vectors, followed by those of the matrices."""
        return sorted(range(len(parameters)), key=lambda index: parameters[index].dim() > 1)


class StepDDP(VectorsLastDDP):
    """DDP whose exchange is driven by the training loop. Call `backward(loss)` instead of `loss.backward()`."""

    EXCHANGES_ALL = True
    """Tells the checks for unexchanged gradients that this class needs none."""
    SUPPORTS_BUCKET_VIEWS = True

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._aligned = set(self.module.parameters())
        self._nodes: dict[nn.Parameter, Node] = {}
        self._visits: dict[int, int] = {}  # How often backward has reached a parameter, by its `id`.
        self._overlaps: bool | None = None
        self._exchange_open = False
        self._warning_filtered = False
        self._module_cache = ModuleCache(self.module)
        self._count_visits(self._module_cache.list_trainable())

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Call the wrapped model directly."""
        return self.module(*inputs, **kwargs)

    def backward(self, loss: torch.Tensor) -> None:
        """Accumulate gradients, and exchange them unless under `no_sync`. A constant loss contributes zeros."""
        if not self.require_backward_grad_sync:
            with self._views.accumulating():
                if loss.requires_grad:
                    loss.backward()
            return
        trainable = self._trainable_now()
        if self._overlaps is None and not _may_be_reentrant(loss):
            self._overlaps = True
        if self._overlaps:
            self._expect(trainable)
            with self._exchange_context(trainable):
                if loss.requires_grad:
                    loss.backward()
        else:
            self._visits.clear()
            with self._views.accumulating():
                if loss.requires_grad:
                    loss.backward()
            self._overlaps = None if self._overlaps is None and not self._visits else self._reached_once
            self._expect(trainable)
        missing = self._list_unreached(trainable)
        if missing:
            self.ready(dict.fromkeys(missing, Event(missing[0].device)))
        self._exchange_open = False

    def accumulating(self) -> contextlib.AbstractContextManager[None]:
        """Return the context for a plain `Tensor.backward`, whose gradients `exchange` sends later."""
        return self._views.accumulating()

    def forget_earlier_passes(self) -> None:
        """Count only the parameters that have a gradient as used. A discarded pass may have reached others."""
        forget_used_parameters(self)

    def exchange(self) -> None:
        """Exchange the gradients that the parameters hold now."""
        self.forget_earlier_passes()
        self.expect()
        with suspended_gradient_hooks(self._nodes, keep=_is_own_hook):  # A script's hooks have already run.
            self.complete()
        self._exchange_open = False

    @property
    def can_send_nan(self) -> bool:
        """Whether a failed backward pass has left a gradient unsent, through which the other ranks can learn of it."""
        return not self._exchange_open or bool(self._list_unreached(self._module_cache.list_trainable()))

    def send_nan(self) -> None:
        """Finish the exchange of a failed backward pass by sending NaN, so that every rank skips the step."""
        trainable = self._trainable_now()
        if not self._exchange_open:
            self._expect(trainable)
        missing = self._list_unreached(trainable)
        if missing:
            NanGradients.apply(*missing).backward()
        self._exchange_open = False

    def expect(self) -> None:
        """Make DDP wait for gradients that are computed outside autograd. Call `ready` as they are written."""
        self._expect(self._trainable_now())

    def ready(self, written: Mapping[nn.Parameter, Event]) -> None:
        """Exchange the current gradients of these parameters. The last call waits for all buckets.

        Args:
            written: For each parameter, an event after the kernels that write its gradient. Autograd orders streams
                only along gradients that it passes itself, and it passes none here.
        """
        # A node's hooks, including DDP's, run in the stream that was current when the node was created.
        waits = [self._nodes[each].register_prehook(partial(_wait_for, event, each)) for each, event in written.items()]
        try:
            with self._exchange_context(written):
                MarkReady.apply(*written).backward()
        finally:
            for handle in waits:
                handle.remove()

    def complete(self) -> None:
        """Finish the exchange by marking all remaining parameters as ready."""
        missing = self._list_unreached(self._module_cache.list_trainable())
        if missing:
            self.ready(dict.fromkeys(missing, Event(missing[0].device)))

    def build_reducer(self, parameters: list[nn.Parameter], build: Callable[[], object]) -> None:
        """Build the reducer, and record where it keeps each gradient."""
        self._views = BucketViews(parameters if self.gradient_as_bucket_view else (), build)

    def _exchange_context(self, parameters: Iterable[nn.Parameter]) -> contextlib.AbstractContextManager[None]:
        """Return the context for a backward pass in which DDP reads these gradients.

        Without a communication hook, DDP divides a gradient that is already in its bucket by N, but multiplies any
        other by 1/N. These round differently unless N is a power of two, so such a gradient is moved out first.
        """
        if has_python_comm_hook(self) or ddp_process_group(self).size().bit_count() == 1:
            return contextlib.nullcontext()
        return self._views.separating(parameters)

    @property
    def _reached_once(self) -> bool:
        """Whether every backward pass so far reached each parameter at most once."""
        return self._overlaps is not False and max(self._visits.values()) == 1

    def _list_unreached(self, parameters: Sequence[nn.Parameter]) -> list[nn.Parameter]:
        return [parameter for parameter in parameters if id(parameter) not in self._visits]

    def _expect(self, trainable: Sequence[nn.Parameter]) -> None:
        """Make DDP wait for these parameters and treat all others as unused."""
        self._visits.clear()
        self._exchange_open = True
        with torch.enable_grad():
            output = MarkReady.apply(*trainable)
        if self._warning_filtered:
            expect_gradients(self, output)
            return
        self._warning_filtered = True
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", UNUSED_PARAMETERS_WARNING, UserWarning)
            PythonWarnings.apply(partial(expect_gradients, self, output))

    def _trainable_now(self) -> list[nn.Parameter]:
        """Return the trainable parameters. If some are new, copy them from rank 0 and rebuild DDP's reducer."""
        trainable = self._module_cache.list_trainable()
        new = [parameter for parameter in trainable if parameter not in self._nodes]
        if new:
            if added := [parameter for parameter in new if parameter not in self._aligned]:
                names = parameter_names(self.module)
                align_tensors({names[parameter]: parameter for parameter in added}, ddp_process_group(self))
            self._aligned.update(new)
            rebuild_reducer(self, self._nodes.keys())
            self._count_visits(new)
        return trainable

    def _count_visits(self, parameters: Sequence[nn.Parameter]) -> None:
        """Count how often backward reaches each parameter. The autograd nodes are stored to keep them alive."""
        for parameter in parameters:
            node = get_gradient_edge(parameter).node
            node.register_hook(partial(_count_visit, self._visits, id(parameter)))
            self._nodes[parameter] = node


def backward(module: nn.Module, loss: torch.Tensor) -> None:
    """Run one micro-batch's backward pass, through `StepDDP` if the module is one."""
    if isinstance(module, StepDDP):
        module.backward(loss)
    else:
        loss.backward()


def send_nan_gradients(module: nn.Module) -> None:
    """Call `StepDDP.send_nan` on a module that must be a `StepDDP`."""
    assert isinstance(module, StepDDP)
    module.send_nan()


@dataclass
class _GradientBatch:
    """Parameters whose gradients are still outside their buckets, and their total size."""

    parameters: list[nn.Parameter] = field(default_factory=list)
    elements: int = 0


class BucketViews:
    """Keeps gradients in the buckets of one reducer, so that a rank holds them only once.

    With `gradient_as_bucket_view`, DDP moves a gradient into its bucket when it is exchanged. Under `no_sync`, which
    covers gradient accumulation and local steps, all gradients would still exist beside the buckets. The hooks of this
    class move them there, a bounded batch at a time.

    Args:
        build_reducer: Is called once. A new reducer replaces existing gradients with views of its buckets, which is
            the only way to get these before the first exchange.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], build_reducer: Callable[[], object]) -> None:
        missing = [parameter for parameter in parameters if parameter.grad is None]
        for parameter in missing:
            parameter.grad = parameter.new_zeros(()).expand(parameter.shape)
        before = {parameter: parameter.grad for parameter in parameters}
        try:
            build_reducer()
            # A sparse gradient has no place in a bucket, and is left as it was.
            self._views = {p: p.grad for p in parameters if p.grad is not None and p.grad is not before[p]}
        finally:
            for parameter in missing:
                parameter.grad = None
        self._batch_elements = batch_elements(parameters)
        self._unhooked = list(self._views)
        self._hooks = contextlib.ExitStack()
        weakref.finalize(self, self._hooks.close)  # The autograd nodes outlive a reducer.
        self._movable: dict[int, nn.Parameter] = {}
        self._batches: defaultdict[torch.device, _GradientBatch] = defaultdict(_GradientBatch)

    @contextlib.contextmanager
    def accumulating(self) -> Iterator[None]:
        """Move each new gradient into its bucket during a backward pass that exchanges nothing."""
        self._add_hooks()
        self._movable = {id(parameter): parameter for parameter in self._views if parameter.grad is None}
        try:
            yield
            for batch in self._batches.values():
                self._move(batch.parameters)
        finally:
            self._movable = {}
            self._batches.clear()

    def _add_hooks(self) -> None:
        """Hook the parameters when they are first accumulated. A frozen one has no autograd node to hook yet."""
        for parameter in self._unhooked:
            if parameter.requires_grad:
                hook = partial(_after_gradient, weakref.ref(self), id(parameter))
                self._hooks.enter_context(get_gradient_edge(parameter).node.register_hook(hook))
        self._unhooked = [parameter for parameter in self._unhooked if not parameter.requires_grad]

    def after_gradient(self, parameter_id: int) -> None:
        """Note a new gradient. Each device has its own batch, because it has its own autograd thread."""
        parameter = self._movable.get(parameter_id)
        if parameter is None or parameter.grad is None:
            return
        del self._movable[parameter_id]
        device = parameter.device
        batch = self._batches[device]
        batch.parameters.append(parameter)
        batch.elements += parameter.numel()
        if batch.elements >= self._batch_elements:
            self._move(self._batches.pop(device).parameters)

    @torch.no_grad()
    def _move(self, parameters: Iterable[nn.Parameter]) -> None:
        gradients = {each: grad for each in parameters if (grad := each.grad) is not None and not grad.is_sparse}
        views = [self._views[parameter] for parameter in gradients]
        copy_by_dtype(list(gradients.values()), views)
        for parameter, view in zip(gradients, views, strict=True):
            parameter.grad = view

    @contextlib.contextmanager
    def separating(self, parameters: Iterable[nn.Parameter]) -> Iterator[None]:
        """Copy each of these gradients out of its bucket just before a backward pass reaches it."""
        with contextlib.ExitStack() as hooks:
            for parameter in parameters:
                if parameter.grad is not None and parameter.grad is self._views.get(parameter):
                    node = get_gradient_edge(parameter).node
                    hooks.enter_context(node.register_prehook(partial(_move_grad_out_of_bucket, parameter)))
            yield


def _after_gradient(reference: weakref.ref[BucketViews], parameter_id: int, _inputs: object, _outputs: object) -> None:
    if (views := reference()) is not None:
        views.after_gradient(parameter_id)


def _move_grad_out_of_bucket(parameter: nn.Parameter, _gradients: object) -> None:
    if parameter.grad is not None:
        parameter.grad = parameter.grad.clone()


class MarkReady(torch.autograd.Function):
    """A scalar zero whose backward pass reaches the given parameters without adding to their gradients.

    DDP then marks each parameter as ready, with whatever gradient it already has.
    """

    @staticmethod
    def forward(ctx, *parameters):
        """Return a scalar zero."""
        ctx.count = len(parameters)
        return torch.zeros(())

    @staticmethod
    def backward(ctx, *_gradients):
        """Return no gradient for any parameter."""
        return (None,) * ctx.count


class NanGradients(torch.autograd.Function):
    """A scalar zero whose backward pass gives each parameter a NaN gradient."""

    @staticmethod
    def forward(ctx, *parameters):
        """Return a scalar zero."""
        ctx.save_for_backward(*parameters)
        return torch.zeros(())

    @staticmethod
    def backward(ctx, *_gradients):
        """Return a NaN gradient for each parameter."""
        # All of them exist at once, on a rank that may have run out of memory. So each is a view of one element.
        return tuple(parameter.new_full((), math.nan).expand_as(parameter) for parameter in ctx.saved_tensors)


class PythonWarnings(torch.autograd.Function):
    """Calls a function so that its C++ warnings become Python warnings, which can be filtered."""

    @staticmethod
    def forward(ctx, call):
        """Run `call`. PyTorch converts pending C++ warnings when an autograd function returns."""
        call()


def _is_own_hook(hook: Any) -> bool:
    function = hook.func if isinstance(hook, partial) else hook
    return str(getattr(function, "__module__", "")).startswith("trainingkit.")


def _wait_for(event: Event, parameter: nn.Parameter, _gradients: object) -> None:
    event.wait()
    if parameter.grad is not None and not parameter.grad.is_sparse:
        record_stream(parameter.grad)  # DDP frees it after copying it into the bucket


def _count_visit(visits: dict[int, int], parameter_id: int, _inputs: object, _outputs: object) -> None:
    visits[parameter_id] = visits.get(parameter_id, 0) + 1


def _may_be_reentrant(loss: torch.Tensor) -> bool:
    """Return whether the graph has Python autograd functions, which can start a reentrant backward pass."""
    waiting = [loss.grad_fn] if loss.grad_fn is not None else []
    visited = set(waiting)
    while waiting:
        node = waiting.pop()
        if isinstance(node, torch.autograd.function.BackwardCFunction):
            return True
        for following, _ in node.next_functions:
            if following is not None and following not in visited:
                visited.add(following)
                waiting.append(following)
    return False
