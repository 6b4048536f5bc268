"""Give a launched script hidden or local steps for as long as its loop permits them.

    forward            takes this rank's own weights back, aligns what the script has written, and may switch modes
    end of backward    sends this rank's status, and reads the statuses of the previous step
    optimizer.step()   updates the own weights, runs the sync round, and lends the new shared weights

Between steps, all ranks therefore hold the same weights. This driver finds the steps, and `sync.loop` does the rest.

Steps are counted in the backward passes that DDP would have synchronized. All ranks of a valid script run the
same sequence of those, so our collectives match even if the ranks' optimizer steps do not.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.groups import new_group
from trainingkit.cluster.messages import all_gather_json
from trainingkit.compat.checkpoint import is_initializing_optimizer
from trainingkit.compat.ddp import ddp_process_group, is_in_forward, is_under_join
from trainingkit.compat.tensors import preserved_versions
from trainingkit.core.errors import PeerLost
from trainingkit.core.logging import Detail
from trainingkit.integrations.launched.loop_watch import LoopWatch
from trainingkit.integrations.launched.overflow import SharedOverflow
from trainingkit.optim.trial_step import wraps_another_optimizer
from trainingkit.sync.alignment import align_tensors
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.driver.checkpoints import SavedWeights
from trainingkit.sync.every import EverySpec, Hidden
from trainingkit.sync.hooks import ModuleHook, before_update_hook, call_uncompiled, keep_with_model, weak_hook
from trainingkit.sync.local_steps.merge_optimizers import can_merge_state, optimizer_parameters
from trainingkit.sync.loop.agreement import (
    PendingStatuses,
    RankStatus,
    agree_on_findings,
    align_optimizer,
    find_disagreements,
    has_unequal_state,
    no_statuses,
    realign,
    send_status,
    sum_rates,
)
from trainingkit.sync.loop.passes import PassInterceptor
from trainingkit.sync.loop.traits import Steps, Trait, find_obstacle
from trainingkit.sync.script.steps import StepListener
from trainingkit.sync.script.waits import counts_as_wait
from trainingkit.sync.synchronizer import NO_LOCAL_STEPS, Synchronizer
from trainingkit.sync.used_parameters import keeping_used_parameters_local

ATTRIBUTE = "launched_loop_driver"
WAITS_BECAUSE = "Note: Every step waits for its gradient exchange, because "
HOW_TO_WAIT = 'To exchange gradients in every step, use --codec "auto+synchronous".'
MANAGES_REPLICAS = frozenset((Trait.USES_JOIN, Trait.OWN_REDUCTION, Trait.OPTIMIZER_COMMUNICATES))
"""With these traits, a script may let its ranks differ on purpose."""


@dataclass
class _Agreed:
    """The state that is equal on all ranks.

    Args:
        boundary_passes: The number of synchronized backward passes at the latest boundary between two of them.
        local_passes: The number of those passes since local steps began.
        may_restore_own_weights: Whether local steps may have ended between a perturbation and its undoing.
        statuses, writers: The exchanges in flight, from the end of a step and from its start.
    """

    boundary_passes: int
    local_passes: int = 0
    is_refused: bool = False
    must_align_weights: bool = False
    must_align_optimizers: bool = False
    may_restore_own_weights: bool = False
    statuses: PendingStatuses = no_statuses
    writers: PendingStatuses = no_statuses


@dataclass
class _Step:
    """Where this rank is in its step.

    Args:
        optimizer: The optimizer whose `step` is running.
        unaligned: An optimizer whose states are merged after that step.
        has_forward: Whether a training pass has run since the latest update.
        is_alone: Whether the current update follows a pass that bypassed DDP, so that no other rank shares it.
        has_backward: Whether the latest event was the end of a backward pass.
        has_read: Whether the script has read weights between that pass and the current update.
        updates, has_loaded_optimizer: What the next status reports.
    """

    optimizer: Optimizer | None = None
    unaligned: Optimizer | None = None
    has_forward: bool = False
    is_alone: bool = False
    has_backward: bool = False
    has_read: bool = False
    is_round_due: bool = False
    updates: int = 0
    has_loaded_optimizer: bool = False

    def begin_pass(self) -> None:
        self.has_forward = True
        self.has_backward = False
        self.has_read = False


@dataclass
class _Observed:
    """What the driver has learned since DDP last built its reducer.

    Args:
        exchanged: The parameters of that reducer.
        reads_before_update: Whether the loop uses the weights between backward and the update, as SAM does.
    """

    exchanged: Sequence[nn.Parameter]
    watch: LoopWatch
    passes: PassInterceptor
    overflow: SharedOverflow
    is_reviewed: bool = False
    trains_in_eval_mode: bool = False
    reads_before_update: bool = False


class LoopDriver(StepListener):
    """Drives one model's synchronizer from the hooks of a launched script. All ranks must construct it.

    Args:
        spec: The settings of local steps, or None for hidden steps and for "auto".
        notify: Prints a line for the user.
        find_coupling: Returns the traits that involve the script's other models.
        has_diverged: Whether the ranks have had their own weights and optimizer states. A script may keep copies.
    """

    def __init__(
        self,
        sync: Synchronizer,
        spec: EverySpec | None,
        timeout_s: float,
        notify: Callable[[str], None],
        *,
        find_coupling: Callable[[], set[Trait]],
        has_diverged: bool,
    ) -> None:
        self.has_diverged = has_diverged
        self._sync = sync
        self._notify = notify
        self._find_coupling = find_coupling
        self._ddp = sync.gradients.ddp
        self._policy = sync.policy if isinstance(sync.policy, AutoPolicy) else None
        self._steps = Steps.HIDDEN if spec is None and self._policy is None else Steps.LOCAL
        ranks = dist.get_process_group_ranks(ddp_process_group(self._ddp))
        self._group = new_group(ranks, timeout_s)
        self._guard = sync.guard
        self._traits = sync.guard.agreed_traits
        self._optimizers: list[Optimizer] = []  # The watch, the synchronizer and the correction share this list.
        sync.bind_loop(self._optimizers, new_group(ranks, timeout_s) if self._steps is Steps.LOCAL else None, spec)
        self._while_active = contextlib.ExitStack()
        self._agreed = _Agreed(sync.gradients.passes)
        self._step = _Step()
        self._loop = self._start_watching()
        self._pre_hook = register_optimizer_step_pre_hook(before_update_hook(weak_hook(self._on_update)))
        self._state_dict_hook = self._ddp.module.register_state_dict_pre_hook(ModuleHook(self._before_state_dict))
        sync.gradients.step_tracker.add(self, self._ddp, prepend=True)
        # If the script wraps the module again, `close` must run on all ranks, whenever each has freed the old wrapper.
        keep_with_model(self._ddp.module, ATTRIBUTE, self)

    @property
    def passes_per_step(self) -> int:
        """The number of backward passes in a step that plain DDP would synchronize."""
        return self._loop.watch.passes_per_step

    @property
    def has_equal_replicas(self) -> bool:
        """Whether all ranks must hold the same weights in this step."""
        if self._sync.local is not None:
            return False
        return not (self.has_diverged and (self._guard.written or self._guard.find_written()))

    def align_weights(self) -> None:
        """Give all ranks the weights of rank 0. All ranks must call this."""
        align_tensors(self._guard.parameters, self._group)

    def wait(self) -> None:
        """Wait for the messages in flight before this process closes its connections, which others may still need."""
        with contextlib.suppress(PeerLost, RuntimeError):  # A rank that has finished first does not wait in turn.
            self._sync.rest()

    @cpu_default_device()
    def close(self) -> None:
        """Return to synchronous steps, and remove the hooks. All ranks must call this."""
        self._end_mode()
        self._remove_hooks()

    # The script's events

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Prepare a forward pass with gradients, unless it is an evaluation."""
        if self._is_training:
            call_uncompiled(self._before_wrapped_pass)

    @contextlib.contextmanager
    def backward(self) -> Iterator[None]:
        """Wrap a backward pass, which needs the weights of its forward pass, even under `no_sync`."""
        if self._sync.hidden is not None and self._is_training:
            # Another backward pass may have run since this model's forward pass.
            with self._sync.hidden.trial.loaded():
                yield
        elif self._step.has_forward or self._step.is_round_due:
            call_uncompiled(self._before_any_backward)
            yield
            call_uncompiled(self._after_any_backward)
        else:
            yield

    def before_step(self, optimizer: Optimizer) -> None:
        """Note which of the model's optimizers is stepping. The steps of an optimizer inside it do not count."""
        call_uncompiled(partial(self._enter_step, optimizer))

    def enter_update(self) -> None:
        """Give the model this rank's own weights, because one of its optimizers is about to step."""
        if not is_initializing_optimizer():
            call_uncompiled(self._reclaim_for_update)

    def after_step(self, optimizer: Optimizer) -> None:
        """Finish a step of one of the model's optimizers."""
        if optimizer is self._step.optimizer:
            call_uncompiled(partial(self._after_update, optimizer))

    @property
    def _is_training(self) -> bool:
        return self._ddp.module.training or self._loop.trains_in_eval_mode

    def _before_training_pass(self) -> None:
        self._step.begin_pass()
        if is_in_forward(self._ddp):  # `ddp.forward` skips the wrapper's hooks.
            self._before_wrapped_pass()

    def _before_any_backward(self) -> None:
        self._guard.reclaim()
        has_called_wrapper = self._agreed.boundary_passes == self._sync.gradients.passes
        bypasses_ddp = self._loop.passes.awaits_backward and not has_called_wrapper
        if self._step.is_round_due and bypasses_ddp:  # After a skipped update, this rank may be training alone.
            self._loop.watch.check_for_skip()

    def _after_any_backward(self) -> None:
        """Offer the shared weights, in case no update follows: the script may accumulate gradients, or skip a step."""
        self._loop.passes.after_backward()
        may_stream = self._steps is Steps.LOCAL and not (self._loop.is_reviewed or self._agreed.is_refused)
        if self._sync.local is None and not may_stream:
            return
        if self._loop.overflow.is_skip_due and not self._loop.reads_before_update:
            self._guard.lend()
        elif not self._loop.reads_before_update:
            self._guard.lend_on_read()
            self._step.has_backward = self._guard.awaits_read

    def _before_state_dict(self, *_: object) -> None:
        if not self._loop.passes.needs_own_weights and self._step.optimizer is None:
            self._guard.find_progress(is_save=True)
            self._guard.lend()

    def _reclaim_for_update(self) -> None:
        self._step.has_read |= self._step.has_backward and not self._guard.awaits_read
        self._step.has_backward = False
        self._guard.reclaim()

    @cpu_default_device()
    def _before_wrapped_pass(self) -> None:
        self._step.begin_pass()
        was_lent = self._guard.is_lent
        self._guard.reclaim()
        if is_under_join(self._ddp):  # The ranks may never reach the same step again.
            self._traits.add(Trait.USES_JOIN)
            self._refuse()
        elif self._agreed.boundary_passes != self._sync.gradients.passes and self._sync.hidden is None:
            self._agreed.boundary_passes = self._sync.gradients.passes
            with preserved_versions(self._loop.exchanged):
                if self._sync.local is None:
                    self._between_synchronous_passes()
                else:
                    self._between_local_passes(is_checked=was_lent)

    @counts_as_wait
    @cpu_default_device()
    @torch.no_grad()
    def _after_local_backward(self) -> None:
        self._run_overdue_round()
        self._sync.average_in_host()
        norms = self._loop.overflow.zero_nonfinite_gradients()
        self._loop.watch.record_gradients(norms)
        self._agreed.local_passes += 1
        if self._agreed.local_passes % self.passes_per_step == 0:
            self._step.is_round_due = True
            previous = self._receive_statuses()
            has_overflowed = self._loop.overflow.end_step(previous)
            self._send_status(has_overflowed=has_overflowed)

    def _enter_step(self, optimizer: Optimizer) -> None:
        is_own = bool(optimizer_parameters(optimizer, self._sync.gradients.names))
        if self._step.optimizer is None and is_own and not is_initializing_optimizer():
            self._step.optimizer = optimizer
            self._reclaim_for_update()

    def _on_update(self, optimizer: Optimizer) -> None:
        if optimizer is self._step.optimizer:
            call_uncompiled(partial(self._before_update, optimizer))

    @cpu_default_device()
    def _before_update(self, optimizer: Optimizer) -> None:
        self._reclaim_for_update()  # A closure has run its backward pass since.
        if not self._loop.is_reviewed:  # Synchronous steps show this habit before it can get the wrong weights.
            self._loop.reads_before_update |= self._step.has_read
        self._loop.trains_in_eval_mode = not self._ddp.module.training
        exchanged = self._sync.gradients.unfreeze_watcher.exchanged
        has_gradient = any(weight.grad is not None for weight in optimizer_parameters(optimizer, set(exchanged)))
        is_replaced = self._sync.hidden is not None and optimizer not in self._optimizers
        if is_replaced:  # Hidden steps are bound to one optimizer.
            self._end_mode()
        if self._sync.hidden is not None or not has_gradient:
            self._step.optimizer = None
            self._guard.lend()
            return
        has_new_reducer = exchanged is not self._loop.exchanged and self._sync.local is None
        if is_replaced or has_new_reducer:
            self._loop.passes.close()
            self._loop = self._start_watching()
            return
        if self._sync.local is not None and self._sync.local.correction is not None:
            self._sync.local.correction.measure_weights(optimizer)  # It shares the next line's wait for the GPU.
        self._guard.check_writes()
        self._loop.watch.check_for_restored_gradients()
        follows_ddp_pass = self._loop.watch.has_new_passes or self._step.is_round_due
        is_shared = follows_ddp_pass and not self._loop.watch.is_skipped
        self._step.is_alone = self._step.has_forward and not is_shared
        self._step.has_forward = False
        self._loop.watch.before_update(optimizer)
        self._guard.traits |= self._find_coupling()
        self._loop.passes.before_update()
        if self._sync.local is not None:
            self._loop.overflow.before_update(optimizer)
            if self._sync.local.correction is not None:
                self._sync.local.correction.is_paused = self._step.is_alone or self._loop.watch.is_unsynchronized
        elif self._agreed.may_restore_own_weights:
            self._agreed.may_restore_own_weights = False
            self._exchange_statuses()
            self._realign()
        elif self._steps is Steps.LOCAL and optimizer not in self._optimizers and not self._loop.is_reviewed:
            self._align_resumed_state(optimizer)

    @cpu_default_device()
    def _after_update(self, optimizer: Optimizer) -> None:
        self._step.optimizer = None
        self._step.updates += 1
        is_new = optimizer not in self._optimizers
        self._loop.watch.after_update(optimizer)
        local = self._sync.local
        if is_new:
            optimizer.register_load_state_dict_post_hook(weak_hook(self._on_optimizer_load))
        if is_new and local is not None and local.correction is not None:
            local.correction.install()
        if optimizer is self._step.unaligned:
            self._align_after_step(optimizer)
        if local is None:
            self._guard.record_weights()
        else:
            self._merge_update(optimizer)
        if self._loop.watch.reduces_own_gradients:
            self._traits.add(Trait.OWN_REDUCTION)
            self._refuse()

    def _merge_update(self, optimizer: Optimizer) -> None:
        with self._guard.merging(is_checked=True, lends=True):
            # The round of a skipped step waits for the next pass through DDP, because this rank may be training alone.
            may_run_round = self._step.is_round_due and not self._loop.watch.is_skipped
            if may_run_round and optimizer is self._optimizers[-1]:
                self._run_round()
            elif self._step.is_alone or self._loop.watch.is_unsynchronized:
                trained = {weight for weight in optimizer_parameters(optimizer) if weight.grad is not None}
                self._guard.adopt_alone(trained)

    def _on_optimizer_load(self, _optimizer: Optimizer) -> None:
        self._step.has_loaded_optimizer = True

    # Synchronous steps

    def _start_watching(self) -> _Observed:
        exchange = self._sync.gradients
        exchanged = exchange.unfreeze_watcher.exchanged
        self._guard.watch(exchange.exchanged_by_name())
        passes = PassInterceptor(
            self._guard, is_wrapped_call=partial(is_in_forward, self._ddp), on_training_pass=self._before_training_pass
        )
        watch = LoopWatch(exchange, self._guard, self._optimizers)
        return _Observed(exchanged, watch, passes, SharedOverflow(self._ddp.module, exchanged))

    def _between_synchronous_passes(self) -> None:
        keeps_diverging = not self._traits.isdisjoint((Trait.UNEQUAL_SETTINGS, Trait.WRITES_WEIGHTS))
        if self.has_diverged and (keeps_diverging or self._agree_on_writes()):
            self._exchange_statuses()
            self._realign()
        if self._agreed.is_refused or not self._loop.watch.is_complete:
            return
        if self._sync.gradients.unfreeze_watcher.find_unfrozen():
            return
        self._sync.gradients.commit_open_step()
        if self._loop.is_reviewed and self._sync.requested_local_steps() is None:
            return
        self._loop.watch.review()
        self._exchange_statuses()
        if find_obstacle(self._traits, self._steps):
            self._refuse()
            return
        if self._policy is not None and not self._loop.is_reviewed:
            self._policy.review_loop(self._sync.exchanges, "")
        self._loop.is_reviewed = True
        if self._steps is Steps.HIDDEN:
            self._start_hidden_steps()
        elif self._sync.requested_local_steps() is not None:
            self._start_local_steps()

    def _realign(self) -> None:
        """Remove the differences that the script has brought back from local steps."""
        if not MANAGES_REPLICAS.isdisjoint(self._traits):
            return
        agreed = self._agreed
        realign(self._guard, self._group, weights=agreed.must_align_weights, optimizers=agreed.must_align_optimizers)
        self._forget_writes()

    def _align_resumed_state(self, optimizer: Optimizer) -> None:
        """Merge optimizer states that each rank has saved during local steps. Synchronous steps need equal ones."""
        if self._agreed.is_refused or wraps_another_optimizer(optimizer):
            return
        if not has_unequal_state(optimizer, self._guard.parameters, self._group):
            return
        if type(optimizer).__module__.startswith("torch.optim."):
            align_optimizer(optimizer, self._guard.parameters, self._group)
        else:
            self._step.unaligned = optimizer

    def _align_after_step(self, optimizer: Optimizer) -> None:
        """Merge an unknown optimizer's states and its first update, unless that step has shown it to be sharded."""
        self._step.unaligned = None
        if not any(all_gather_json(Trait.OPTIMIZER_COMMUNICATES in self._guard.traits, self._group)):
            align_optimizer(optimizer, self._guard.parameters, self._group)
            self.align_weights()

    def _start_hidden_steps(self) -> None:
        self._loop.passes.close()
        self._while_active.enter_context(keeping_used_parameters_local(self._ddp))
        self._sync.allow_hiding(self._group, Hidden())
        self._sync.follow_script(None)
        self._notify("Gradients are now exchanged during the next step.")

    # Local steps

    def _start_local_steps(self) -> None:
        self._realign()
        self._sync.switch_mode()
        assert self._sync.local is not None
        self._sync.mark_forward()
        self._while_active.enter_context(keeping_used_parameters_local(self._ddp))
        self._sync.gradients.bypass(self._after_local_backward)
        self._while_active.callback(self._sync.gradients.bypass, None)
        self._while_active.callback(self._loop.overflow.close)
        saved = SavedWeights.from_guard(self._guard)
        saved.redirect_copies()
        self._while_active.callback(saved.close)
        self._agreed.local_passes = 0
        self.has_diverged = True
        text = (
            f"The ranks now take local steps with {self._sync.local.spec}. Evaluations and checkpoints get the "
            f"latest weights. Other reads between steps get the shared ones, which are a few steps old. {HOW_TO_WAIT}"
        )
        self._notify(Detail(text))

    def _between_local_passes(self, *, is_checked: bool) -> None:
        assert self._sync.local is not None
        if self._agreed.local_passes % self.passes_per_step == 0 and self._agree_on_writes(is_checked=is_checked):
            self._align_written()
        if find_obstacle(self._traits, Steps.LOCAL):
            self._refuse()
            obstacles = {trait for trait in self._traits if Steps.LOCAL in trait.rules_out}
            self._agreed.may_restore_own_weights = obstacles == {Trait.WRITES_WEIGHTS}
        elif self._sync.gradients.unfreeze_watcher.find_unfrozen():
            self._end_mode()
        elif self._policy is not None:
            self._run_overdue_round()  # It reports a step, so all ranks then see the same level.
            requested = self._sync.requested_local_steps()
            if requested is None:
                self._end_mode()
            elif str(requested) != str(self._sync.local.spec):
                self._align_written()
                self._sync.switch_mode()

    @counts_as_wait
    def _run_round(self) -> None:
        self._step.is_round_due = False
        self._sync.commit()

    def _run_overdue_round(self) -> None:
        """Run the sync round of a step that the script has skipped."""
        if self._step.is_round_due:
            with self._guard.merging():
                self._run_round()

    @counts_as_wait
    def _agree_on_writes(self, *, is_checked: bool = False) -> bool:
        """Return whether the ranks align written weights now: at once if all have written, and otherwise a step later.

        Only a rank that has written waits for the others' flags of this step.
        """
        previous_writers = sum(status.has_written for status in self._agreed.writers())
        if not is_checked:
            self._guard.check_writes()
        is_due = 0 < previous_writers < self._sync.ranks
        has_written = (bool(self._guard.written) or self._step.has_loaded_optimizer) and not is_due
        self._agreed.writers = send_status(RankStatus(has_written=has_written), self._group)
        if not has_written:
            return is_due
        return all(status.has_written for status in self._agreed.writers())

    @counts_as_wait
    def _align_written(self) -> None:
        """Give all ranks the values that any of them has written. All ranks must call this."""
        self._run_overdue_round()
        agree_on_findings(self._guard, self._group)
        self._forget_writes()

    # Agreement

    def _send_status(self, *, has_overflowed: bool = False) -> None:
        status = RankStatus(
            traits=frozenset(self._guard.traits),
            has_overflowed=has_overflowed,
            has_written=bool(self._guard.written),
            has_loaded_optimizer=self._step.has_loaded_optimizer,
            steps=self._step.updates,
            lr=sum_rates(self._optimizers),
        )
        self._step.updates = 0
        self._step.has_loaded_optimizer = False
        self._agreed.statuses = send_status(status, self._group)

    def _receive_statuses(self) -> Sequence[RankStatus]:
        statuses = self._agreed.statuses()
        self._agreed.statuses = no_statuses
        disagreements = find_disagreements(statuses)
        self._traits.update(disagreements, *(status.traits for status in statuses))
        self._agreed.must_align_weights |= any(status.has_written for status in statuses) or bool(disagreements)
        has_loaded = any(status.has_loaded_optimizer for status in statuses)
        self._agreed.must_align_optimizers |= has_loaded or bool(disagreements)
        return statuses

    def _exchange_statuses(self) -> None:
        self._guard.check_writes()
        self._send_status()
        self._receive_statuses()

    def _forget_writes(self) -> None:
        self._agreed.must_align_weights = False
        self._agreed.must_align_optimizers = False

    def _refuse(self) -> None:
        """Exchange gradients for as long as this wrapper is used, and say why."""
        self._end_mode()
        if not self.has_diverged or not MANAGES_REPLICAS.isdisjoint(self._traits):
            self._remove_hooks()
        if self._agreed.is_refused:
            return
        self._agreed.is_refused = True
        obstacle = find_obstacle(self._traits, self._steps)
        # Under `join`, some ranks may not get here, so the level must not change.
        if self._policy is None or Trait.USES_JOIN in self._traits:
            self._notify(f"{WAITS_BECAUSE}{obstacle}.")
        else:
            self._policy.review_loop(self._sync.exchanges, NO_LOCAL_STEPS + obstacle)

    def _end_mode(self) -> None:
        self._while_active.close()
        if self._sync.hidden is not None:
            self._sync.end_hiding()
        if self._sync.local is None:
            return
        self._guard.reclaim()
        self._receive_statuses()
        if self._guard.is_reshaped:
            self._sync.switch_mode(permits_local_steps=False, merges=False)
            self.align_weights()
            return
        self._align_written()
        self._keep_common_optimizers()
        self._sync.switch_mode(permits_local_steps=False)
        self._step.updates = 0

    def _keep_common_optimizers(self) -> None:
        """Forget the optimizers that cannot be merged, such as one with which a rank has trained alone."""
        names = self._sync.gradients.names
        own = [
            [type(optimizer).__name__, *(names[weight] for weight in optimizer_parameters(optimizer, names))]
            for optimizer in self._optimizers
        ]
        reports = all_gather_json(own, self._group)
        pairs = zip(self._optimizers, own, strict=True)
        self._optimizers[:] = [
            optimizer
            for optimizer, key in pairs
            if all(key in report for report in reports) and can_merge_state(optimizer)
        ]

    def _remove_hooks(self) -> None:
        self.has_diverged = False
        self._loop.passes.close()
        self._guard.close()
        self._pre_hook.remove()
        self._state_dict_hook.remove()
        vars(self._ddp.module).pop(ATTRIBUTE, None)
        self._sync.gradients.step_tracker.remove(self)
