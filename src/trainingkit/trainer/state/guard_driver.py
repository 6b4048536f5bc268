"""Drive the guard of the weights (`sync.loop`) from the trainer's loop.

During local steps, user code gets the shared weights, and a step takes this rank's own ones back. A rank whose guard
has found a write or an obstacle sets `Control.findings`. All ranks read that flag at the same step, and then agree.

| Codec       | After an obstacle                                                        |
| ----------- | ------------------------------------------------------------------------ |
| "auto"      | It exchanges gradients.                                                  |
| `stream(H)` | The ranks merge after every step.                                        |
| `every(H)`  | It warns. It merges after every step only if writes would discard steps. |

The agreed obstacles belong to `TrainState`, so they outlast a change of the workers and a resume.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import torch.distributed as dist

from trainingkit.cluster.default_device import cpu_default_device, script_default_device
from trainingkit.codec import Codec
from trainingkit.compat.tensors import preserved_versions
from trainingkit.core.errors import ConfigError
from trainingkit.optim.trial_step import measure_kept_change
from trainingkit.parallel.replica_sync import ReplicaSync
from trainingkit.sync.codec_setting import SYNCHRONOUS_AUTO
from trainingkit.sync.contract import Sync
from trainingkit.sync.control import detect_lost_peers, max_over_ranks
from trainingkit.sync.every import Stream
from trainingkit.sync.hooks import ModuleHook
from trainingkit.sync.loop.agreement import agree_on_findings
from trainingkit.sync.loop.guard import WATCHED_STEPS, LoopGuard
from trainingkit.sync.loop.traits import Steps, Trait, find_obstacle, read_traits
from trainingkit.sync.merge_rule import allowance_s, count_passes
from trainingkit.sync.synchronizer import NO_LOCAL_STEPS, Synchronizer
from trainingkit.trainer.state.rng import preserved_random_state
from trainingkit.trainer.state.train_state import TrainState
from trainingkit.trainer.state.user_saves import UserSaves

SYNCHRONOUS_ADVICE = f'To exchange gradients instead, set sync.codec = "{SYNCHRONOUS_AUTO}".'
CALLBACK_WRITES = "a callback changes the weights"
MAX_HARMLESS_LOSS = 0.1
MIN_REFUSED_LOSS = 0.9
"""The limits on the share of a merge that an optimizer with a copy of the weights undoes, under a named codec."""


class GuardDriver:
    """Lends the shared weights to user code, and acts on the guards' findings. Outside local steps, it does nothing.

    Args:
        group: The control group, or None in a single process.
        notify: Receives notices for the user.

    Attributes:
        has_guard: False in a single process and with plain DDP, whose steps need not call this object.
    """

    def __init__(
        self, state: TrainState, sync: Sync, group: dist.ProcessGroup | None, notify: Callable[[str], None]
    ) -> None:
        replicas = sync.inner if isinstance(sync, ReplicaSync) else sync
        self._guard = replicas.guard if isinstance(replicas, Synchronizer) else None
        self.has_guard = self._guard is not None
        self._state = state
        self._sync = sync
        self._group = group
        self._notify = notify
        self._calls = _OutsideCalls(state)
        self._undone_share: float | None = None
        self._is_closed = False
        self._saves: UserSaves | None = None
        if isinstance(sync, Synchronizer) and sync.contract.runs_user_code and (sync.may_switch or sync.local_steps):
            sync.show_latest(group)
        if state.driver.has_own_loop and isinstance(replicas, Synchronizer) and replicas.may_switch:
            # For example, the script may step a second optimizer, which would get this rank's own gradients.
            replicas.guard.traits.update(read_traits(replicas.gradients.ddp, [state.optimizer]))

    @property
    def guard(self) -> LoopGuard | None:
        """The guard during local steps, and otherwise None."""
        return self._guard if self._sync.local_steps and not self._is_closed else None

    @property
    def streams(self) -> bool:
        """Whether the ranks take local steps with `stream`, whose merges need no outer optimizer."""
        guard = self.guard
        return guard is not None and guard.local is not None and isinstance(guard.local.spec.every, Stream)

    @property
    def has_findings(self) -> bool:
        """Whether this rank has found something that the others may not know."""
        guard = self.guard
        return guard is not None and bool(guard.written or guard.traits - self._state.obstacles)

    @property
    def writes(self) -> int:
        """The number of writes that this rank's guard has adopted."""
        return 0 if self._guard is None else self._guard.writes

    def lend(self, *, is_mid_step: bool = False) -> None:
        """Give the model the shared weights, because user code is about to run."""
        if saves := self.hook_saves():
            saves.start()
        guard = self.guard
        if guard is None or not guard.contract.runs_user_code:
            return
        if is_mid_step:  # Few scripts read their weights between two micro-batches.
            guard.lend_on_read()
        else:
            guard.lend_between_steps()

    def hook_saves(self) -> UserSaves | None:
        """Return the hooks for user code's saves, which are added once the model can lag behind its steps."""
        sync = self._sync
        if self._saves is not None or self._is_closed or not isinstance(sync, Synchronizer):
            return self._saves
        if sync.contract.runs_user_code and (sync.local_steps or sync.hidden is not None):
            self._saves = UserSaves(sync)
        return self._saves

    def watch_calls(self) -> None:
        """Note whether a script calls its model itself, until the next step or `ignore_calls`."""
        if self.guard is not None and self._group is not None:
            self._calls.start()

    def ignore_calls(self) -> None:
        """Undo `watch_calls`, because TrainingKit is about to call the model."""
        self._calls.stop()

    def reclaim(self) -> None:
        """Give the model this rank's own weights, with whatever user code has written."""
        self._calls.stop()
        if saves := self.hook_saves():
            saves.stop()
        guard = self.guard
        if guard is None or not guard.contract.runs_user_code:
            return
        if not self._calls.has_call:
            guard.reclaim()
            return
        with preserved_versions(list(guard.parameters.values())):  # The step's loss may use that call's graph.
            guard.reclaim()
        if self._calls.is_routine:
            guard.traits.add(Trait.TRAINS_ON_OWN_OUTPUTS)

    def before_step(self) -> None:
        """Tell the guard and the policy of the run's obstacles. All ranks call it.

        Raises:
            ConfigError: If the codec names local steps, and the optimizer undoes every merge.
        """
        obstacles = self._state.obstacles
        if self._guard is None or not obstacles:
            return
        self._guard.agreed_traits.update(obstacles)
        if not self._sync.local_steps:
            return
        if self._sync.policy is not None:  # It reports the reason with its next level.
            self._sync.policy.rule_out_local_steps(NO_LOCAL_STEPS + self._describe_obstacle())
            return
        if Trait.OPAQUE_STATE in obstacles and self._undone_share is None:
            self._check_optimizer()
        if not self._obstacles:
            return
        self._report_obstacle()
        if self.streams and self._guard.local is not None:
            self._guard.local.stop_streaming()

    def after_step(self, *, any_has_findings: bool) -> None:
        """Agree if any rank has asked for it, and merge if an obstacle requires that. All ranks call it."""
        if self._guard is None:
            return
        self._state.obstacles.update(self._guard.agreed_traits)  # "auto" also agrees, before it starts local steps.
        if self.guard is None or not (any_has_findings or self._merges_every_step):
            return
        with self._state.clock.phase("stall"), detect_lost_peers():
            if any_has_findings:
                self._agree(self.guard)
            else:
                self.share_writes()
            if self._merges_every_step:
                self._sync.settle()

    def share_writes(self) -> bool:
        """Give all ranks what user code has written on any, and return whether it has. All ranks call it."""
        guard = self.guard
        return guard is not None and guard.contract.runs_user_code and self._agree(guard)

    @property
    def may_skip_merge(self) -> bool:
        """Whether "auto" has unmerged steps on a link that it has measured. This is equal on all ranks."""
        guard = self.guard
        if guard is None or guard.local is None or not guard.local.has_unmerged_steps:
            return False
        return self._sync.policy is not None and self._sync.policy.measured_link is not None

    def wants_merge(self, *, is_ending: bool) -> bool:
        """Return whether a merge that `may_skip_merge` makes optional pays off for this rank (`sync.merge_rule`).

        In mid-run, training goes on and delivers the steps anyway. Only the end may therefore spend time on a merge.
        """
        if not self.may_skip_merge:
            return False
        assert self._guard is not None and self._guard.local is not None and self._sync.policy is not None
        local = self._guard.local
        passes = count_passes(
            Codec(local.spec.dense_codec).message_bytes(local.elements),
            self._sync.policy.predict_merge_s(),
            allowance_s(self._state.job_clock.elapsed_s) if is_ending else 0.0,
            is_needed=local.has_surged or (is_ending and local.backlog.is_young),
        )
        return passes > 0

    def has_surged(self) -> bool:
        """Return whether "auto" should merge, because the latest steps taught something new. All ranks call it."""
        local = self.guard.local if self.guard is not None and self.may_skip_merge else None
        with cpu_default_device(), detect_lost_peers():
            return local is not None and max_over_ranks(self._group, [local.has_surged])[0] > 0

    def has_shown_latest(self) -> bool:
        """Return whether user code on any rank has evaluated or saved unmerged steps now. All ranks call it."""
        guard = self.guard
        if guard is None or guard.latest is None or guard.local is None or not self.may_skip_merge:
            return False
        with cpu_default_device(), detect_lost_peers():
            return max_over_ranks(self._group, [guard.latest.is_used(guard.local)])[0] > 0

    def before_evaluation(self) -> None:
        """Choose the latest weights if user code has saved them, or a surge is unmerged. All ranks call it."""
        guard = self.guard
        if guard is not None and guard.latest is not None and guard.local is not None:
            is_needed = guard.latest.is_used(guard.local) or guard.local.has_surged
            with cpu_default_device(), detect_lost_peers():
                guard.latest.decide(guard.local, is_used=max_over_ranks(self._group, [is_needed])[0] > 0)

    def end_without_merge(self) -> bool:
        """End a finished run with the shared weights if no rank `wants_merge`, and return whether it has.

        All ranks call it.
        """
        if not (self.may_skip_merge and (self._state.all_done or self._state.finished_early)):
            return False
        if max_over_ranks(self._group, [self.wants_merge(is_ending=True)])[0]:
            return False
        assert self._guard is not None and self._guard.local is not None
        with cpu_default_device(), self._guard.merging():
            self._guard.local.schedule.finish_without_merge()
        return True

    def close(self) -> None:
        """Stop lending. A successor's weights may soon replace those that this guard knows."""
        self._calls.stop()
        self._is_closed = True
        if self._saves is not None:
            self._saves.close()
            self._saves = None

    def leave_shared_weights(self) -> None:
        """Give the model the shared weights for good, after a stop has closed the synchronizer without a merge."""
        if self._guard is not None and self._guard.contract.runs_user_code:
            self._guard.lend()

    @cpu_default_device()
    def _agree(self, guard: LoopGuard) -> bool:
        if self._group is None:
            guard.reclaim()
            guard.agreed_traits.update(guard.traits)
            has_written = bool(guard.written)
            guard.written.clear()
        else:
            has_written = bool(agree_on_findings(guard, self._group))
        self._state.obstacles.update(guard.agreed_traits)
        return has_written

    @property
    def _obstacles(self) -> set[Trait]:
        """The obstacles that count. A codec that the user has named yields to an optimizer only if that does harm."""
        if self._sync.policy is None and (self._undone_share or 0.0) <= MAX_HARMLESS_LOSS:
            return self._state.obstacles - {Trait.OPAQUE_STATE}
        return self._state.obstacles

    @property
    def _merges_every_step(self) -> bool:
        obstacles = self._obstacles
        return bool(obstacles) and (self.streams or Trait.WRITES_WEIGHTS in obstacles)

    def _describe_obstacle(self) -> str:
        state = self._state
        if Trait.WRITES_WEIGHTS in state.obstacles and not state.driver.has_own_loop:
            return CALLBACK_WRITES
        return find_obstacle(self._obstacles, Steps.LOCAL)

    def _report_obstacle(self) -> None:
        if self._merges_every_step:
            effect = "Note: every step now waits for its exchange"
        else:
            effect = "Warning: local steps may harm the model"
        if effect != self._state.reported_obstacle:
            self._state.reported_obstacle = effect
            self._notify(f"{effect}, because {self._describe_obstacle()}. {SYNCHRONOUS_ADVICE}")

    def _check_optimizer(self) -> None:
        if self._group is None:
            return
        optimizer = self._state.optimizer
        with preserved_random_state(), script_default_device():
            kept_share = measure_kept_change(optimizer)
        (self._undone_share,) = max_over_ranks(self._group, [1.0 - kept_share])
        if self._undone_share > MIN_REFUSED_LOSS:
            raise ConfigError(
                f"The optimizer {type(optimizer).__name__} cannot take local steps. It restores its own copy of the "
                "weights in each step, which discards the progress of the other workers.",
                field="sync.codec",
                found=self._state.config.sync.codec,
                expected="a codec without local steps",
                next_step=SYNCHRONOUS_ADVICE,
            )


class _OutsideCalls:
    """Finds a script that calls its model before every step, as for pseudo-labels. The shared weights lag for that."""

    def __init__(self, state: TrainState) -> None:
        self._state = state
        self._hooks = contextlib.ExitStack()
        self._is_called = False
        self._steps = range(-1, -1)  # The latest run of consecutive steps with a call.

    @property
    def has_call(self) -> bool:
        return self._state.step in self._steps

    @property
    def is_routine(self) -> bool:
        return len(self._steps) >= WATCHED_STEPS

    def start(self) -> None:
        self._hooks.close()
        self._hooks.enter_context(self._state.model.register_forward_pre_hook(ModuleHook(self._on_call)))

    def stop(self) -> None:
        self._hooks.close()
        step = self._state.step
        if self._is_called and step not in self._steps:
            first = self._steps.start if step == self._steps.stop else step
            self._steps = range(first, step + 1)
        self._is_called = False

    def _on_call(self, *_: object) -> None:
        self._is_called = True
