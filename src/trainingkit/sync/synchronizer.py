"""The synchronizer, which passes each step to one of three modes (`sync.modes`), and switches between them.

The policy (`sync.auto`) names the level of each step, and so its mode. All ranks switch at the same step boundary. Step
numbers continue across switches, so a replay is bitwise equal. See docs/design/auto.md.

Starting local steps sends nothing, because the replicas are equal. Ending them takes a final round, merges the
optimizer states and applies the residuals. The hidden and the local mode borrow the communicators and threads of the
synchronous mode. `sync.build_local` builds a synchronizer with only the local mode, which then has its own.

Only `switch_mode` decides when local steps start, change and end. Each driver calls it where its ranks are in step.
Every method that merges or reads this rank's own weights does so through the guard (`sync.loop`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.cluster.deadline import Deadline
from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.ddp import ddp_process_group, is_under_join
from trainingkit.core.logging import LOG
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.auto.levels import DENSE_STREAM_LEVELS, PLAIN, FormatChoice, Level, LevelChange
from trainingkit.sync.auto.measurement import Measurement, RoundTimer
from trainingkit.sync.auto.policy import Policy
from trainingkit.sync.contract import Sync, SyncStats, is_local_steps, log_detached, was_detached
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.driver import ScriptDriver
from trainingkit.sync.driver.hidden_hooks import HiddenHooks
from trainingkit.sync.driver.local_hooks import LocalHooks
from trainingkit.sync.every import EverySpec, Hidden, Stream, parse_every
from trainingkit.sync.gradients.residuals import on_host
from trainingkit.sync.host_replica import HostReplica
from trainingkit.sync.host_state import equalize_host_state
from trainingkit.sync.local_steps.fragment import build_fragments, group_into_buckets
from trainingkit.sync.local_steps.lr_correction import LrCorrection, corrects_lr
from trainingkit.sync.loop.agreement import agree_on_findings
from trainingkit.sync.loop.guard import LoopGuard
from trainingkit.sync.loop.latest import LatestWeights
from trainingkit.sync.loop.obstacles import check_mergeable, find_loop_obstacle, find_merge_obstacle
from trainingkit.sync.loop.traits import Steps, Trait, find_obstacle, read_traits
from trainingkit.sync.loop_contract import RECIPE, LoopContract
from trainingkit.sync.modes import Mode
from trainingkit.sync.modes.hidden import HiddenMode
from trainingkit.sync.modes.local import LocalMode
from trainingkit.sync.modes.synchronous import SynchronousMode
from trainingkit.sync.parameters import ignored_parameters, parameter_names, trainable_by_name
from trainingkit.sync.protocols import GradientMessages, RoundMessages
from trainingkit.sync.replica import SINGLE_RANK, Replica, SplitReplica
from trainingkit.sync.script.steps import ScriptModel
from trainingkit.sync.script.waits import read_waits
from trainingkit.sync.state import GRADIENTS_KEY

NO_LOCAL_STEPS = "no local steps in this run, because "


class Synchronizer(Sync):
    """Synchronizes the replicas of one model through codecs. Create it with `sync.build` or `sync.build_local`.

    The loop calls `begin`, `micro_batch`, and `commit` or `abort` in every step. After `follow_script`, hooks do that.

    Args:
        base_mode: The mode that owns the communicators.
        optimizers: The model's optimizers, if they are known yet (`bind_optimizers`).
        correction_group: A Gloo group that is idle during local steps, if the policy may start `stream`.
        replica: The ranks that take the same steps as this one.
        contract: What the training loop guarantees, and what it was promised.
        deadline: See `SyncOptions`.

    Attributes:
        guard: Protects the weights from local steps on behalf of user code.
        local: The local mode while it is active, otherwise None.
        may_switch: Whether the policy may start and end local steps.
    """

    def __init__(
        self,
        base_mode: SynchronousMode | LocalMode,
        optimizers: Sequence[Optimizer] = (),
        correction_group: dist.ProcessGroup | None = None,
        replica: Replica = SINGLE_RANK,
        *,
        contract: LoopContract = RECIPE,
        deadline: Deadline | None = None,
    ) -> None:
        super().__init__(base_mode.module, ranks=base_mode.ranks)
        self.contract = contract
        self.local = base_mode if isinstance(base_mode, LocalMode) else None
        self._base_mode = base_mode
        self._synchronous = base_mode if isinstance(base_mode, SynchronousMode) else None
        self._hidden: HiddenMode | None = None
        self._script: ScriptDriver | None = None
        self._optimizers = optimizers
        self._named = {} if self._synchronous is None else trainable_by_name(self._synchronous.ddp.module)
        self._correction_group = correction_group
        self._replica = replica
        self._deadline = deadline
        self._host_weight: float | None = None
        self._round_timer: RoundTimer | None = None
        self._in_hidden_step = False
        self.guard = self._build_guard(None)
        self._named_spec: EverySpec | None = None
        levels = () if self.policy is None else self.policy.levels
        self._has_local_levels = any(level.local_steps for level in levels)
        self.may_switch = bool(optimizers) and self._has_local_levels
        if self.may_switch:
            self.gradients.policy.set_local_steps_check(self._refusal_reason)
            self.switch_mode()

    def _build_guard(self, model: ScriptModel | None) -> LoopGuard:
        module = self.module.module if isinstance(self.module, DistributedDataParallel) else self.module
        model = model or ScriptModel(module, next(iter(self._optimizers), None))
        guard = LoopGuard(model, self._optimizers, self.contract, self._replica)
        guard.follow(self.local)
        return guard

    # Modes and drivers

    @property
    def gradients(self) -> SynchronousMode:
        """The synchronous mode, which counts the policy's steps. `sync.build_local` creates none."""
        if self._synchronous is None:
            raise AttributeError("gradients")
        return self._synchronous

    @property
    def hidden(self) -> HiddenMode | None:
        """The hidden mode, or None if this run cannot hide its exchange."""
        return self._hidden

    @property
    def local_steps(self) -> bool:
        """Whether the next step is a local step."""
        return self.local is not None and not self.local.detached

    def bind_loop(
        self, optimizers: Sequence[Optimizer], correction_group: dist.ProcessGroup | None, spec: EverySpec | None
    ) -> None:
        """Attach the loop of a launched script, whose driver calls `switch_mode` and bypasses DDP's exchange.

        Args:
            optimizers: A list that the driver keeps current, because DDP wraps a model before its optimizers exist.
            spec: The local steps that the codec names, if any.
        """
        self._optimizers = optimizers
        self._correction_group = correction_group
        self._named_spec = spec
        self.guard.optimizers = optimizers
        self.show_latest(correction_group)

    def show_latest(self, group: dist.ProcessGroup | None) -> None:
        """Give a script's evaluations and saves the latest steps, if it can take local steps with this group."""
        if group is not None:
            predict_merge_s = (lambda: None) if self.policy is None else self.policy.predict_merge_s
            self.guard.latest = LatestWeights(group, predict_merge_s)

    def allow_hiding(self, group: dist.ProcessGroup, prefix: Hidden | None) -> None:
        """Add the hidden mode. See `HiddenMode` for the arguments."""
        (optimizer,) = self._optimizers
        self._hidden = HiddenMode(self.gradients, optimizer, group, prefix)

    def follow_script(self, group: dist.ProcessGroup | None, model: ScriptModel | None = None) -> None:
        """Let hooks drive the steps. See `LoopHooks.follow_script`."""
        if model is not None:
            self.guard.close()
            self.guard = self._build_guard(model)
        self._script = ScriptDriver(self.guard, self._hidden, group=group, between_steps=self._between_script_steps)
        if self.may_switch or self.local is not None:
            self.show_latest(group)
        if self._synchronous is not None and model is not None:
            self._synchronous.track_sharded(model)
        if self.local is not None:
            self._activate_local(self.local)
        if self.may_switch and self.local is None and self.gradients.policy.slow_link:
            self.guard.watch(self._named)
        if self.may_switch:
            # The tracker keeps this object alive as long as the model, even if the script drops it.
            self.gradients.step_tracker.add(self._script, self.module, prepend=True)

    @property
    def _hidden_hooks(self) -> HiddenHooks | None:
        return None if self._script is None else self._script.hidden_hooks

    @property
    def _local_hooks(self) -> LocalHooks | None:
        return None if self._script is None else self._script.local_hooks

    @property
    def _gradient_mode(self) -> Mode:
        """The hidden mode if there is one, or else the synchronous mode. A script's calls go through its hooks."""
        return self._hidden_hooks or self._hidden or self.gradients

    @property
    def _active_mode(self) -> Mode:
        """The local mode during local steps, or else `_gradient_mode`. A script's calls go through its hooks."""
        return self._local_hooks or self.local or self._gradient_mode

    @property
    def _step_mode(self) -> Mode:
        """`_active_mode`, except in a synchronous step of a run that also has the hidden mode."""
        mode = self._active_mode
        return self.gradients if mode is self._hidden and not self._in_hidden_step else mode

    @property
    def _policy_sees_steps(self) -> bool:
        """Whether local steps are reported to the policy, so that it can change or end them."""
        return self._has_local_levels and self._script is None

    # A step

    @property
    def weight(self) -> float:
        """This rank's weight in the mean of gradients or weight updates."""
        return self._weight

    @weight.setter
    def weight(self, weight: float) -> None:
        self._weight = weight
        if self._synchronous is not None:
            self._synchronous.weight = weight

    @property
    def weighs(self) -> bool:
        """Always true, because all modes weight the mean over ranks."""
        return True

    @property
    def scaler(self) -> Any:
        """The loop's GradScaler. A script's local steps find it themselves, to detect the steps that it skips."""
        hooks = self._local_hooks
        return self._scaler if hooks is None else hooks.steps.scaler

    @scaler.setter
    def scaler(self, scaler: Any) -> None:
        self._scaler = scaler
        if self._synchronous is not None:
            self._synchronous.scaler = scaler
        if self._local_hooks:
            self._local_hooks.steps.set_scaler(scaler)

    def begin(self) -> None:
        """Choose the step's mode, and start the step."""
        self.guard.reclaim()
        self.guard.adopt_deferred_writes()
        if self._script is None and self.may_switch:
            if self._has_unfrozen():
                self.switch_mode(permits_local_steps=False)  # They start again, with those parameters.
            self.switch_mode()  # A journal replay may have advanced the policy.
        if self._hidden is not None and self._active_mode is self._hidden:
            self._in_hidden_step = self._hidden.hides
            if not self._in_hidden_step:
                self._hidden.stop_hiding()
        self._step_mode.begin()

    def mark_forward(self) -> None:
        """Start timing a step whose forward passes do not call `module`."""
        if self._round_timer is not None:
            self._round_timer.mark_forward()
        elif self._synchronous is not None:
            self._synchronous.timer.mark_forward()

    def micro_batch(self, *, last: bool) -> AbstractContextManager[object]:
        """Return the context for one forward and backward pass. Only a synchronous step's `last` one sends."""
        return self._step_mode.micro_batch(last=last)

    def mark_gradients(self) -> None:
        """End the timing of a local step. See `LoopHooks.mark_gradients`."""
        if self._round_timer is not None:
            self._round_timer.mark_gradient()

    @property
    def replica(self) -> Replica:
        """The ranks that train one copy of the model together with this one."""
        return self._replica

    def average_in_host(self, scale: float = 1.0) -> None:
        """Average a local or hidden step's gradients within this host. See `LoopHooks.average_in_host`."""
        if self.has_neighbors:
            named = self._named if self.contract.agrees_every_step else trainable_by_name(self.module)
            self._host_weight = self._replica.average_gradients(list(named.values()), self.weight, scale)

    def clip(self, norm: float | None, *, scale: float = 1.0) -> float:
        """Clip the gradients like `Sync.clip`. A script's hidden steps use the same limit for their trial step."""
        if self._hidden_hooks:
            self._hidden_hooks.set_clip_limit(norm)
        return super().clip(norm, scale=scale)

    def before_unhooked_update(self) -> None:
        """Apply the learning-rate correction of `stream` now. See `LoopHooks.before_unhooked_update`."""
        if self.local is not None and self.local.correction is not None and self.local_steps:
            for optimizer in self._optimizers:
                self.local.correction.apply(optimizer)

    def commit(self) -> SyncStats:
        """Finish an applied step, then switch modes if the policy asks for it.

        Raises:
            ConfigError: If `weight` is negative or not finite.
            StepError: If a synchronous step exchanged no gradients, or a local step trained unfrozen parameters.
            PeerLost: If another rank has failed.
        """
        return self._end_step(taken=True)

    def abort(self) -> SyncStats:
        """Finish a skipped step. All ranks must skip a synchronous step together."""
        return self._end_step(taken=False)

    def _end_step(self, *, taken: bool) -> SyncStats:
        began_s = time.perf_counter()
        weight = self.weight if self._host_weight is None else self._host_weight
        self._host_weight = None
        if self.contract.reports_steps:
            self.guard.count_step()
        # A script's hooks have ended its step already.
        with nullcontext() if self._script is not None else self._merging(is_checked=True):
            stats = self._step_mode.end_step(taken=taken, weight=weight)
        if not self._policy_sees_steps:
            return stats
        if self.local is not None:
            self._report_local_step(self.local, time.perf_counter() - began_s, taken=taken)
        began_s = time.perf_counter()
        if self.may_switch:
            self.switch_mode()
        return replace(stats, waited_s=stats.waited_s + time.perf_counter() - began_s)

    def _report_local_step(self, local: LocalMode, spent_s: float, *, taken: bool) -> None:
        """Give the policy the timings of a local step."""
        policy = self.gradients.policy
        every = local.spec.every
        measurement = Measurement()
        if self._round_timer is not None:
            self._round_timer.add(float(self.weight), spent_s, self.gradients.take_transfers())
            ends_round = isinstance(every, Stream) or local.steps % every.steps == 0 or policy.is_starting
            ends_round = ends_round and policy.gathers_timings(self.gradients.steps + 1)
            known = policy.transfer_link
            measurement = self._round_timer.measurement(ends_round=ends_round, committed=taken, known=known)
        self.gradients.record_local_step(measurement, self._list_bucket_sizes)

    def _list_bucket_sizes(self) -> list[dict[str, int]]:
        """Group the parameters about as DDP would, and return their numbers of elements."""
        sizes = {name: parameter.numel() for name, parameter in self._named.items()}
        buckets = group_into_buckets(list(sizes), sizes, int(self.gradients.ddp.bucket_bytes_cap))
        return [{name: sizes[name] for name in names} for names in buckets]

    # The shared weights

    def global_weights(self) -> AbstractContextManager[None]:
        """Temporarily give the model the weights that all ranks share. A single rank may do this."""
        if self._active_mode is self.local:
            return self.guard.showing()
        return self._active_mode.global_weights()

    def shared_weights(self) -> AbstractContextManager[None]:
        """Return the context for user code that may read or write the weights. See `LoopHooks.shared_weights`."""
        return self.guard.lending() if self._active_mode is self.local else self.global_weights()

    @cpu_default_device()
    def settle(self) -> bool:
        """Merge outstanding local steps or apply a delayed update, and return whether the model changed."""
        if self.local is None and self._script is not None and self._script.has_fallen_back:
            self._allow_unequal_steps(self._script, has_finished=True)
        with self._merging():
            return self._active_mode.settle()

    def _merging(self, *, is_checked: bool = False) -> AbstractContextManager[None]:
        return nullcontext() if self.local is None else self.guard.merging(is_checked=is_checked)

    def finish_script(self) -> None:
        """Let code that reads the parameters see the latest steps, because a script has probably taken its last one."""
        if self._hidden_hooks is not None:
            self._hidden_hooks.finish()
        self.guard.finish()

    def finish_update(self) -> bool:
        """Apply the delayed update of a hidden step, if one is pending."""
        return self._hidden is not None and self._hidden.finish_update()

    def rest(self) -> None:
        """Wait for the messages in flight. See `LoopHooks.rest`."""
        self._active_mode.rest()

    def sync_period(self) -> tuple[int, int]:
        """Return the steps between exchanges, and the steps until the next point with the fewest rounds pending."""
        return super().sync_period() if self.local is None else self.local.sync_period()

    @property
    def message_lag(self) -> int:
        """That of the local steps, and otherwise 1. See `LoopHooks.message_lag`."""
        return self.local.spec.every.message_lag if self.local is not None and self.local_steps else 1

    # Switching

    def requested_local_steps(self) -> EverySpec | None:
        """Return the local steps that the codec or the policy asks for in the next step. All ranks must call this."""
        if not self._has_local_levels:
            return self._named_spec
        level = self.gradients.policy.at(self.gradients.steps)
        return parse_every(str(level)) if level.local_steps else None

    def switch_mode(self, *, permits_local_steps: bool = True, merges: bool = True) -> None:
        """Start, change or end local steps, as the next step requires. All ranks must call this.

        Args:
            permits_local_steps: Whether the loop can take local steps at the moment.
            merges: Whether ending them merges the replicas. If not, the caller must make them equal.
        """
        if self.gradients.detached:
            return
        spec = self.requested_local_steps() if permits_local_steps else None
        if self.local is not None and (spec is None or str(spec) != str(self.local.spec)):
            self._share_writes()
        if spec is None:
            if self.local is not None:
                self._end_local_steps(merges=merges)
            return
        if self.local is None and self.contract.agrees_every_step:
            self._named = self.gradients.exchanged_by_name()
        elif self.local is None:
            if not self.gradients.policy.needs_measurements:  # A replay does not call `_refusal_reason`.
                check_mergeable(self._optimizers, self.gradients.ddp)
            self._cover({*self._named, *trainable_by_name(self.gradients.ddp.module)})
        if self.local is None or str(spec) != str(self.local.spec):
            self._start_local_steps(spec)

    def _share_writes(self) -> None:
        """Align writes before their marks are lost with the fragments. The trainer's flag for them may be in flight."""
        if self.contract.reports_steps and self.contract.runs_user_code and self._correction_group is not None:
            agree_on_findings(self.guard, self._correction_group)

    def _start_local_steps(self, spec: EverySpec) -> None:
        """Take local steps from the next step on, or change their settings. All ranks must call this."""
        self._replica.wait_for_parts()
        with self.guard.merging(is_checked=self.local is None):
            local = self._build_local(spec) if self.local is None else self._change_local_steps(self.local, spec)
            self._activate_local(local)

    def _find_unfrozen(self) -> list[nn.Parameter]:
        """Return the parameters that have become trainable since local steps began."""
        if self.local is None:
            return []
        covered = set(map(id, self._named.values()))
        others = [parameter for parameter in self._module_cache.list_trainable() if id(parameter) not in covered]
        ignored = ignored_parameters(self.gradients.ddp.module) if others else set()
        return [parameter for parameter in others if parameter not in ignored]

    def _has_unfrozen(self) -> bool:
        """Return whether any part of the model has such parameters. Only user code unfreezes any."""
        is_unchanged = not self._find_unfrozen()
        if self.local is not None and self.contract.runs_user_code:
            is_unchanged = self._replica.on_all_parts(is_unchanged)
        return not is_unchanged

    def _end_local_steps(self, *, merges: bool = True) -> None:
        """Exchange gradients from the next step on. All ranks must call this.

        Raises:
            StepError: If the optimizers cannot be merged. The local steps then continue.
        """
        assert self.local is not None
        with self.guard.merging():
            if merges:
                self._merge_replicas(self.local)
            else:
                self.local.rest()
            self._replica.wait_for_parts()
            if not self._policy_sees_steps:
                self.gradients.steps += self.local.steps
            self._drop_local()
        self.gradients.rejoin()

    def _merge_replicas(self, local: LocalMode) -> None:
        with ExitStack() as undo:
            for parameter in self._find_unfrozen():  # No local step has trained it, so the final round omits it.
                parameter.requires_grad_(False)
                undo.callback(parameter.requires_grad_, True)
            self._active_mode.settle()
        local.merge_replicas()
        # Opposed gradients have inflated the moments. After other endings they are still valid.
        has_ended_before = self._script is not None and self._script.has_fallen_back
        if local.correction is not None and Trait.PULLED_APART in self.guard.agreed_traits and not has_ended_before:
            local.correction.rescale_second_moments()

    def end_hiding(self) -> None:
        """Apply a script's pending update, and remove its hidden mode. All ranks must call this."""
        assert self._hidden_hooks is not None
        self._hidden_hooks.settle()
        self._hidden_hooks.remove()
        self._script = None
        self._hidden = None
        self.gradients.rejoin()

    def _cover(self, names: Container[str]) -> None:
        """Set the parameters that the next local steps synchronize."""
        named = parameter_names(self.gradients.ddp.module)
        self._named = {name: parameter for parameter, name in named.items() if name in names}

    @cpu_default_device()
    def _between_script_steps(self) -> None:
        """Let a script start local steps. They end only if the guard rules them out, because nothing can time them."""
        script = self._script
        assert script is not None
        # Under `join`, a rank without batches runs no forward pass, and commits in its communication hook instead.
        if is_under_join(self.gradients.ddp):
            return
        if script.local_hooks is not None:
            if script.local_hooks.agree_to_end():
                self._end_script_local_steps(script)
        elif script.has_fallen_back:
            self._allow_unequal_steps(script, has_finished=False)
        else:
            self.gradients.commit_open_step()
            self.switch_mode()

    def _end_script_local_steps(self, script: ScriptDriver) -> None:
        scaler = self.scaler
        self._end_local_steps()
        self.scaler = scaler
        if not script.has_fallen_back and isinstance(self.policy, AutoPolicy):
            reason = self._report_fallback()
            self.policy.review_loop(self.exchanges, reason)
            if self.policy.level.local_steps:  # After a resume, the policy must first time a step.
                self.policy.rule_out_local_steps(reason)
        script.fall_back(scaler)

    def _allow_unequal_steps(self, script: ScriptDriver, *, has_finished: bool) -> None:
        """Take local steps again while only some ranks have batches left. The script may have relied on that."""
        if self.gradients.detached or is_under_join(self.gradients.ddp):
            return
        self.gradients.commit_open_step()
        if script.compare_ranks(has_finished=has_finished):
            self._cover({*self._named, *trainable_by_name(self.gradients.ddp.module)})
            self.guard.agreed_traits.add(Trait.UNEQUAL_STEPS)  # They end again as soon as all ranks continue.
            self._start_local_steps(parse_every(str(DENSE_STREAM_LEVELS[-1])))
            self.gradients.ddp.require_forward_param_sync = False  # A finished rank would miss the buffers' broadcast.

    def _report_fallback(self) -> str:
        """Warn a script of the guard's findings, because it rarely logs the policy's decisions. Return the reason."""
        obstacle = find_obstacle(self.guard.agreed_traits, Steps.LOCAL)
        if ddp_process_group(self.gradients.ddp).rank() == 0 and self._replica.is_first_rank:
            LOG.warning(
                "Every step waits for its gradient exchange, because %s. Ranks must skip steps together.", obstacle
            )
        return NO_LOCAL_STEPS + "the loop does not permit them"

    def _refusal_reason(self) -> str:
        """Return the reason why local steps are not possible, or "". All ranks must call this."""
        if obstacle := find_loop_obstacle(self.guard, self.gradients.ddp):
            return NO_LOCAL_STEPS + obstacle
        if obstacle := find_obstacle(self.guard.agreed_traits, Steps.LOCAL):
            if self._script is None:
                return NO_LOCAL_STEPS + obstacle
            self._script.fall_back()
            return self._report_fallback()
        obstacle = find_merge_obstacle(self.guard, self.gradients.ddp)
        return obstacle and NO_LOCAL_STEPS + obstacle

    def _build_local(self, spec: EverySpec) -> LocalMode:
        if self._hidden is not None:
            self._hidden.stop_hiding()
        ddp = self.gradients.ddp
        wire = replace(self.gradients.lend_transport(spec.message_codec), deadline=self._deadline)
        fragments = build_fragments(
            self._named, spec.every, wire, bucket_bytes=int(ddp.bucket_bytes_cap), all_agree=self._replica.on_all_parts
        )
        correction = None if self.local is None else self.local.correction
        if not corrects_lr(spec):
            correction = None
        elif correction is None:
            assert self._correction_group is not None
            correction = LrCorrection(
                self._optimizers, self._named.values(), self._correction_group, self._replica, self._deadline
            )
        local = LocalMode(
            ddp,
            self._optimizers,
            spec,
            fragments,
            wire,
            ranks=self.ranks,
            correction=correction,
            is_bypassed=self.contract.agrees_every_step,
        )
        local.adopt()
        return local

    def _change_local_steps(self, old: LocalMode, spec: EverySpec) -> LocalMode:
        """Continue with new settings and the same residuals. The next round includes the steps since the last one."""
        every = old.spec.every
        with detect_lost_peers():
            new = self._build_local(spec)
            new.restore(on_host(old.state_views(), copy=False))  # Its tensors may be on several devices.
        if old.correction is not None and new.correction is None:
            old.correction.remove()
        new.steps = min(old.steps % every.steps, spec.every.steps - 1)
        if isinstance(every, Stream) and isinstance(spec.every, Stream):
            # Continue at the same place in the model, so that frequent changes leave no weights unsent.
            next_fragment = (old.steps % every.steps + 1) * spec.every.steps // every.steps
            new.steps = (next_fragment - 1) % spec.every.steps
        return new

    def _activate_local(self, local: LocalMode) -> None:
        """Make `local` the active mode. A script's steps need hooks, and the trainer's may need timing."""
        self.local = local
        self.guard.follow(local)
        if self._script is not None:
            self._script.hook_local_steps(lambda: self.weight, self._scaler, can_end=self.may_switch)
        elif self.gradients.policy.needs_measurements:
            self._round_timer = self._round_timer or RoundTimer(self.gradients.ddp, read_waits)
            self._round_timer.restart()
            self.gradients.take_transfers()

    def _drop_local(self) -> None:
        self._unhook_local()
        if self.local is not None:
            self.local.remove_hooks()
        self.local = None
        self.guard.follow(None)

    def _unhook_local(self) -> None:
        if self._script is not None:
            self._script.unhook_local_steps()
        if self._round_timer is not None:
            self._round_timer.close()
            self._round_timer = None

    # The policy and the journal

    @property
    def compresses(self) -> bool:
        """Whether there are other ranks and a codec, although the policy may send some steps uncompressed."""
        return self._base_mode.compresses

    @property
    def policy(self) -> Policy | None:
        """The policy that chooses each step's level, or None if the codec names local steps."""
        return None if self._synchronous is None else self._synchronous.policy

    @property
    def current_level(self) -> Level:
        """The compression level of the latest step, in any mode."""
        if self.local is not None and self.local_steps:
            return Level.from_local_steps(self.local.spec)
        if self._synchronous is None or self._synchronous.detached:
            return Level(PLAIN)
        level = self._synchronous.level
        if self._hidden is not None and (self._in_hidden_step or self._hidden_hooks):
            return replace(level, hidden=True, accumulate=self._hidden.prefix.steps)
        return level

    @property
    def exchanges(self) -> int:
        """The policy's step counter. Every step counts as an exchange here, even if it sends nothing."""
        return 0 if self._synchronous is None else self._synchronous.steps

    def listen(self, on_change: Callable[[LevelChange], None], on_format: Callable[[FormatChoice], None]) -> None:
        """Set the callbacks for changes of the compression level and of bucket formats."""
        if self._synchronous is not None:
            self._synchronous.listen(on_change, on_format)

    @property
    def gradient_messages(self) -> GradientMessages | None:
        """The interface through which the journal records and replays compressed gradients, or None."""
        return None if self._synchronous is None else self._synchronous.gradient_messages

    @property
    def round_messages(self) -> RoundMessages | None:
        """The same for sync rounds. The journal records them only in a run that cannot switch modes."""
        return self._base_mode.round_messages if isinstance(self._base_mode, LocalMode) else None

    @property
    def no_messages(self) -> str:
        """The feature to name when telling the user that the journal cannot record this run."""
        return "the exchange on islands" if self.compresses else super().no_messages

    # Statistics, state and shutdown

    def describe(self) -> dict[str, Any]:
        """Return the codec and exchange in use, and the bytes per step of plain DDP in fp32 and bf16."""
        return (self._hidden or self._base_mode).describe()

    def stats(self) -> dict[str, Any]:
        """Return the details from `describe`, plus totals over all modes."""
        if self._synchronous is None:
            return self._active_mode.stats()
        stats = self._gradient_mode.stats()
        if self.local is None or self._policy_sees_steps:
            return stats
        return {**stats, "steps": stats["steps"] + self.local.steps, "rounds": self.local.rounds}

    def continues(self, state_dict: Mapping[str, Any]) -> bool:
        """Return whether `state_dict` was saved during local steps that this run can continue."""
        if not self.may_switch:
            return self._synchronous is None and is_local_steps(state_dict)
        if not is_local_steps(state_dict) or was_detached(state_dict):
            return False
        policy = self.gradients.policy
        spec = state_dict["spec"]
        if spec in {str(parse_every(str(level))) for level in policy.levels if level.local_steps}:
            return True
        was_chosen_by_policy = "pilot" in state_dict.get(GRADIENTS_KEY, {})
        return was_chosen_by_policy and policy.can_resume(Level.from_name(spec))

    def state_views(self) -> dict[str, Any]:
        """Return the state of the active mode. After a switch to local steps, it includes the gradient residuals."""
        self.guard.reclaim()  # The views include this rank's own weights.
        state = self._active_mode.state_views()
        if self.local is not None and self._synchronous is not None:
            state[GRADIENTS_KEY] = self._gradient_mode.state_views()
        return state

    def _copy_state(self) -> dict[str, Any]:
        """Return a copy of `state_views` in host memory."""
        return on_host(self.state_views(), copy=True)

    def _restore(self, state_dict: dict[str, Any]) -> None:
        """Restore a state and, if the run may switch, its mode. All ranks must call this.

        Raises:
            CheckpointError: If the state belongs to a different model.
        """
        with self.guard.merging(is_checked=True):
            self._restore_mode(state_dict)
        if self._script is not None and self.may_switch:
            self._restore_fallback(self._script)

    def _restore_fallback(self, script: ScriptDriver) -> None:
        """Keep allowing unequal steps in a script that had left local steps when it saved its state."""
        never_had_them = find_obstacle(read_traits(self.gradients.ddp, self._optimizers), Steps.LOCAL)
        if self.gradients.policy.has_ruled_out_local_steps and not never_had_them:
            self.guard.watch(self._named)
            script.fall_back()

    def _restore_mode(self, state_dict: dict[str, Any]) -> None:
        if isinstance(self._replica, HostReplica):
            state_dict = equalize_host_state(state_dict, self._replica, self.module, self._optimizers)
        elif isinstance(self._replica, SplitReplica):
            state_dict = self._replica.share_policy(state_dict)
        if not self.may_switch:
            self._active_mode.restore(state_dict)
            return
        if self.local is not None:
            self.local.rest()
        self._drop_local()
        if not is_local_steps(state_dict):
            self._gradient_mode.restore(state_dict)
        elif was_detached(state_dict):  # Training continues from the current weights.
            log_detached(state_dict)
            self._gradient_mode.restore({})
        else:
            self._gradient_mode.restore(state_dict.get(GRADIENTS_KEY, {}))
            self._cover(state_dict["agreed"]["parameters"])
            self._start_local_steps(parse_every(state_dict["spec"]))
            self._active_mode.restore({name: value for name, value in state_dict.items() if name != GRADIENTS_KEY})
        self.switch_mode()

    def salvage(self) -> dict[str, Any]:
        """Close all modes after a rank was lost, and recover their state. See `LoopHooks.salvage`."""
        self.guard.reclaim()
        self.guard.close()
        self._unhook_local()
        state = (self._hidden or self._base_mode).salvage()
        if self.local is None or self._synchronous is None:
            return state
        return {**self.local.salvage(), GRADIENTS_KEY: state}

    def detach(self) -> None:
        """Switch permanently to plain DDP. All ranks must call this."""
        if self.local is not None and self._synchronous is not None:
            self._end_local_steps()
        with self._merging():
            self._active_mode.detach()

    def close(self) -> None:
        """Remove the hooks and stop the exchange threads. No backward pass may follow."""
        self.guard.reclaim()
        self.guard.close()
        if self._synchronous is None:
            self._active_mode.close()
        else:
            self._unhook_local()
            if self.local is not None and self.local.correction is not None:
                self.local.correction.remove()
            self._gradient_mode.close()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, so that a copied or saved model has no synchronizer."""
        return type(None), ()
