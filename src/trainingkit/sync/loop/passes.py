"""Give each forward pass of a loop the right weights: this rank's own for training, and the latest ones otherwise.

A pass with gradients in training mode is a training pass. So is a pass without gradients whose inputs the loop trains
on next, such as a rollout. Every other pass is an evaluation. A *call site* identifies the lines on the call stack, so
that what one pass has shown applies to the next pass from there.
"""

from __future__ import annotations

import contextlib
import inspect
import threading
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.modules import CallInterceptor
from trainingkit.compat.tensors import allows_graph_breaks, current_backward, is_tracing, tree_leaves
from trainingkit.sync.hooks import call_uncompiled
from trainingkit.sync.loop.guard import WATCHED_STEPS, LoopGuard
from trainingkit.sync.loop.latest import Habit
from trainingkit.sync.loop.traits import Trait

HASHED_COLUMNS = 64
MAX_HASHED_ROWS = 2**16
"""The number of evaluated rows that are remembered per call site."""
MAX_HASHED_SITES = 16
MIN_OVERLAP = 0.9
"""A batch comes from earlier rows if at least this share of it is among them."""


@dataclass
class _Pass:
    """An outermost call of the model or of one of its submodules.

    Args:
        batch: Its largest input tensor.
        awaits_weights: Whether it is an evaluation that has not reached a trainable parameter yet.
    """

    module: nn.Module
    batch: Tensor | None
    site: int
    awaits_weights: bool = False
    undo: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


@dataclass
class _Sites:
    """The call sites that have run with gradients enabled.

    Args:
        training: Those that belong to training.
        unconfirmed: New ones of this step, whose outputs no gradient has reached yet.
        evaluating: Those whose outputs got no gradient, because the script evaluates without `no_grad` and `eval`.
    """

    training: set[int] = field(default_factory=set)
    unconfirmed: set[int] = field(default_factory=set)
    evaluating: set[int] = field(default_factory=set)


