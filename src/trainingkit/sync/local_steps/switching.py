"""Switch between gradient exchange and local steps as the policy decides, at the same step boundary on all ranks.

`commit` and `abort` go to the active `CompressedSync` or `LocalStepsSync`, and a switch follows if the next step's
level needs the other one. Step numbers continue across switches, so a replay is bitwise equal. See
docs/design/auto.md.

Starting local steps sends nothing, because the replicas are equal. Changing their settings sends nothing either.
Ending them takes a final round, merges the optimizer states and applies the residuals (`merge_optimizers`).
Sync rounds borrow the idle communicators and threads of `CompressedSync`, which keeps its gradient residuals meanwhile.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.ddp import ddp_process_group, is_under_join
from trainingkit.core.errors import StepError
from trainingkit.optim.check_optimizer import describe_missing_parameters
from trainingkit.sync.auto.levels import FormatChoice, Level, LevelChange, is_released
from trainingkit.sync.auto.measurement import Measurement, RoundTimer
from trainingkit.sync.auto.policy import Policy
from trainingkit.sync.contract import Sync, SyncStats, is_local_steps, log_detached, was_detached
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.every import EverySpec, parse_every
from trainingkit.sync.gradients.buckets import BucketShape
from trainingkit.sync.gradients.compressed import CompressedSync
from trainingkit.sync.gradients.residuals import on_host
from trainingkit.sync.local_steps.build import assemble_sync
from trainingkit.sync.local_steps.merge_optimizers import gather_summaries, merged_entries
from trainingkit.sync.local_steps.state import GRADIENTS_KEY
from trainingkit.sync.local_steps.synchronizer import LocalStepsSync, enable_gradient_sync
from trainingkit.sync.parameters import trainable_by_name
from trainingkit.sync.protocols import GradientMessages, HiddenExchange
from trainingkit.sync.script.steps import StepListener

NO_LOCAL_STEPS = "no local steps in this run, because "


class SwitchingSync(Sync):
    """Compresses gradients or takes local steps. Create it with `sync.build.build_sync`.

    The training loop must call `commit` or `abort` after every step.

    Attributes:
        gradients: The gradient synchronizer, which owns the policy and counts all steps.
        rounds: The synchronizer for local steps while they are active, otherwise None.
    """

    def __init__(self, gradients: CompressedSync, optimizer: Optimizer) -> None:
        super().__init__(gradients.ddp, ranks=gradients.ranks)
        self.gradients = gradients
        self.rounds: LocalStepsSync | None = None
        self._timer: RoundTimer | None = None
        self._ddp = gradients.ddp
        self._optimizer = optimizer
        self._named = trainable_by_name(self._ddp.module)
        gradients.policy.set_local_steps_check(self._refusal_reason)
        self._switch_to_policy_level()

    @property
    def local_steps(self) -> bool:
        """Whether the next step is a local step."""
        return self.rounds is not None

    @property
    def weight(self) -> float:
        """This rank's weight in the mean of gradients or weight updates."""
        return self.gradients.weight

    @weight.setter
    def weight(self, weight: float) -> None:
        self.gradients.weight = weight
        if self.rounds is not None:
            self.rounds.weight = weight

    @property
    def weighs(self) -> bool:
        """Always true, because gradient exchange and local steps both weight the mean over ranks."""
        return True

    @property
    def scaler(self) -> Any:
        """The loop's GradScaler. Local steps use it only to detect a script's skipped steps."""
        return self.gradients.scaler if self.rounds is None else self.rounds.scaler or self.gradients.scaler

    @scaler.setter
    def scaler(self, scaler: Any) -> None:
        self.gradients.scaler = scaler
        if self.rounds is not None:
            self.rounds.scaler = scaler

    def micro_batch(self, *, last: bool) -> contextlib.AbstractContextManager[object]:
        """Accumulate gradients locally, except in the last micro-batch of a step that exchanges them."""
        return contextlib.nullcontext() if self.local_steps else self.gradients.micro_batch(last=last)

    def begin(self) -> None:
        """Start a step, first switching modes if a journal replay has advanced the policy."""
        self._switch_to_policy_level()
        if not self.local_steps:
            self.gradients.begin()

    def mark_forward(self) -> None:
        """Start timing a step whose forward passes do not call `module`."""
        self.gradients.mark_forward()

    def commit(self) -> SyncStats:
        """Finish an applied step, then switch modes if the policy asks for it.

        Raises:
            StepError: If the step should have exchanged gradients but did not.
            PeerLost: If another rank has failed.
        """
        return self._end_step(taken=True)

    def abort(self) -> SyncStats:
        """Finish a skipped step. All ranks must skip together, except during local steps."""
        return self._end_step(taken=False)

    def settle(self) -> bool:
        """Merge outstanding local steps or apply a delayed update, and return whether the model changed."""
        return (self.rounds or self.gradients).settle()

    def global_weights(self) -> contextlib.AbstractContextManager[None]:
        """Temporarily use the global model's weights."""
        return (self.rounds or self.gradients).global_weights()

    @property
    def hidden(self) -> HiddenExchange | None:
        """The gradient synchronizer's interface for overlapping an exchange with the next step, or None."""
        return self.gradients.hidden

    def finish_update(self) -> bool:
        """Apply the delayed update of an overlapped gradient exchange, if one is pending."""
        return self.gradients.finish_update()

    def sync_period(self) -> tuple[int, int]:
        """Return the sync period of the active mode."""
        return (self.rounds or self.gradients).sync_period()

    def rest(self) -> None:
        """Wait for sync rounds in flight. They are still applied at their scheduled step."""
        (self.rounds or self.gradients).rest()

    def detach(self) -> None:
        """Switch permanently to plain DDP. All ranks must call this."""
        if self.rounds is not None:
            self._end_local_steps(self.rounds)
        self.gradients.detach()

    def describe(self) -> dict[str, Any]:
        """Return details of the policy and the exchange, which both modes share."""
        return self.gradients.describe()

    def stats(self) -> dict[str, Any]:
        """Return the details from `describe`, plus totals over both modes."""
        return self.gradients.stats()

    def close(self) -> None:
        """Stop the exchange threads. No backward pass may follow."""
        self._stop_timing()
        self.gradients.close()

    def salvage(self) -> dict[str, Any]:
        """Recover the state and the gradient residuals after a rank was lost. See `Sync.salvage`."""
        self._stop_timing()
        gradients = self.gradients.salvage()
        return gradients if self.rounds is None else {**self.rounds.salvage(), GRADIENTS_KEY: gradients}

    @property
    def compresses(self) -> bool:
        """Always true: both modes use a codec."""
        return True

    @property
    def policy(self) -> Policy:
        """The gradient synchronizer's policy, which controls both modes."""
        return self.gradients.policy

    @property
    def exchanges(self) -> int:
        """The policy's step counter. A local step counts as an exchange here, even if it sends nothing."""
        return self.gradients.exchanges

    def listen(self, on_change: Callable[[LevelChange], None], on_format: Callable[[FormatChoice], None]) -> None:
        """Set the callbacks for changes of the compression level and of bucket formats."""
        self.gradients.listen(on_change, on_format)

    @property
    def gradient_messages(self) -> GradientMessages | None:
        """The interface through which the journal records and replays compressed gradients."""
        return self.gradients.gradient_messages

    @property
    def no_messages(self) -> str:
        """The feature to name when telling the user that the journal cannot record this run."""
        return self.gradients.no_messages

    def continues(self, state_dict: Mapping[str, Any]) -> bool:
        """Return whether `state_dict` was saved during local steps that this policy allows, before any `detach`."""
        texts = {str(_local_steps_spec(level)) for level in self.gradients.policy.levels if level.local_steps}
        return is_local_steps(state_dict) and state_dict["spec"] in texts and not was_detached(state_dict)

    def _copy_state(self) -> dict[str, Any]:
        """Return a copy of `state_views` in host memory."""
        return on_host(self.state_views(), copy=True)

    def state_views(self) -> dict[str, Any]:
        """Return the state of the active mode. During local steps it also includes the gradient residuals."""
        if self.rounds is None:
            return self.gradients.state_views()
        return {**self.rounds.state_views(), GRADIENTS_KEY: self.gradients.state_views()}

    def _restore(self, state_dict: dict[str, Any]) -> None:
        """Restore a state and its mode. All ranks must call this.

        A detached state of local steps is ignored, and training continues from the current weights.

        Raises:
            CheckpointError: If the state belongs to a different model.
        """
        self._stop_timing()
        self.rounds = None
        enable_gradient_sync(self._ddp)
        local_steps = is_local_steps(state_dict)
        if local_steps and was_detached(state_dict):
            log_detached(state_dict)
            local_steps, state_dict = False, {}
        self.gradients.load_state_dict(state_dict.get(GRADIENTS_KEY, {}) if local_steps else state_dict)
        if local_steps:
            self.rounds = self._start_local_steps(parse_every(state_dict["spec"]))
            self._on_local_steps_started(self.rounds)
            self.rounds.load_state_dict({name: value for name, value in state_dict.items() if name != GRADIENTS_KEY})
        self._switch_to_policy_level()

    def _end_step(self, *, taken: bool) -> SyncStats:
        if self.rounds is None:
            stats = self.gradients.commit() if taken else self.gradients.abort()
        else:
            stats = self._end_local_step(self.rounds, taken=taken)
        begin = time.perf_counter()
        self._switch_to_policy_level()
        return replace(stats, waited_s=stats.waited_s + time.perf_counter() - begin)

    def _end_local_step(self, rounds: LocalStepsSync, *, taken: bool) -> SyncStats:
        begin = time.perf_counter()
        stats = rounds.commit() if taken else rounds.abort()
        spent_s = time.perf_counter() - begin
        measurement = Measurement()
        if self._timer is not None:
            self._timer.add(float(self.weight), spent_s, self.gradients.take_transfers())
            ends_round = rounds.steps % rounds.spec.every.steps == 0 or self.policy.is_starting
            measurement = self._timer.measurement(ends_round=ends_round, committed=taken)
        buckets = [bucket for fragment in rounds.fragments for bucket in fragment.buckets]
        sizes = [{name: each.numel() for name, each in bucket.named.items()} for bucket in buckets]
        # Gradient buckets come with the last layers first.
        self.gradients.record_local_step(measurement, [BucketShape(tuple(each), each) for each in reversed(sizes)])
        return stats

    def _switch_to_policy_level(self) -> None:
        if self.gradients.detached:
            return
        level = self.gradients.policy.at(self.gradients.steps)
        if level.local_steps:
            spec, old = _local_steps_spec(level), self.rounds
            if old is not None and str(spec) == str(old.spec):
                return
            if old is None and not self.policy.needs_measurements:  # a replay does not call `_refusal_reason`
                self._check_mergeable()
            self.rounds = self._start_local_steps(spec) if old is None else self._change_local_steps(old, spec)
            self._on_local_steps_started(self.rounds)
        elif self.rounds is not None:
            self._end_local_steps(self.rounds)

    def _check_mergeable(self) -> None:
        """Raise StepError on all ranks if their optimizer states are incompatible and so cannot be averaged."""
        with detect_lost_peers():
            merged_entries(gather_summaries(self._optimizer, ddp_process_group(self._ddp)))

    def _refusal_reason(self) -> str:
        """Return the reason why local steps are not possible, or "". All ranks must call this."""
        try:
            self._check_mergeable()
        except StepError as error:
            why = f"{error.problem.removesuffix('.')} ({error.field}: {error.found})"
            return f"{NO_LOCAL_STEPS}the optimizer states could not be merged afterwards. {why}"
        return ""

    def _start_local_steps(self, spec: EverySpec) -> LocalStepsSync:
        """Start local steps from the next step, for the parameters that were trainable at construction."""
        if self.hidden is not None:
            self.hidden.stop_hiding()
        wire, bucket_bytes = self.gradients.lend_transport(str(spec.codec)), int(self._ddp.bucket_bytes_cap)
        rounds = assemble_sync(
            self._ddp, self._named, self._optimizer, spec, wire, ranks=self.ranks, bucket_bytes=bucket_bytes
        )
        rounds.weight = self.gradients.weight
        rounds.adopt()
        return rounds

    def _change_local_steps(self, old: LocalStepsSync, spec: EverySpec) -> LocalStepsSync:
        """Continue with new settings and the same residuals. The next sync round includes the steps since the last one.

        Levels from version 0.1 first run a final sync round instead, so that old runs replay exactly.
        """
        every = old.spec.every
        settles = is_released(Level(str(old.spec.codec), every=every.steps, tau=every.tau))
        if settles:
            with detect_lost_peers():
                old.settle()
        new = self._start_local_steps(spec)
        with detect_lost_peers():
            new.load_state_dict(old.state_views())
        if settles:
            new.adopt()
        new.steps = 0 if settles else min(old.steps % every.steps, spec.every.steps - 1)
        return new

    def _on_local_steps_started(self, rounds: LocalStepsSync) -> None:
        """Start timing local steps, if the policy needs measurements."""
        if self.gradients.policy.needs_measurements:
            self._timer = self._timer or RoundTimer(self._ddp)
            self._timer.restart()
            self.gradients.take_transfers()

    def _end_local_steps(self, rounds: LocalStepsSync) -> None:
        """Exchange gradients from the next step. If the optimizers cannot be merged, raise and keep the local steps."""
        rounds.join(ddp_process_group(self._ddp), next(self._ddp.parameters()).device)
        enable_gradient_sync(self._ddp)
        self.gradients.rejoin()
        self._stop_timing()
        self.rounds = None

    def _stop_timing(self) -> None:
        if self._timer is not None:
            self._timer.close()
            self._timer = None


