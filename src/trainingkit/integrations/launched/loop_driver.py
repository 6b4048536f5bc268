"""Give a launched script hidden or local steps for as long as its loop permits them.

    forward            acts on what the ranks have agreed: aligns written weights, and lets the synchronizer switch
    end of backward    sends this rank's status, and reads the statuses of the previous step
    optimizer.step()   adopts what the script has written, updates the weights, and runs the sync round

The model holds this rank's own weights, as under `compress`. Only a pass in `evaluations` sees others.

Steps are counted in the backward passes that DDP would have synchronized. All ranks of a valid script run the
same sequence of those, so our collectives match even if the ranks' optimizer steps do not.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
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
from trainingkit.compat.ddp import ddp_process_group, is_under_join
from trainingkit.compat.tensors import preserved_versions
from trainingkit.core.errors import PeerLost
from trainingkit.integrations.launched.evaluations import EvaluationInterceptor
from trainingkit.integrations.launched.loop_watch import LoopWatch
from trainingkit.integrations.launched.rank_status import RankStatus, SharedOverflow, StatusChannel, find_disagreements
from trainingkit.integrations.launched.realignment import align_optimizer, align_written_weights, has_unequal_state
from trainingkit.optim.trial_step import wraps_another_optimizer
from trainingkit.sync.alignment import align_tensors
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.control import ControlSum
from trainingkit.sync.every import EverySpec, Hidden
from trainingkit.sync.hooks import before_update_hook, call_uncompiled, keep_with_model, weak_hook
from trainingkit.sync.local_steps.merge_optimizers import can_merge_state, optimizer_parameters
from trainingkit.sync.loop_traits import Steps, Trait, find_obstacle
from trainingkit.sync.script.steps import StepListener
from trainingkit.sync.script.waits import counts_as_wait
from trainingkit.sync.synchronizer import NO_LOCAL_STEPS, Synchronizer
from trainingkit.sync.used_parameters import keeping_used_parameters_local

ATTRIBUTE = "launched_loop_driver"
WAITS_BECAUSE = "Note: Every step waits for its gradient exchange, because "
MANAGES_REPLICAS = frozenset((Trait.USES_JOIN, Trait.OWN_REDUCTION, Trait.OPTIMIZER_COMMUNICATES))
"""With these traits, a script may let its ranks differ on purpose."""


class LoopDriver(StepListener):
    """Drives one model's synchronizer from the hooks of a launched script. All ranks must construct it.

    Args:
        spec: The settings of local steps, or None for hidden steps and for "auto".
        notify: Prints a line for the user.
        find_coupling: Returns the traits that involve the script's other models.
        has_diverged: Whether the script has seen weights that differ between ranks, and may have kept copies.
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
        self._channel = StatusChannel(self._group)
        self._writers = ControlSum(self._group, width=1)
        self._optimizers: list[Optimizer] = []  # The watch, the synchronizer and the correction share this list.
        sync.bind_loop(self._optimizers, new_group(ranks, timeout_s) if self._steps is Steps.LOCAL else None, spec)
        self._while_active = contextlib.ExitStack()
        # These are equal on all ranks.
        self._traits: set[Trait] = set()
        self._is_refused = False
        self._must_align_weights = False
        self._must_align_optimizers = False
        self._boundary_passes = sync.gradients.passes
        self._local_passes = 0
        self._may_restore_own_weights = False  # Local steps may have ended between a perturbation and its undoing.
        # These describe this rank.
        self._stepping: Optimizer | None = None
        self._unaligned: Optimizer | None = None
        self._has_loaded_optimizer = False
        self._updates = 0
        self._is_round_due = False
        self._trains_in_eval_mode = False
        self._start_watching()
        self._pre_hook = register_optimizer_step_pre_hook(before_update_hook(weak_hook(self._on_update)))
        sync.gradients.step_tracker.add(self, self._ddp, prepend=True)
        # If the script wraps the module again, `close` must run on all ranks, whenever each has freed the old wrapper.
        keep_with_model(self._ddp.module, ATTRIBUTE, self)

    @property
    def passes_per_step(self) -> int:
        """The number of backward passes in a step that plain DDP would synchronize."""
        return self._watch.passes_per_step

    @property
    def has_equal_replicas(self) -> bool:
        """Whether all ranks must hold the same weights in this step."""
        if self._sync.local is not None:
            return False
        return not (self.has_diverged and (self._watch.written or self._watch.find_written()))

    def align_weights(self) -> None:
        """Give all ranks the weights of rank 0. All ranks must call this."""
        align_tensors(self._watch.parameters, self._group)

    def wait(self) -> None:
        """Wait for the messages in flight before this process closes its connections, which others may still need."""
        with contextlib.suppress(PeerLost, RuntimeError):  # A rank that has finished first does not wait in turn.
            self._sync.rest()
        if self._sync.local is not None:
            every = self._sync.local.spec.every
            missing = f"up to {every.steps + every.lag - 1} local steps of the others"
            if every.kept_fraction:
                missing += ", and the small changes that were not sent yet"
            self._notify(
                f"Note: A rank's final weights lack {missing}, "
                'because `launch` cannot know which step is the last. To merge every step, use --codec "all|int4".'
            )

    @cpu_default_device()
    def close(self) -> None:
        """Return to synchronous steps, and remove the hooks. All ranks must call this."""
        self._end_mode()
        self._remove_hooks()

    # The script's events

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Prepare a forward pass with gradients, unless it is an evaluation."""
        if self._is_training:
            call_uncompiled(self._before_training_pass)

    @contextlib.contextmanager
    def backward(self) -> Iterator[None]:
        """Wrap a backward pass, so that the trial weights of a hidden step leave after it even under `no_sync`."""
        if self._sync.hidden is None or not self._is_training:
            yield
            return
        with self._sync.hidden.trial.loaded():  # Another backward pass may have run since this model's forward pass.
            yield

    def before_step(self, optimizer: Optimizer) -> None:
        """Note which of the model's optimizers is stepping. The steps of an optimizer inside it do not count."""
        call_uncompiled(partial(self._enter_step, optimizer))

    def after_step(self, optimizer: Optimizer) -> None:
        """Finish a step of one of the model's optimizers."""
        if optimizer is self._stepping:
            call_uncompiled(partial(self._after_update, optimizer))

    @property
    def _is_training(self) -> bool:
        return self._ddp.module.training or self._trains_in_eval_mode

    @cpu_default_device()
    def _before_training_pass(self) -> None:
        if is_under_join(self._ddp):  # The ranks may never reach the same step again.
            self._traits.add(Trait.USES_JOIN)
            self._refuse()
        elif self._boundary_passes != self._sync.gradients.passes and self._sync.hidden is None:
            self._boundary_passes = self._sync.gradients.passes
            with preserved_versions(self._exchanged):
                if self._sync.local is None:
                    self._between_synchronous_passes()
                else:
                    self._between_local_passes()

    @counts_as_wait
    @cpu_default_device()
    @torch.no_grad()
    def _after_local_backward(self) -> None:
        self._run_overdue_round()
        self._sync.average_in_host()
        self._overflow.zero_nonfinite_gradients()
        self._local_passes += 1
        if self._local_passes % self.passes_per_step == 0:
            self._is_round_due = True
            previous = self._receive_statuses()
            has_overflowed = self._overflow.end_step(previous)
            self._send_status(has_overflowed=has_overflowed)

    def _enter_step(self, optimizer: Optimizer) -> None:
        is_own = bool(optimizer_parameters(optimizer, self._sync.gradients.names))
        if self._stepping is None and is_own and not is_initializing_optimizer():
            self._stepping = optimizer

    def _on_update(self, optimizer: Optimizer) -> None:
        if optimizer is self._stepping:
            call_uncompiled(partial(self._before_update, optimizer))

    @cpu_default_device()
    def _before_update(self, optimizer: Optimizer) -> None:
        self._trains_in_eval_mode = not self._ddp.module.training
        exchanged = self._sync.gradients.unfreeze_watcher.exchanged
        has_gradient = any(weight.grad is not None for weight in optimizer_parameters(optimizer, set(exchanged)))
        is_replaced = self._sync.hidden is not None and optimizer not in self._optimizers
        if is_replaced:  # Hidden steps are bound to one optimizer.
            self._end_mode()
        if self._sync.hidden is not None or not has_gradient:
            self._stepping = None
            return
        has_new_reducer = exchanged is not self._exchanged and self._sync.local is None
        if is_replaced or has_new_reducer:
            self._evaluations.close()
            self._start_watching()
            return
        self._watch.before_update(optimizer)
        self._watch.traits |= self._find_coupling()
        self._evaluations.before_update()
        if self._sync.local is not None:
            self._overflow.before_update(optimizer)
            if self._sync.local.correction is not None:
                self._sync.local.correction.is_paused = self._watch.is_unsynchronized
        elif self._may_restore_own_weights:
            self._may_restore_own_weights = False
            self._exchange_statuses()
            self._realign()
        elif self._steps is Steps.LOCAL and optimizer not in self._optimizers and not self._is_reviewed:
            self._align_resumed_state(optimizer)

    @cpu_default_device()
    def _after_update(self, optimizer: Optimizer) -> None:
        self._stepping = None
        self._updates += 1
        is_new = optimizer not in self._optimizers
        self._watch.after_update(optimizer)
        local = self._sync.local
        if is_new:
            optimizer.register_load_state_dict_post_hook(weak_hook(self._on_optimizer_load))
        if is_new and local is not None and local.correction is not None:
            local.correction.install()
        if optimizer is self._unaligned:
            self._align_after_step(optimizer)
        if self._is_round_due and optimizer is self._optimizers[-1]:
            self._run_round()
        self._watch.record_weights()
        if self._watch.reduces_own_gradients:
            self._traits.add(Trait.OWN_REDUCTION)
            self._refuse()

    def _on_write(self, names: set[str]) -> None:
        if self._sync.local is not None and not self._is_reshaped:
            self._sync.local.schedule.adopt_replaced(names)

    def _on_optimizer_load(self, _optimizer: Optimizer) -> None:
        self._has_loaded_optimizer = True

    # Synchronous steps

    def _start_watching(self) -> None:
        self._exchanged = self._sync.gradients.unfreeze_watcher.exchanged
        self._shapes = [parameter.shape for parameter in self._exchanged]
        self._watch = LoopWatch(self._sync.gradients, self._optimizers, self._on_write)
        self._evaluations = EvaluationInterceptor(self._sync, self._watch, self._before_training_pass)
        self._overflow = SharedOverflow(self._ddp.module, self._exchanged)
        self._is_reviewed = False

    def _between_synchronous_passes(self) -> None:
        keeps_diverging = not self._traits.isdisjoint((Trait.UNEQUAL_SETTINGS, Trait.WRITES_WEIGHTS))
        if self.has_diverged and (keeps_diverging or self._agree_on_writes()):
            self._exchange_statuses()
            self._realign()
        if self._is_refused or not self._watch.is_complete or self._sync.gradients.unfreeze_watcher.find_unfrozen():
            return
        self._sync.gradients.commit_open_step()
        if self._is_reviewed and self._sync.requested_local_steps() is None:
            return
        self._watch.review()
        self._exchange_statuses()
        if find_obstacle(self._traits, self._steps):
            self._refuse()
            return
        if self._policy is not None and not self._is_reviewed:
            self._policy.review_loop(self._sync.exchanges, "")
        self._is_reviewed = True
        if self._steps is Steps.HIDDEN:
            self._start_hidden_steps()
        elif self._sync.requested_local_steps() is not None:
            self._start_local_steps()

    def _realign(self) -> None:
        """Remove the differences that the script has brought back from local steps."""
        if not MANAGES_REPLICAS.isdisjoint(self._traits):
            return
        if self._must_align_weights:
            align_written_weights(self._watch.parameters, self._watch.digest_before_writes(), self._group)
            self._watch.record_weights()
        if self._must_align_optimizers:
            for optimizer in filter(can_merge_state, self._optimizers):
                align_optimizer(optimizer, self._watch.parameters, self._group)
        self._forget_writes()

    def _align_resumed_state(self, optimizer: Optimizer) -> None:
        """Merge optimizer states that each rank has saved during local steps. Synchronous steps need equal ones."""
        if self._is_refused or wraps_another_optimizer(optimizer):
            return
        if not has_unequal_state(optimizer, self._watch.parameters, self._group):
            return
        if type(optimizer).__module__.startswith("torch.optim."):
            align_optimizer(optimizer, self._watch.parameters, self._group)
        else:
            self._unaligned = optimizer

    def _align_after_step(self, optimizer: Optimizer) -> None:
        """Merge an unknown optimizer's states and its first update, unless that step has shown it to be sharded."""
        self._unaligned = None
        if not any(all_gather_json(Trait.OPTIMIZER_COMMUNICATES in self._watch.traits, self._group)):
            align_optimizer(optimizer, self._watch.parameters, self._group)
            self.align_weights()

    def _start_hidden_steps(self) -> None:
        self._evaluations.close()
        self._while_active.enter_context(keeping_used_parameters_local(self._ddp))
        self._sync.allow_hiding(self._group, Hidden())
        self._sync.follow_script(None)
        self._notify("Gradients are now exchanged during the next step, so the model is one update behind.")

    # Local steps

    def _start_local_steps(self) -> None:
        self._realign()
        self._sync.switch_mode()
        assert self._sync.local is not None
        self._sync.mark_forward()
        self._while_active.enter_context(keeping_used_parameters_local(self._ddp))
        self._sync.gradients.bypass(self._after_local_backward)
        self._while_active.callback(self._sync.gradients.bypass, None)
        self._while_active.callback(self._overflow.close)
        self._local_passes = 0
        self.has_diverged = True
        self._notify(
            f"The ranks now take local steps with {self._sync.local.spec}. Each trains and saves its own weights, "
            'which get the progress of the others as it arrives. To merge every step, use --codec "all|int4".'
        )

    def _between_local_passes(self) -> None:
        assert self._sync.local is not None
        if self._local_passes % self.passes_per_step == 0 and self._agree_on_writes():
            self._align_written()
        if find_obstacle(self._traits, Steps.LOCAL):
            self._refuse()
            self._may_restore_own_weights = self._traits - {Trait.SEVERAL_EXCHANGES} == {Trait.WRITES_WEIGHTS}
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
                self._watch.record_weights()

    @counts_as_wait
    def _run_round(self) -> None:
        self._is_round_due = False
        with preserved_versions(self._exchanged):
            self._sync.commit()

    def _run_overdue_round(self) -> None:
        """Run the sync round of a step that the script has skipped."""
        if self._is_round_due:
            self._watch.check_weights()
            self._run_round()
            self._watch.record_weights()

    @counts_as_wait
    def _agree_on_writes(self) -> bool:
        """Return whether the ranks align written weights now: at once if all have written, and otherwise a step later.

        Only a rank that has written waits for the others' flags of this step.
        """
        (previous_writers,) = self._writers.finish()
        self._watch.check_weights()
        is_due = 0 < previous_writers < self._sync.ranks
        has_written = (bool(self._watch.written) or self._has_loaded_optimizer) and not is_due
        self._writers.start([has_written])
        if not has_written:
            return is_due
        (writers,) = self._writers.finish()
        return writers == self._sync.ranks

    @counts_as_wait
    def _align_written(self) -> None:
        """Give all ranks rank 0's values of the parameters that any of them has written. All ranks must call this."""
        assert self._sync.local is not None
        rounds = self._sync.local.schedule
        self._run_overdue_round()
        self._watch.check_weights()
        own = {"written": sorted(self._watch.written), "traits": [trait.name for trait in self._watch.traits]}
        reports = all_gather_json(own, self._group)
        self._traits.update(Trait[name] for report in reports for name in report["traits"])
        if names := {name for report in reports for name in report["written"]}:
            rounds.adopt_replaced(names - self._watch.written)
            rounds.align(self._group)
            align_tensors(self._watch.find_masks(), self._group)
            self._watch.record_weights()
        self._forget_writes()

    @property
    def _is_reshaped(self) -> bool:
        """Whether the script has resized a parameter, for example an embedding, so that no sync round fits it."""
        return self._shapes != [parameter.shape for parameter in self._exchanged]

    # Agreement

    def _send_status(self, *, has_overflowed: bool = False) -> None:
        rates = [float(group.get("lr") or 0.0) for optimizer in self._optimizers for group in optimizer.param_groups]
        status = RankStatus(
            traits=frozenset(self._watch.traits),
            has_overflowed=has_overflowed,
            has_written=bool(self._watch.written),
            has_loaded_optimizer=self._has_loaded_optimizer,
            updates=self._updates,
            lr=sum(rates),
            digests=self._evaluations.take_digests(),
        )
        self._updates = 0
        self._has_loaded_optimizer = False
        self._channel.send(status)

    def _receive_statuses(self) -> Sequence[RankStatus]:
        statuses = self._channel.receive()
        disagreements = find_disagreements(statuses)
        self._traits.update(disagreements, *(status.traits for status in statuses))
        self._must_align_weights |= any(status.has_written for status in statuses) or bool(disagreements)
        self._must_align_optimizers |= any(status.has_loaded_optimizer for status in statuses) or bool(disagreements)
        if statuses:
            others = [status for rank, status in enumerate(statuses) if rank != self._group.rank()]
            self._evaluations.compare_digests([digest for status in others for digest in status.digests])
        return statuses

    def _exchange_statuses(self) -> None:
        self._watch.check_weights()
        self._send_status()
        self._receive_statuses()

    def _forget_writes(self) -> None:
        self._watch.written.clear()
        self._must_align_weights = False
        self._must_align_optimizers = False

    def _refuse(self) -> None:
        """Exchange gradients for as long as this wrapper is used, and say why."""
        self._end_mode()
        if not self.has_diverged or not MANAGES_REPLICAS.isdisjoint(self._traits):
            self._remove_hooks()
        if self._is_refused:
            return
        self._is_refused = True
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
        self._receive_statuses()
        if self._is_reshaped:
            self._sync.switch_mode(permits_local_steps=False, merges=False)
            self.align_weights()
            return
        self._align_written()
        self._keep_common_optimizers()
        self._sync.switch_mode(permits_local_steps=False)
        self._watch.record_weights()
        self._updates = 0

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
        self._evaluations.close()
        self._pre_hook.remove()
        vars(self._ddp.module).pop(ATTRIBUTE, None)
        self._sync.gradients.step_tracker.remove(self)