class PassInterceptor:
    """Intercepts the calls of one model and its submodules, and asks the guard for the weights that each needs.

    Args:
        is_wrapped_call: Returns whether the model's DDP wrapper is making the current call.
        on_training_pass: Called before a training pass, while the model may still hold the shared weights.
        on_borrowing_pass: Called before an evaluation that gets the shared weights only until it returns.

    Attributes:
        awaits_backward: Whether a training pass has run since `after_backward` or `before_update`.
    """

    def __init__(
        self,
        guard: LoopGuard,
        *,
        is_wrapped_call: Callable[[], bool] = lambda: True,
        on_training_pass: Callable[[], None] = lambda: None,
        on_borrowing_pass: Callable[[], None] = lambda: None,
    ) -> None:
        self.awaits_backward = False
        self._guard = guard
        self._model = guard.model.module
        self._is_wrapped_call = is_wrapped_call
        self._on_training_pass = on_training_pass
        self._on_borrowing_pass = on_borrowing_pass
        self._thread = threading.get_ident()
        self._pass: _Pass | None = None
        self._sites = _Sites()
        self._rollouts = RolloutDetector()
        self._evaluations = Habit()
        # A loop that keeps its own weights may have resumed in mid-period, before any step has shown its mode.
        self._trains_in_eval_mode = not guard.contract.shares_between_steps
        trained = set(guard.parameters.values())
        modules = [module for module in self._model.modules() if not trained.isdisjoint(module.parameters())]
        self._owners = {module for module in modules if not trained.isdisjoint(module.parameters(recurse=False))}
        if guard.model.is_sharded:  # FSDP gathers the weights in the root's call.
            modules = [self._model]
            self._owners = {self._model}
        self._uncalled_owners = set(self._owners)
        self._below_owners = {part for owner in self._owners for part in owner.modules() if part is not owner}
        self._interceptors = [CallInterceptor(module, self._call) for module in modules]

    @property
    def needs_own_weights(self) -> bool:
        """Whether a pass is running, or a checkpoint must reproduce a pass that may have been an evaluation."""
        is_unconfirmed = not self._sites.unconfirmed <= self._sites.training
        return self._pass is not None or (self.awaits_backward and is_unconfirmed)

    def after_backward(self) -> None:
        """Note that a backward pass has finished."""
        self.awaits_backward = False

    def before_update(self) -> None:
        """Note the mode in which the model trains, and which passes have contributed nothing to this step."""
        self._trains_in_eval_mode = not self._model.training
        self.awaits_backward = False
        self._sites.evaluating |= self._sites.unconfirmed - self._sites.training
        self._sites.unconfirmed.clear()
        for interceptor in self._interceptors:
            interceptor.install()

    def close(self) -> None:
        """Stop intercepting calls."""
        for interceptor in self._interceptors:
            interceptor.remove()
        self._interceptors = []

    def _call(self, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            # Only calls of the whole model may break the graph, and only if they need other weights.
            if module is not self._model or torch.compiler.is_exporting() or not allows_graph_breaks():
                return call(*args, **kwargs)
            if module.training and torch.is_grad_enabled() and not self._guard.is_lent:
                return call(*args, **kwargs)
            call_uncompiled(partial(self._begin_pass, module, (args, kwargs), is_compiled=True))
            output = call(*args, **kwargs)
            call_uncompiled(self._end_pass)
            return output
        current = self._pass
        is_routine = current is not None and not current.awaits_weights and module not in self._uncalled_owners
        if is_routine or threading.get_ident() != self._thread or current_backward() >= 0 or is_tracing():
            return call(*args, **kwargs)
        self._uncalled_owners.discard(module)
        if self._pass is not None:
            if self._pass.awaits_weights and module in self._owners:
                self._prepare_evaluation(self._pass)
            return call(*args, **kwargs)
        try:
            self._begin_pass(module, (args, kwargs), is_compiled=False)
            output = call(*args, **kwargs)
            self._watch_for_backward(output)
            return output
        finally:
            self._end_pass()

    @cpu_default_device()
    def _begin_pass(self, module: nn.Module, arguments: Any, *, is_compiled: bool) -> None:
        self._end_pass()  # A compiled pass may have raised an error.
        current = _Pass(module, find_batch(tree_leaves(arguments)), identify_call_site())
        self._pass = current
        if self._is_training(current):
            is_early = self._model.training and self._guard.steps < WATCHED_STEPS
            self._prepare_training(current, is_certain=is_compiled or is_early)
        elif is_compiled or module in self._owners or self._reads_weights_directly(module):
            self._prepare_evaluation(current)
        else:  # The pass may use only frozen weights, as DPO's reference does with LoRA.
            current.awaits_weights = True

    def _is_training(self, current: _Pass) -> bool:
        if not torch.is_grad_enabled():
            return False
        if current.site in self._sites.training:
            return True
        expects_backward = self._model.training or (self._trains_in_eval_mode and self._is_wrapped_call())
        if not expects_backward or current.site in self._sites.evaluating:
            return False
        # A final test may lack `no_grad` and `eval`, but has a larger batch. A wrong guess costs one stale gradient.
        may_guess = self._guard.contract.shares_between_steps and self._guard.steps >= WATCHED_STEPS
        return not (may_guess and not self.awaits_backward and self._rollouts.exceeds_training_batch(current.batch))

    def _prepare_training(self, current: _Pass, *, is_certain: bool) -> None:
        sites = self._sites.training if is_certain else self._sites.unconfirmed
        sites.add(current.site)
        if not self.awaits_backward or current.module is self._model:
            self._rollouts.add_training_batch(current.batch)
        if self._rollouts.has_unrecognized_passes:
            self._guard.traits.add(Trait.TRAINS_ON_OWN_OUTPUTS)
        self._on_training_pass()
        self._guard.reclaim()
        self.awaits_backward = True

    def _watch_for_backward(self, output: Any) -> None:
        """Count a call site as training once a gradient reaches its output."""
        if self._pass is None or self._pass.site in self._sites.training:
            return
        add_site = partial(self._sites.training.add, self._pass.site)
        tensors = [leaf for leaf in tree_leaves(output) if isinstance(leaf, Tensor)]
        if not tensors and self._pass.site in self._sites.unconfirmed:  # The output's type hides its tensors.
            add_site()
        for tensor in tensors:
            if tensor.grad_fn is not None:
                tensor.grad_fn.register_prehook(lambda _gradients: add_site())

    def _reads_weights_directly(self, module: nn.Module) -> bool:
        """Return whether training has used some of a module's weights without calling the layer that owns them."""
        return self._guard.steps > 0 and not self._uncalled_owners.isdisjoint(module.modules())

    def _end_pass(self) -> None:
        if self._pass is not None:
            self._pass.undo.close()
            self._pass = None

    @cpu_default_device()
    def _prepare_evaluation(self, current: _Pass) -> None:
        """Choose the weights for a pass outside training that uses trainable parameters."""
        guard = self._guard
        current.awaits_weights = False
        is_between_steps = guard.contract.shares_between_steps and not self.awaits_backward
        is_routine = self._count_evaluation()
        # If the loop keeps its own weights, its local steps may never end, so generation in eval mode counts too.
        is_suspect = is_routine and (self._model.training or not guard.contract.shares_between_steps)
        if self._rollouts.add_pass(current.site, current.batch, is_suspect=is_suspect):
            guard.reclaim()
            if is_between_steps and guard.takes_local_steps:
                current.undo.callback(guard.lend_on_read)
        elif is_between_steps:
            guard.lend()
            # The loan keeps the shared weights, because other ranks may read theirs without having evaluated.
            if guard.find_progress():
                current.undo.enter_context(guard.showing(self._list_names(current.module) - guard.find_written()))
        elif guard.local is not None and guard.local.has_unmerged_steps:
            if current.module in self._below_owners:  # Its caller may read weights that this pass cannot get.
                guard.traits.add(Trait.PARTIAL_EVALUATION)
            self._on_borrowing_pass()
            current.undo.enter_context(guard.showing(self._list_names(current.module) - guard.find_written()))

    def _list_names(self, module: nn.Module) -> set[str]:
        if module is self._model:
            return set(self._guard.parameters)
        used = set(module.parameters())
        return {name for name, parameter in self._guard.parameters.items() if parameter in used}

    def _count_evaluation(self) -> bool:
        """Return whether passes without gradients seem to be a part of every step."""
        steps = self._guard.steps
        is_habit = self._evaluations.count(steps)
        # Rollouts come before the first step, and may then serve several steps.
        is_rollout = self._model.training and steps == 0
        if is_rollout or is_habit:
            self._guard.traits.add(Trait.TRAINS_ON_OWN_OUTPUTS)
        return Trait.TRAINS_ON_OWN_OUTPUTS in self._guard.traits


class RolloutDetector:
    """Finds the call sites that see new inputs just before the loop trains on them, by hashes of their rows.

    An evaluation of the training set also precedes training on it, but its rows are not new.
    """

    def __init__(self) -> None:
        self._training_batch: Tensor | None = None
        self._rollout_sites: set[int] = set()
        self._recent: dict[int, Tensor] = {}  # The hashes since the latest training pass.
        self._earlier: dict[int, Tensor] = {}
        self._mixed_rollouts = 0

    @property
    def has_unrecognized_passes(self) -> bool:
        """Whether other passes regularly accompany the rollouts, and so probably take part in them."""
        return self._mixed_rollouts >= 2

    def exceeds_training_batch(self, batch: Tensor | None) -> bool:
        """Return whether a batch of data has more rows than the latest one of training."""
        if batch is None or self._training_batch is None or batch.requires_grad:
            return False
        return len(batch) > len(self._training_batch)

    def add_pass(self, site: int, batch: Tensor | None, *, is_suspect: bool = False) -> bool:
        """Record a pass without gradients, and return whether it belongs to training.

        Args:
            is_suspect: Whether it does so unless its call site repeats its inputs.
        """
        if batch is None:
            return is_suspect
        recent = self._recent.get(site)
        if recent is None and len(self._recent) < MAX_HASHED_SITES:
            self._recent[site] = _hash_rows(batch)
            if site in self._earlier and _is_among(self._recent[site], self._earlier[site]):
                self._rollout_sites.discard(site)
            elif is_suspect and site in self._earlier:
                self._rollout_sites.add(site)
        elif recent is not None and len(recent) < MAX_HASHED_ROWS:
            self._recent[site] = torch.cat([recent, _hash_rows(batch).to(recent.device)])
        return site in self._rollout_sites

    def add_training_batch(self, batch: Tensor | None) -> None:
        """Compare a training batch with the passes since the previous one. Without any, nothing is computed."""
        if batch is None:
            return
        previous = self._training_batch
        self._training_batch = batch.detach()
        if not self._recent:
            return
        rows = _hash_rows(batch)
        found = {site for site, seen in self._recent.items() if _is_among(rows, seen)}
        if previous is not None:
            found = {site for site in found if not _is_among(_hash_rows(previous), self._recent[site])}
        if found:
            self._rollout_sites |= found
            self._mixed_rollouts = self._mixed_rollouts + 1 if self._recent.keys() - found else 0
        kept = [entry for entry in self._earlier.items() if entry[0] not in self._recent]
        self._earlier = dict(kept[-MAX_HASHED_SITES:]) | self._recent
        self._recent = {}


def identify_call_site() -> int:
    """Return a number for the lines on the call stack."""
    stack = traceback.walk_stack(inspect.currentframe())
    # The address of the code would not do. `torch.no_grad()(function)` creates a code object in every call.
    return hash(tuple((frame.f_code.co_filename, frame.f_code.co_name, line) for frame, line in stack))


def find_batch(inputs: Sequence[object]) -> Tensor | None:
    """Return the largest dense tensor with at least one row, or None."""
    tensors = [value for value in inputs if type(value) is Tensor]
    dense = [tensor for tensor in tensors if tensor.layout == torch.strided and not tensor.is_nested]
    return max((tensor for tensor in dense if tensor.dim() and tensor.numel()), key=Tensor.numel, default=None)


def _hash_rows(batch: Tensor) -> Tensor:
    """Return one int64 per row. Integer arithmetic makes it independent of the batch size."""
    rows = batch.detach()[:MAX_HASHED_ROWS].real
    rows = rows.reshape(len(rows), -1)
    stride = (rows.shape[1] // HASHED_COLUMNS) | 1  # An even stride could stay on the border of an image.
    bits = rows[:, ::stride].float().contiguous().view(torch.int32).long()
    return (bits * torch.arange(1, bits.shape[1] + 1, device=bits.device) ** 3).sum(1)


def _is_among(rows: Tensor, others: Tensor) -> bool:
    return bool(torch.isin(rows.cpu(), others.cpu()).float().mean() >= MIN_OVERLAP)
