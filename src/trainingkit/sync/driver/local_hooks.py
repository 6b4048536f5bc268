"""Run local steps inside a user's training loop, without calls from that loop.

`sync.script` detects taken and skipped steps, the guard protects the weights, and `SavedWeights` puts the latest
weights into checkpoints. The ranks may take unequal numbers of steps, so their statuses travel with the sync rounds.
In `settle`, a rank that has run out of batches learns from them that it must keep joining the others' rounds.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.ddp import ignored_names
from trainingkit.core.errors import CheckpointError
from trainingkit.core.logging import LOG
from trainingkit.sync.alignment import align_tensors, persistent_buffers
from trainingkit.sync.contract import SyncStats
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.driver.checkpoints import SavedWeights
from trainingkit.sync.every import Stream
from trainingkit.sync.hooks import ModuleHook
from trainingkit.sync.local_steps.fragment import Fragment
from trainingkit.sync.loop.agreement import (
    STATUS_BYTES,
    PendingStatuses,
    RankStatus,
    find_disagreements,
    no_statuses,
    send_status,
    sum_rates,
)
from trainingkit.sync.loop.guard import LoopGuard
from trainingkit.sync.loop.passes import PassInterceptor
from trainingkit.sync.loop.traits import Steps, Trait, find_obstacle
from trainingkit.sync.modes import Mode
from trainingkit.sync.modes.local import LocalMode
from trainingkit.sync.script.steps import StepCounter
from trainingkit.sync.script.waits import counts_as_wait

HARMFUL_TRAITS = frozenset((Trait.OPAQUE_STATE, Trait.PULLED_APART))
"""With these traits, local steps train a worse model. A codec that names them tolerates the others."""
HARM_NOTICE = 'Local steps may train a much worse model, because %s. To avoid them, use the codec "auto+synchronous".'
MERGE_NOTICE = 'Every step now waits for a merge, because %s. The codec "auto+synchronous" is faster for such a loop.'
FIRST_STEP_NOTICE = (
    "Ranks now take local steps and synchronize every %d steps. Evaluations and model.state_dict() are equal on all "
    "ranks, but model.parameters() holds each rank's own weights."
)


class LocalHooks(Mode):
    """Drives a `LocalMode` from the steps that it detects in a script, and serves the script's own calls.

    Args:
        group: A dedicated Gloo group with one rank per replica, or None for a single replica.
        weight: Returns this rank's weight in the current step.
        can_end: Whether the caller can return to exchanging gradients, and then tells the user why.
    """

    def __init__(
        self, guard: LoopGuard, group: dist.ProcessGroup | None, weight: Callable[[], float], *, can_end: bool
    ) -> None:
        model = guard.model
        assert model.optimizer is not None
        assert guard.local is not None
        self._guard = guard
        self._model = model
        self._mode = guard.local
        self._rounds = guard.local.schedule
        self._weight = weight
        self._can_end = can_end
        self._has_warned = False
        self._is_ending = False
        self._statuses = None if group is None else RoundStatuses(guard, self._mode, group)
        self._rounds.observer = self._statuses
        self._state_dict = SavedWeights.from_guard(guard)
        self._passes = PassInterceptor(guard, on_borrowing_pass=self._state_dict.redirect_copies)
        guard.record_weights()
        self._handles = [
            model.optimizer.register_step_pre_hook(self._before_step),
            model.optimizer.register_step_post_hook(self._after_step),
        ]
        if self._mode.correction is not None:
            self._mode.correction.install()  # Its hook must follow `_before_step`.
        self.steps = StepCounter(model, self._on_step_end)

    def end_step(self, *, taken: bool, weight: float = 0.0) -> SyncStats:
        """Return the cost of the latest step. The hooks end taken steps, but a script may report a skipped one."""
        if not taken:
            self.steps.skip()
        return self._mode.last_stats

    @cpu_default_device()
    def settle(self) -> bool:
        """Merge the ranks' models like `LocalMode.settle`, after waiting for those that have more batches.

        The ranks also get rank 0's buffers, unless DDP's buffer broadcast is off.
        """
        if self._mode.detached:
            return False
        self._pause()
        self._join_remaining_rounds()
        merged = self._mode.settle()
        module = self._mode.module
        if not isinstance(module, DistributedDataParallel) or module.broadcast_buffers:
            self._align_buffers()
        self._after_merge()
        return merged

    def agree_to_end(self) -> bool:
        """Between two steps, return whether the loop rules out local steps, and all ranks can end them right here."""
        if self._statuses is None or not self._must_end:
            return False
        return not self.steps.unreported and self._statuses.agree_to_switch()

    def rest(self) -> None:
        """Wait for the sync rounds in flight."""
        self._mode.rest()

    @contextlib.contextmanager
    def global_weights(self) -> Iterator[None]:
        """Temporarily replace this rank's weights with the latest ones, which are equal on all ranks."""
        if not self._mode.detached:
            self._pause()
        with self._guard.showing():
            yield

    def stats(self) -> dict[str, Any]:
        """Return the mode's settings and totals, including the bytes of status messages and replaced weights."""
        stats = self._mode.stats()
        if self._statuses is not None:
            stats["sent_bytes"] += self._statuses.sent_bytes
        return stats

    def state_views(self) -> dict[str, Any]:
        """Return the mode's state, and the number of skipped steps that it has not counted yet."""
        state = self._mode.state_views()
        if self.steps.unreported:
            state["unreported"] = self.steps.unreported
        if self._merges_every_step:
            state["pulled_apart"] = True
        return state

    @cpu_default_device()
    def restore(self, state_dict: dict[str, Any]) -> None:
        """Restore the mode's state, including this rank's weights."""
        self._mode.restore(state_dict)
        self._guard.follow(self._mode)
        self.steps.restart(unreported=state_dict.get("unreported", 0))
        if state_dict.get("pulled_apart"):
            self._guard.agreed_traits.add(Trait.PULLED_APART)
        self._after_merge()

    @cpu_default_device()
    def detach(self) -> None:
        """Merge the models and optimizer states, and switch permanently to plain DDP."""
        self._mode.check_detachable()
        self.settle()
        self._mode.detach()
        self._after_merge()

    def remove(self) -> None:
        """Remove the step hooks, and let `model.state_dict()` return the rank's own weights again."""
        self._state_dict.close()
        self._remove_step_hooks()

    def close(self) -> None:
        """Remove the step hooks, and stop the exchange threads."""
        self._remove_step_hooks()
        self._mode.close()

    def _remove_step_hooks(self) -> None:
        self._state_dict.restore_copies()
        self.steps.close()
        self._passes.close()
        for handle in self._handles:
            handle.remove()

    @cpu_default_device()
    def _pause(self) -> None:
        """Process skipped steps and overwritten weights before the script evaluates the model or exits."""
        self.steps.flush()
        self._guard.check_writes()

    @cpu_default_device()
    def _join_remaining_rounds(self) -> None:
        """Join the sync rounds of ranks that are still training, with weight zero, until all have called `settle`.

        Raises:
            PeerLost: If another rank has failed.
        """
        if self._statuses is None:
            return
        while True:
            # A rank that is still training aligns those weights before it sends another status.
            while self._statuses.has_write_in_flight():
                self._count_step(taken=False)
            statuses = self._statuses.announce_finish()
            if all(status.has_finished for status in statuses):
                break
            started = self._rounds.started
            while self._rounds.started == started:
                self._count_step(taken=False)
        while self._mode.steps < max(status.steps for status in statuses):
            self._count_step(taken=False)
        self._rounds.rest()  # the shards of a replica wait together, even if only some have replaced weights
        if any(status.has_written for status in statuses):
            sent_bytes = self._rounds.align(self._statuses.group)
            self._statuses.sent_bytes += sent_bytes

    def _align_buffers(self) -> None:
        """Give all replicas the buffers of the first one, as DDP does before a forward pass. All must call this."""
        ignored = ignored_names(self._model.module)
        buffers = {name: each for name, each in persistent_buffers(self._model.module).items() if name not in ignored}
        if buffers and self._statuses is not None:
            with detect_lost_peers():
                align_tensors(buffers, self._statuses.group)

    def _after_merge(self) -> None:
        self._model.after_write()
        self._state_dict.restore_copies()

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if self._mode.detached:
            return
        if self._mode.correction is not None:
            self._mode.correction.measure_weights(optimizer)  # It shares the next line's wait for the GPU.
        self._guard.check_writes()

    def _after_step(self, *_: object) -> None:
        if not self._mode.detached:
            self._passes.before_update()  # A closure makes its passes inside the step.
            self._guard.record_update()

    @counts_as_wait
    @cpu_default_device()
    def _on_step_end(self, taken: bool) -> None:
        if self._mode.detached:
            return
        if not self._mode.steps and self._is_first_rank:
            LOG.warning(FIRST_STEP_NOTICE, self._mode.spec.every.steps)
        self._guard.count_step()
        # Weights that were loaded just before a skipped step would otherwise pass for training.
        with self._guard.merging(is_checked=taken):
            self._count_step(taken=taken, weight=self._model.replica_weight(self._weight()))
        self._after_merge()
        if self._must_end and isinstance(self._mode.module, DistributedDataParallel):
            self._prepare_end(self._mode.module)

    def _prepare_end(self, ddp: DistributedDataParallel) -> None:
        """Keep DDP's flag set between passes. Local steps may end inside `no_sync`, which afterwards restores it."""
        _set_sync_flag(ddp)
        if not self._is_ending:  # An evaluation through the wrapper clears the flag too.
            self._is_ending = True
            self._handles.append(ddp.register_forward_hook(ModuleHook(_set_sync_flag)))

    def _count_step(self, *, taken: bool, weight: float = 0.0) -> None:
        if self._merges_every_step:
            self._mode.stop_streaming()
        self._mode.end_step(taken=taken, weight=weight)
        if self._merges_every_step:
            self._mode.settle()
        obstacle = find_obstacle(self._guard.agreed_traits & HARMFUL_TRAITS, Steps.LOCAL)
        if obstacle and self._is_first_rank and not (self._has_warned or self._can_end):
            self._has_warned = True
            LOG.warning(MERGE_NOTICE if self._merges_every_step else HARM_NOTICE, obstacle)

    @property
    def _must_end(self) -> bool:
        return self._can_end and bool(find_obstacle(self._guard.agreed_traits, Steps.LOCAL))

    @property
    def _merges_every_step(self) -> bool:
        """Whether streaming has ended. `every(H)` is a published algorithm, which keeps its results."""
        return isinstance(self._mode.spec.every, Stream) and Trait.PULLED_APART in self._guard.agreed_traits

    @property
    def _is_first_rank(self) -> bool:
        return self._statuses is not None and self._statuses.group.rank() == 0 and self._guard.replica.is_first_rank