def _local_steps_spec(level: Level) -> EverySpec:
    return parse_every(str(level))


class ScriptSwitchingSync(SwitchingSync, StepListener):
    """The synchronizer of `compress(model, optimizer=optimizer)`, for a loop that calls neither `commit` nor `abort`.

    The switch happens at the first training forward pass after `optimizer.step()`. From then on the run behaves like
    one with a fixed `every(H)` codec (`script_loop`), and the level no longer changes: ranks may take unequal numbers
    of local steps, so they cannot exchange measurements at every step.

    Args:
        group: A dedicated Gloo group of the same ranks, on which local steps exchange their step counts.
    """

    def __init__(self, gradients: CompressedSync, optimizer: Optimizer, group: dist.ProcessGroup) -> None:
        self._status_group = group
        self._stepped = False
        super().__init__(gradients, optimizer)
        # The tracker keeps this object alive as long as the model, even if the script drops the result of `compress`.
        gradients.step_tracker.add(self, self._ddp, prepend=True)

    def begin(self) -> None:
        """Commit the previous gradient exchange, if it is still uncommitted."""
        (self.rounds or self.gradients).begin()

    def commit(self) -> SyncStats:
        """Finish an applied step. A script does not need to call this."""
        return (self.rounds or self.gradients).commit()

    def abort(self) -> SyncStats:
        """Finish a skipped step."""
        return (self.rounds or self.gradients).abort()

    def detach(self) -> None:
        """Switch permanently to plain DDP. All ranks must call this."""
        rounds = self.rounds
        super().detach()
        if rounds is not None:
            rounds.leave_script()
            self.gradients.steps += rounds.steps

    def stats(self) -> dict[str, Any]:
        """Return the details from `describe`, plus totals over both modes."""
        stats = super().stats()
        if self.rounds is None:
            return stats
        return {**stats, "steps": stats["steps"] + self.rounds.steps, "rounds": self.rounds.rounds}

    def _restore(self, state_dict: dict[str, Any]) -> None:
        """Restore a state and its mode. All ranks must call this.

        Raises:
            CheckpointError: If the state belongs to a different model.
        """
        if self.rounds is not None:
            self.rounds.rest()
            self.rounds.leave_script()
        super()._restore(state_dict)

    def close(self) -> None:
        """Remove the hooks and stop the exchange threads."""
        if self.rounds is not None:
            self.rounds.leave_script()
        super().close()

    def after_step(self, optimizer: Optimizer) -> None:
        """Record that the model's optimizer has taken a step."""
        self._stepped |= optimizer is self._optimizer

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Start local steps if a step has ended and the policy asks for them."""
        if module.training:
            compiling = torch.compiler.is_compiling()
            between_steps: Any = torch.compiler.disable(self._between_steps) if compiling else self._between_steps
            between_steps()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, so that a copied or saved model has no synchronizer."""
        return type(None), ()

    def _on_local_steps_started(self, rounds: LocalStepsSync) -> None:
        """Make `rounds` detect the script's steps. Timing is not needed, because the level no longer changes."""
        rounds.follow_script(self._status_group)
        if self.scaler is not None:
            rounds.scaler = self.scaler

    def _refusal_reason(self) -> str:
        if is_under_join(self._ddp):
            return NO_LOCAL_STEPS + "the loop uses DDP's join"
        if describe_missing_parameters(self._ddp.module, self._optimizer):
            return NO_LOCAL_STEPS + "the optimizer that was passed to compress lacks some trainable parameters"
        return super()._refusal_reason()

    def _between_steps(self) -> None:
        stepped, self._stepped = self._stepped, False
        # Under `join`, a rank without batches runs no forward pass, and commits in its communication hook instead.
        if stepped and self.rounds is None and not is_under_join(self._ddp):
            with cpu_default_device():
                self.gradients.commit_open_step()
                self._switch_to_policy_level()
