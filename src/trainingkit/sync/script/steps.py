"""Detect the steps of a training script, and what it does with its gradients: apply, accumulate or discard them.

    ScriptModel        hides whether the script's model is sharded
    StepTracker        reports forward passes and optimizer steps to its listeners
    GradientTracker    finds out which gradients were applied or discarded
    StepCounter        turns those events into taken and skipped steps

The other listeners are the checks in `loop_checks`, and the hooks in `sync.driver`.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from trainingkit.compat.checkpoint import is_initializing_optimizer
from trainingkit.compat.tensors import current_backward, local_tensor, version
from trainingkit.sync.hooks import ModuleHook, weak_hook
from trainingkit.sync.parameters import parameter_names

BeforeGradient = Callable[[nn.Parameter], None]

SCALER_FRAMES = 16
"""Number of stack frames above `optimizer.step` that are searched for a GradScaler."""
HOOKED_EXCHANGES = 8
"""The number of exchanges for which a `GradientTracker` keeps its hooks after it has last needed them."""


class ScriptModel:
    """A model that each rank holds in full. `parallel.sharded_script` has the subclass for FSDP2.

    Args:
        module: The model, without its DDP wrapper.
        optimizer: The optimizer whose steps are counted. Only local steps need it.
    """

    is_sharded = False

    def __init__(self, module: nn.Module, optimizer: Optimizer | None = None) -> None:
        self.module = module
        self.optimizer = optimizer

    def names(self) -> dict[nn.Parameter, str]:
        """Return the name of each parameter that the script's optimizers may hold."""
        return parameter_names(self.module)

    def hook_gradients(self, parameters: Sequence[nn.Parameter], callback: BeforeGradient) -> list[RemovableHandle]:
        """Call `callback(parameter)` in every backward pass, before it adds to the parameter's gradient."""

        def hook(parameter: nn.Parameter, _gradient: torch.Tensor) -> None:
            callback(parameter)

        return [parameter.register_hook(partial(hook, parameter)) for parameter in parameters]

    def before_read(self) -> None:
        """Prepare for the synchronizer to read the weights."""

    def after_write(self) -> None:
        """Make weights that the synchronizer wrote visible to the next forward pass."""

    def from_shard(self, shard: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
        """Wrap this rank's `shard` in a tensor sharded like `like`. Without sharding, return it unchanged."""
        return shard

    def union_over_shards(self, names: set[str]) -> set[str]:
        """Return the parameter names that any rank of this replica passed. All of those ranks must call this."""
        return names

    def replica_weight(self, weight: float) -> float:
        """Return this replica's weight in the mean, given this rank's. All ranks of the replica must call this."""
        return weight


class StepListener:
    """Receives the events of a `StepTracker`. By default it ignores them."""

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Handle the start of a forward pass with gradients enabled."""

    def before_step(self, optimizer: Optimizer) -> None:
        """Handle the start of `optimizer.step()`. The optimizer may belong to another model."""

    def after_step(self, optimizer: Optimizer) -> None:
        """Handle the end of `optimizer.step()`. The optimizer may belong to another model."""


class StepTracker:
    """Reports a model's forward passes, and the steps of every optimizer in the process, to its listeners in order.

    The model's hooks keep the tracker and the listeners alive. The process-wide optimizer hooks do not.
    """

    def __init__(self) -> None:
        self._forward_hooks: dict[StepListener, RemovableHandle] = {}
        self._is_paused = False
        self._step_hooks = [
            register_optimizer_step_pre_hook(weak_hook(self._before_step)),
            register_optimizer_step_post_hook(weak_hook(self._after_step)),
        ]

    def add(self, listener: StepListener, entry: nn.Module, *, prepend: bool = False) -> None:
        """Start reporting to a listener.

        Args:
            entry: The module that the script calls.
            prepend: Report a forward pass before the module's other hooks run.
        """
        hook = ModuleHook(partial(self._before_forward, listener))
        self._forward_hooks[listener] = entry.register_forward_pre_hook(hook, prepend=prepend)

    def remove(self, listener: StepListener) -> None:
        """Stop reporting to a listener. Do nothing if it is not registered."""
        if listener in self._forward_hooks:
            self._forward_hooks.pop(listener).remove()

    def remove_all(self, kind: type[StepListener]) -> None:
        """Stop reporting to the listeners of one class."""
        for listener in list(self._forward_hooks):
            if isinstance(listener, kind):
                self.remove(listener)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Suppress optimizer step events in this context, for steps that the synchronizer itself takes."""
        was_paused, self._is_paused = self._is_paused, True
        try:
            yield
        finally:
            self._is_paused = was_paused

    def close(self) -> None:
        """Remove all listeners and hooks."""
        for handle in (*self._forward_hooks.values(), *self._step_hooks):
            handle.remove()
        self._forward_hooks = {}

    def _before_forward(self, listener: StepListener, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        if torch.is_grad_enabled():
            listener.before_forward(module, inputs)

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._is_paused:
            return
        for listener in list(self._forward_hooks):
            listener.before_step(optimizer)

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._is_paused:
            return
        for listener in list(self._forward_hooks):
            listener.after_step(optimizer)


class _Exchanged(NamedTuple):
    gradient_address: int
    parameter_version: int


class GradientTracker(StepListener):
    """Tracks whether a script applies or discards a model's gradients.

    A script skips a step by clearing the gradients instead of calling `optimizer.step()`. The compression error of such
    a gradient must not be fed back into a later step. An exchanged gradient counts as discarded if all of these hold:

    - No optimizer has stepped with it, and its parameter has not changed.
    - It was set to None or zero before the next backward pass. Otherwise it is still being accumulated.
    - An optimizer has applied this parameter's gradient before. Alternatively, the backward pass continued into another
      model although this one also has passes of its own, like a GAN's discriminator in the generator's step.

    All other gradients count as applied. That covers manual updates, closures and gradients that the script combines.

    A hook on each parameter sees its gradient just before the next backward pass. Most loops apply all gradients before
    their next forward pass, and get no such hooks.

    Args:
        entry: The module that the script calls, which may be a wrapper of `model.module`.
        counter: Is told of forward passes, backward passes and steps.
        is_asked_first: Whether the loop calls `find_discarded` before its next backward pass, and needs no hooks.
    """

    def __init__(
        self,
        model: ScriptModel,
        entry: nn.Module,
        steps: StepTracker,
        counter: StepCounter | None = None,
        *,
        is_asked_first: bool = False,
    ) -> None:
        self._is_asked_first = is_asked_first
        self._model = model
        self._steps = steps
        self._counter = counter
        self._names: dict[nn.Parameter, str] = {}
        self._backward_id = -1
        self._last_accumulated: tuple[nn.Parameter, int] | None = None
        self._stepping: dict[int, list[nn.Parameter]] = {}
        self._ever_applied: set[nn.Parameter] = set()
        self._script_combines = False
        self._input_has_graph = False
        self._has_own_passes = False
        # The rest describes the gradients of the last exchange.
        self._exchanged: dict[nn.Parameter, _Exchanged] = {}
        self._applied: set[nn.Parameter] = set()
        self._cleared: set[nn.Parameter] = set()
        self._reached_again: set[nn.Parameter] = set()
        self._passed_through = False
        self._handles: list[RemovableHandle] = []
        self._hooked: set[nn.Parameter] = set()
        self._hooked_exchanges = 0  # The number of exchanges until the hooks are removed, or 0.
        self._has_seen_forward = False
        steps.add(self, entry)
        self.track_new_parameters()

    def track_new_parameters(self) -> None:
        """Start tracking parameters that were added or unfrozen since the last call."""
        new = {p: name for p, name in self._model.names().items() if p.requires_grad and p not in self._names}
        self._names |= new
        if self._is_always_hooked or self._hooked_exchanges:
            self._add_hooks(list(new))

    def close(self) -> None:
        """Stop listening, and remove the gradient hooks."""
        self._steps.remove(self)
        self._remove_hooks()

    def mark_exchanged(self) -> None:
        """Record the gradients that an exchange has just written."""
        self._applied = {parameter for parameters in self._stepping.values() for parameter in parameters}
        self._cleared, self._reached_again = set(), set()
        self._exchanged = {p: _Exchanged(_grad_data_ptr(p), version(p)) for p in self._names if p.grad is not None}
        self._passed_through = self._input_has_graph and self._has_own_passes
        self._has_own_passes |= not self._input_has_graph
        if not self._has_seen_forward:  # The pass was compiled or has bypassed the entry, and so may the next one.
            self._keep_hooks()
        elif self._hooked_exchanges:
            self._hooked_exchanges -= 1
            if not self._hooked_exchanges:
                self._remove_hooks()
        self._has_seen_forward = False

    def forget_exchange(self) -> None:
        """Stop following the gradients of the last exchange, because its step has ended and local steps begin."""
        self._exchanged = {}
        if self._hooked_exchanges:
            self._hooked_exchanges = 0
            self._remove_hooks()

    def find_discarded(self) -> set[str]:
        """Return the names of the parameters whose last exchanged gradient was discarded."""
        return {self._names[parameter] for parameter in self._find_unapplied() if self._was_cleared(parameter)}

    def has_pending(self) -> bool:
        """Return whether an optimizer may still apply gradients of the last exchange."""
        return any(not self._was_cleared(parameter) for parameter in self._find_unapplied())

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Record whether an input has an autograd graph, in which case backward continues into another model."""
        if not torch.compiler.is_compiling():
            self._input_has_graph = any(isinstance(value, torch.Tensor) and not value.is_leaf for value in inputs)
            self._has_seen_forward = True
            if not self._applied.issuperset(self._exchanged):
                self._keep_hooks()
        if self._counter is not None and module.training:
            self._counter.on_forward()

    def before_step(self, optimizer: Optimizer) -> None:
        """Mark the exchanged gradients that the optimizer is about to apply."""
        parameters = [p for group in optimizer.param_groups for p in group["params"] if p in self._names]
        self._stepping[id(optimizer)] = parameters
        given = [parameter for parameter in parameters if parameter in self._exchanged and parameter.grad is not None]
        if not given:
            return
        # Checking for zeros would make every step wait for the GPU. On a CPU, the smallest gradient usually decides.
        smallest = min(given, key=torch.Tensor.numel)
        if smallest.is_cpu and _are_clear([smallest]) and all(each.is_cpu for each in given) and _are_clear(given):
            return
        self._applied.update(given)
        self._ever_applied.update(given)
        self._script_combines |= any(self._exchanged[p].gradient_address != _grad_data_ptr(p) for p in given)

    def after_step(self, optimizer: Optimizer) -> None:
        """Report a step of the model's own optimizer to the counter."""
        self._stepping.pop(id(optimizer), None)
        if self._counter is not None and optimizer is self._model.optimizer:
            self._last_accumulated = None
            self._counter.on_optimizer_step()

    @property
    def _is_always_hooked(self) -> bool:
        """Whether a counter needs every backward pass, or FSDP may prepare a pass before a hook could be added."""
        return self._counter is not None or self._model.is_sharded

    def _keep_hooks(self) -> None:
        if self._is_always_hooked or self._is_asked_first:
            return
        # A GAN freezes its discriminator for a while, and a frozen parameter cannot get a hook.
        self._add_hooks([each for each in self._names if each not in self._hooked and each.requires_grad])
        self._hooked_exchanges = HOOKED_EXCHANGES

    def _add_hooks(self, parameters: Sequence[nn.Parameter]) -> None:
        if not parameters:
            return
        self._hooked.update(parameters)
        # DDP's reducer holds the parameters where the garbage collector cannot see it, so their hooks must be weak.
        self._handles += self._model.hook_gradients(parameters, weak_hook(self._before_gradient))
        if self._counter is not None:
            after_gradient = weak_hook(self._after_gradient)
            self._handles += [parameter.register_post_accumulate_grad_hook(after_gradient) for parameter in parameters]

    def _remove_hooks(self) -> None:
        self._hooked = set()
        while self._handles:
            self._handles.pop().remove()

    def _find_unapplied(self) -> list[nn.Parameter]:
        if self._script_combines:
            return []
        return [
            parameter
            for parameter, exchanged in self._exchanged.items()
            if parameter not in self._applied
            and version(parameter) == exchanged.parameter_version
            and (parameter in self._ever_applied or self._passed_through)
        ]

    def _was_cleared(self, parameter: nn.Parameter) -> bool:
        return parameter in self._cleared or (parameter not in self._reached_again and _are_clear([parameter]))

    def _before_gradient(self, parameter: nn.Parameter) -> None:
        if self._counter is not None and self._backward_id != current_backward():
            self._backward_id = current_backward()
            self._counter.on_backward(cleared=self._were_all_grads_cleared())
            self._last_accumulated = None
        if parameter in self._exchanged and parameter not in self._applied:
            if _are_clear([parameter]):
                self._cleared.add(parameter)
            self._reached_again.add(parameter)

    def _after_gradient(self, parameter: nn.Parameter) -> None:
        if parameter.grad is not None:
            self._last_accumulated = parameter, version(parameter.grad)

    def _were_all_grads_cleared(self) -> bool:
        if self._last_accumulated is None:
            return False
        parameter, written = self._last_accumulated
        untouched = parameter.grad is not None and version(parameter.grad) == written  # it may have been all zeros
        return not untouched and _are_clear(self._names)


def _grad_data_ptr(parameter: nn.Parameter) -> int:
    return local_tensor(parameter.grad).data_ptr()


def _are_clear(parameters: Iterable[nn.Parameter]) -> bool:
    """Return whether all gradients are None or zero. The smallest are checked first."""
    gradients = sorted((local_tensor(p.grad) for p in parameters if p.grad is not None), key=torch.Tensor.numel)
    return not any(gradient.is_sparse or bool(gradient.any()) for gradient in gradients)


class StepCounter:
    """Reports the end of each taken or skipped step of `model.optimizer`.

        optimizer.step()          a taken step
        scaler.step(optimizer)    a step, which is skipped if the GradScaler does not call the optimizer
        discarded gradients       a skipped step
        an unused loss            a skipped step, if the loop has one backward pass per step

    With local steps a rank can skip a step on its own. That step must still count, or the rank's sync rounds would be
    paired with later rounds of the other ranks. A skipped step is reported at the latest when the next step ends.

    Args:
        on_step_end: Called with True for a taken step and False for a skipped one.
    """

    def __init__(self, model: ScriptModel, on_step_end: Callable[[bool], object]) -> None:
        self.scaler: Any = None
        self._on_step_end = on_step_end
        self._optimizer_stepped = False
        self._current_reported = False
        self._skipped = 0
        self._forwards = 0
        self._forwards_per_backward = 0
        self._backwards = 0
        self._backwards_per_step = 0
        self._steps = StepTracker()
        self._gradients = GradientTracker(model, model.module, self._steps, self)

    def set_scaler(self, scaler: Any) -> None:
        """End each step at `scaler.update()`, or at `optimizer.step()` if `scaler` is None."""
        if self.scaler is not None:
            del self.scaler.update
        self.scaler = scaler
        if scaler is None:
            return
        update = scaler.update

        def update_and_end_step(*args: Any, **kwargs: Any) -> None:
            update(*args, **kwargs)
            taken, self._optimizer_stepped = self._optimizer_stepped, False
            self._end_step(taken=taken)

        scaler.update = update_and_end_step

    @property
    def unreported(self) -> int:
        """The number of steps that `flush` would report."""
        return self._skipped + self._is_unfinished()

    def restart(self, *, unreported: int) -> None:
        """Reset the counters after loading a checkpoint, which has `unreported` skipped steps left to report."""
        self._skipped, self._forwards, self._backwards, self._current_reported = unreported, 0, 0, False

    def flush(self) -> None:
        """Report all skipped steps when the loop pauses or ends. An unfinished step counts as skipped."""
        if self._is_unfinished():
            self.skip()
        self._report_skipped_steps()

    def skip(self) -> None:
        """Report the current step as skipped now, and not again when its gradients are discarded."""
        self._current_reported, self._forwards = self._backwards > 0, 0
        self._skipped += 1
        self._report_skipped_steps()

    def close(self) -> None:
        """Remove all hooks."""
        self.set_scaler(None)
        self._gradients.close()
        self._steps.close()

    def on_forward(self) -> None:
        """Count a forward pass."""
        self._forwards += 1

    def on_backward(self, *, cleared: bool) -> None:
        """Count a backward pass and any skipped step before it. `cleared` means that gradients were zeroed unused."""
        if self._backwards and cleared:
            self._skipped += not self._current_reported
            self._backwards, self._current_reported = 0, False
        self._skipped += self._loss_was_unused(steps=2)
        self._forwards_per_backward = min(self._forwards, self._forwards_per_backward or self._forwards)
        self._forwards = 0
        self._backwards += 1

    def on_optimizer_step(self) -> None:
        """Report the step as taken, unless a GradScaler is set, whose `update()` reports it instead."""
        if not self._backwards and is_initializing_optimizer():
            return
        if self.scaler is None:
            self.set_scaler(calling_scaler())
        if self.scaler is None:
            self._end_step(taken=True)
        else:
            self._optimizer_stepped = True

    def _end_step(self, *, taken: bool) -> None:
        reported, self._current_reported = self._current_reported, False
        self._backwards_per_step, self._backwards = self._backwards, 0
        self._report_skipped_steps()
        if not reported:
            self._on_step_end(taken)

    def _report_skipped_steps(self) -> None:
        skipped, self._skipped = self._skipped, 0
        for _ in range(skipped):
            self._on_step_end(False)

    def _is_unfinished(self) -> bool:
        return bool(self._backwards and not self._current_reported) or self._loss_was_unused(steps=1)

    def _loss_was_unused(self, *, steps: int) -> bool:
        """Return whether the forward passes of `steps` steps have run without a backward pass."""
        expected = self._forwards_per_backward * steps
        return 0 < expected == self._forwards and not self._backwards and self._backwards_per_step == 1


def calling_scaler() -> GradScaler | None:
    """Return the GradScaler that is calling the optimizer, for scripts that did not set `sync.scaler`."""
    frame = sys._getframe(1)
    for _ in range(SCALER_FRAMES):
        if frame.f_code is GradScaler.step.__code__:
            scaler = frame.f_locals["self"]
            return scaler if scaler.is_enabled() else None
        if frame.f_back is None:
            return None
        frame = frame.f_back
    return None