def _set_sync_flag(ddp: DistributedDataParallel, *_: object) -> None:
    ddp.require_backward_grad_sync = True


class RoundStatuses:
    """Exchanges one status per sync round, in the same order on all ranks, and acts on it when the round is applied.

    A rank may send a status early, to ask whether the others have finished or can switch modes. If they have not, that
    status becomes the one of its next round.

    Attributes:
        sent_bytes: Bytes that this rank has sent on `group`.
    """

    def __init__(self, guard: LoopGuard, mode: LocalMode, group: dist.ProcessGroup) -> None:
        self.group = group
        self.sent_bytes = 0
        self._guard = guard
        self._mode = mode
        self._early: PendingStatuses | None = None
        self._in_flight: dict[Fragment, PendingStatuses] = {}

    def before_launch(self, fragment: Fragment) -> None:
        """Send the status of a round, unless that has been done."""
        self._in_flight[fragment] = self._early or self._send([fragment])
        self._early = None

    def after_apply(self, fragment: Fragment) -> None:
        """Read the statuses of a round, and give all ranks the weights of its fragment that any has replaced."""
        statuses = self._receive(self._in_flight.pop(fragment, no_statuses))
        self._guard.agreed_traits.update(*(status.traits for status in statuses))
        if any(status.has_written for status in statuses):
            self.sent_bytes += self._mode.schedule.align_fragment(fragment, self.group)

    def has_write_in_flight(self) -> bool:
        """Return whether the ranks will align replaced weights when they apply a round that is in flight."""
        pending = [wait for fragment, wait in self._in_flight.items() if fragment.in_flight]
        return any(status.has_written for wait in pending for status in wait())

    def announce_finish(self) -> list[RankStatus]:
        """Say that this rank has no more batches, and wait for the statuses of the others."""
        pending = self._early or self._send(self._mode.fragments, has_finished=True)
        statuses = self._receive(pending)
        self._early = None if all(status.has_finished for status in statuses) else pending
        return statuses

    def agree_to_switch(self) -> bool:
        """Return whether all ranks call this after the same step, with the same learning rates."""
        if self._early is not None:
            return False
        pending = self._send(self._mode.fragments, can_switch=True)
        statuses = self._receive(pending)
        if all(status.can_switch for status in statuses) and not find_disagreements(statuses):
            return True
        self._early = pending
        return False

    def _send(
        self, fragments: Sequence[Fragment], *, has_finished: bool = False, can_switch: bool = False
    ) -> PendingStatuses:
        traits, has_written = self._unite_findings(fragments)
        status = RankStatus(
            traits=traits,
            has_written=has_written,
            has_finished=has_finished,
            can_switch=can_switch,
            steps=self._mode.steps,
            rounds=self._mode.rounds,
            lr=sum_rates(self._guard.optimizers) if can_switch else 0.0,
        )
        self.sent_bytes += STATUS_BYTES
        return send_status(status, self.group)

    def _unite_findings(self, fragments: Sequence[Fragment]) -> tuple[frozenset[Trait], bool]:
        """Return the replica's traits, and whether it has replaced weights. All its shards must act alike on them."""
        traits = frozenset(self._guard.traits)
        has_written = any(fragment.replaced for fragment in fragments)
        replica = self._guard.replica
        if not replica.is_split:
            return traits, has_written
        has_written, *is_found = replica.max([has_written, *(trait in traits for trait in Trait)])
        return frozenset(itertools.compress(Trait, is_found)), bool(has_written)

    def _receive(self, pending: PendingStatuses) -> list[RankStatus]:
        statuses = pending()
        rounds = {status.rounds for status in statuses}
        if len(rounds) > 1:
            raise CheckpointError(
                "The ranks resumed from different states, so their shared weights differ.",
                field="sync.rounds",
                found=f"between {min(rounds)} and {max(rounds)} sync rounds",
                expected="the same number on all ranks",
                next_step="Call sync.load_state_dict() on every rank, with states from the same checkpoint.",
            )
        return statuses
