"""Schedule the sync rounds that average the ranks' local updates.

A round is applied a fixed number of steps after it starts, not when it arrives, so results do not depend on network
timing. NaN and Inf are never sent: the affected rank restarts from the shared weights. If a round's sum overflows, all
ranks drop it and include its updates in the next round.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.transfer import send_tensors, tensor_digest
from trainingkit.core.errors import PeerLost, StepError
from trainingkit.core.exchange_plan import HIERARCHICAL
from trainingkit.core.logging import LOG
from trainingkit.core.units import format_names
from trainingkit.exchange.messages import MeanScale
from trainingkit.models.parameters import ModuleCache
from trainingkit.optim.weight_average import AVERAGE
from trainingkit.sync.contract import SyncStats
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.every import EverySpec
from trainingkit.sync.gradients.bucket_parts import BucketPart
from trainingkit.sync.local_steps.bucket import ModelBucket, all_finite
from trainingkit.sync.local_steps.fragment import Fragment
from trainingkit.sync.local_steps.lr_correction import MAX_CORRECTED_REPLICAS, scales_mean
from trainingkit.sync.local_steps.pull import PullMeter
from trainingkit.sync.parameters import ignored_parameters
from trainingkit.sync.protocols import FragmentMessages, RoundTap
from trainingkit.sync.transport import RoundTransport

FINAL_ROUND_ATTEMPTS = 2
"""Number of attempts at the final round in `settle`."""

UNEVEN_BATCHES_NOTE = (
    "If that rank only had fewer batches, call sync.settle() on all ranks after the "
    "loop, so that they wait for each other."
)


class RoundObserver(Protocol):
    """Sends a status with each sync round, for a loop whose ranks may take unequal numbers of steps."""

    def before_launch(self, fragment: Fragment) -> None:
        """Handle the start of a fragment's round."""

    def after_apply(self, fragment: Fragment) -> None:
        """Handle the end of that round."""


class Rounds:
    """Starts and applies the sync rounds of all fragments, on the training thread.

    Args:
        module: The model, which is checked for parameters that no fragment covers. With None, the caller checks.
        costs: Collects waiting times and messages for the user.

    Attributes:
        pull: Measures whether the ranks pull apart.
        started: Number of rounds started, summed over fragments.
        tap: Optional callback that records each round before it is applied (`sync.protocols.RoundMessages`).
        observer: Is told when rounds start and end.
    """

    def __init__(
        self, fragments: Sequence[Fragment], module: nn.Module | None, optimizers: Sequence[Optimizer], costs: StepCosts
    ) -> None:
        self.fragments = tuple(fragments)
        self.pull = PullMeter(self.buckets, optimizers, self.fragments[0].period)
        self.started = 0
        self.tap: RoundTap | None = None
        self.observer: RoundObserver | None = None
        self._module = None if module is None else ModuleCache(module)
        self._covered = {id(parameter) for fragment in self.fragments for parameter in fragment.parameters()}
        self._optimizers = optimizers
        self._costs = costs
        self._is_streaming = True

    @property
    def buckets(self) -> list[ModelBucket]:
        """The weight buckets of the whole model, in the order of their layer groups (fragments)."""
        return [bucket for fragment in self.fragments for bucket in fragment.buckets]

    def count_step(self, weight: float) -> None:
        """Count a finished step with this rank's weight in it. This sends nothing, so a lost peer cannot prevent it."""
        for fragment in self.fragments:
            fragment.count(weight)

    def step_done(self, steps: int, scale_mean: MeanScale | None = None) -> None:
        """Apply and start the sync rounds that are due after `steps` counted steps. See `Round` for `scale_mean`."""
        if not self._is_streaming:
            return
        for fragment in self.fragments:
            if fragment.is_due:
                self._wait_and_apply(fragment)
            if fragment.starts_after(steps):
                self._launch_round(fragment, scale_mean=scale_mean)
            if fragment.is_due:
                self._wait_and_apply(fragment)

    def stop_streaming(self) -> None:
        """Start no more scheduled rounds, because the caller merges after every step. No step may be unmerged.

        The merges then use more bits and carry their rounding errors over, instead of dropping the residuals.
        """
        self._is_streaming = False

    def reset_non_finite(self) -> None:
        """Reset every fragment that contains NaN or Inf to the shared weights."""
        for fragment in self.fragments:
            if not fragment.is_finite():
                fragment.reset_to_global()
                self._report_reset(fragment, fragment.since + 1)

    def adopt_replaced(self, names: Collection[str]) -> None:
        """Copy parameters that the script overwrote into the shared weights. The next sync round sends them."""
        self.rest()
        for fragment in self.fragments:
            fragment.adopt_replaced(names)

    def align(self, group: dist.ProcessGroup) -> int:
        """Send weights that the script overwrote on any rank to all ranks. All ranks must call this.

        A round in flight is applied first. Otherwise only the sender would apply its mean to these weights.

        Returns:
            The bytes that this rank has sent.
        """
        sent_bytes = 0
        for fragment in self.fragments:
            self._wait_and_apply(fragment)
            sent_bytes += self.align_fragment(fragment, group)
        return sent_bytes

    def align_fragment(self, fragment: Fragment, group: dist.ProcessGroup) -> int:
        """Do the same as `align` for one fragment, which must have no round in flight."""
        with self._costs.time_network_wait(), detect_lost_peers():
            return align_replaced(fragment, group)

    def rest(self) -> None:
        """Wait for sync rounds in flight. They are still applied at their scheduled step."""
        for fragment in self.fragments:
            self._wait_for_round(fragment)

    def finish(self) -> bool:
        """Finish pending sync rounds, merge the remaining local steps, and reset the local model to the global one.

        A dropped final round is retried once. If that fails too, its steps are lost and a warning is logged.

        Returns:
            Whether there was anything to merge.
        """
        merged = any(fragment.in_flight or fragment.since > 0 for fragment in self.fragments)
        for fragment in self.fragments:
            self._wait_and_apply(fragment)
            if merged:
                fragment.count_kept_progress()
            self._run_final_round(fragment)
        self.reset_counters()
        self.copy_global_to_local()
        return merged

    def finish_without_merge(self) -> None:
        """Apply the sync rounds in flight, and give up what this rank has not sent."""
        for fragment in self.fragments:
            self._wait_and_apply(fragment)
        for bucket in self.buckets:
            bucket.forget_residuals()
        self.reset_counters()
        self.copy_global_to_local()

    def salvage(self) -> list[dict[str, Any]]:
        """Apply the sync rounds whose results have arrived. Cancel the others, and return their descriptions."""
        abandoned = []
        oldest_first = sorted(enumerate(self.fragments), key=lambda numbered: -numbered[1].since)
        for number, fragment in oldest_first:
            try:
                self._wait_and_apply(fragment)
            except PeerLost, RuntimeError:
                abandoned.append({"fragment": number, "weight": fragment.weight, "launched": fragment.abandon()})
                self.started -= 1
        return abandoned

    def drop(self) -> None:
        """Discard the sync rounds in flight and the step counters."""
        self.rest()
        self._reset_fragments()
        self._is_streaming = True  # The next state may have a sparse codec's backlog.

    def reset_counters(self) -> None:
        """Reset the counters of all fragments. No sync round may be in flight."""
        assert not any(fragment.in_flight for fragment in self.fragments)
        self._reset_fragments()

    def copy_local_to_global(self) -> None:
        """Copy the local weights into the shared weights."""
        for bucket in self.buckets:
            bucket.read(bucket.global_weights)

    def copy_global_to_local(self) -> None:
        """Set the local model to the global one."""
        for bucket in self.buckets:
            bucket.write_global()

    def _reset_fragments(self) -> None:
        for fragment in self.fragments:
            fragment.restore(tokens=0.0, since=0, flying=False, weight=0.0)

    def _run_final_round(self, fragment: Fragment) -> None:
        for _ in range(FINAL_ROUND_ATTEMPTS):
            if not fragment.since:
                return
            self._launch_round(fragment, is_final=True)
            self._wait_and_apply(fragment)
        if fragment.since:
            self._costs.report(
                f"The last sync round was dropped {FINAL_ROUND_ATTEMPTS} times, so the last {fragment.since} "
                "steps of all ranks are not in the model, which is that of the last valid round. "
                "The learning rate may be too high."
            )

    def _launch_round(self, fragment: Fragment, *, is_final: bool = False, scale_mean: MeanScale | None = None) -> None:
        if self._module is not None:
            for optimizer in self._optimizers:
                check_all_synchronized(optimizer, self._module, self._covered)
        since = fragment.since
        if self.observer is not None:
            self.observer.before_launch(fragment)
        self.started += 1
        is_single_step = not self._is_streaming
        if not fragment.launch(self.pull, is_final=is_final, is_single_step=is_single_step, scale_mean=scale_mean):
            self._report_reset(fragment, since)

    def _wait_and_apply(self, fragment: Fragment) -> None:
        """Wait for the sync round in flight, if there is one, and apply it."""
        self._wait_for_round(fragment)
        if not fragment.in_flight:
            return
        if self.tap is not None:
            number = self.fragments.index(fragment)
            rows = tuple(bucket.messages for bucket in fragment.buckets)
            self.tap(FragmentMessages(number, rows, fragment.since if fragment.loaded else None))
        fragment.apply(self.pull)
        if self.observer is not None:
            self.observer.after_apply(fragment)

    def _wait_for_round(self, fragment: Fragment) -> None:
        if not fragment.in_flight:
            return
        try:
            with self._costs.time_network_wait(), detect_lost_peers():
                valid = fragment.receive()
        except PeerLost as error:
            if self.observer is not None:
                error.add_note(UNEVEN_BATCHES_NOTE)
            raise
        if not valid:
            self._costs.report("A sync round was dropped on all ranks: a sum was not finite. It is repeated.")
            zero_non_finite_residuals(part for bucket in fragment.buckets for part in bucket.parts)

    def _report_reset(self, fragment: Fragment, steps: int) -> None:
        n_reset = sum(zero_non_finite_state(optimizer, fragment.parameters()) for optimizer in self._optimizers)
        self._costs.report(
            f"This rank's parameters were not finite: it restarts from the shared weights, and its last {steps} steps "
            f"do not count. The optimizer's state of {n_reset} parameters was reset."
        )


class StepCosts:
    """Collects the bytes, waiting times and user messages of one step.

    Args:
        wire: The transport, or None for a single rank.
    """

    def __init__(self, wire: RoundTransport | None) -> None:
        self._wire = wire
        self._waits: list[tuple[float, float]] = []
        self._events = list(wire.notices) if wire is not None else []
        self._counted_bytes = 0

    @property
    def sent_bytes(self) -> int:
        """The bytes that this rank has sent so far."""
        return sum(each.sent_bytes for each in self._wire.communicators) if self._wire is not None else 0

    def restart(self) -> None:
        """Exclude earlier traffic on the shared transport from the next step's statistics."""
        self._waits = []
        self._counted_bytes = self.sent_bytes
        if self._wire is not None:
            self._wire.clock.reset()

    def report(self, text: str) -> None:
        """Add a message to the step's events, and log it for scripts, which do not read events."""
        LOG.warning("%s", text)
        self._events.append(text)

    def report_unused_settings(self, spec: EverySpec, ranks: int) -> None:
        """Say if the codec asks owners to scale the mean of many ranks, but two islands exchange without owners."""
        wire = self._wire
        if wire is None or wire.exchange != HIERARCHICAL or wire.has_replies:
            return
        if scales_mean(spec) and ranks > MAX_CORRECTED_REPLICAS:
            self.report("scale_mean has no effect between two islands. To use it, set sync.islands = 'off'.")

    @contextlib.contextmanager
    def time_network_wait(self) -> Iterator[None]:
        """Record the time that the training thread waits for the network."""
        begin = time.perf_counter()
        yield
        self._waits.append((begin, time.perf_counter()))

    def close_step(self, *, alone: bool) -> SyncStats:
        """Return the statistics since the last call. Codec time before the first wait counts as overlapped."""
        waits = self._waits
        self._waits = []
        events = tuple(self._events)
        self._events = []
        total = self.sent_bytes
        sent = total - self._counted_bytes
        self._counted_bytes = total
        waited_s = sum(end - begin for begin, end in waits)
        if self._wire is None:
            return SyncStats(waited_s=waited_s, alone=alone, events=events)
        hidden, exposed = self._wire.clock.split(waits[0][0] if waits else time.perf_counter())
        intervals = self._wire.clock.intervals()
        self._wire.clock.reset()
        exposed.pop("wire")
        return SyncStats(sent, hidden, exposed, waited_s=waited_s, alone=alone, events=events, intervals=intervals)


def align_replaced(fragment: Fragment, group: dist.ProcessGroup) -> int:
    """Send weights that the script overwrote on any rank to all ranks. Return the bytes that this rank sent.

    Usually every rank has loaded the same checkpoint, so only digests are sent. Otherwise the lowest rank that replaced
    a parameter sends it once. All ranks must call this, while the fragment has no round in flight.
    """
    places = {name: (bucket, span) for bucket in fragment.buckets for name, span in bucket.spans.items()}
    digests = {name: tensor_digest(bucket.global_weights[span]) for name, (bucket, span) in places.items()}
    reports = all_gather_json({"replaced": sorted(fragment.replaced), "digests": digests}, group)
    fragment.replaced.clear()
    differing = {name for name in places if any(report["digests"][name] != digests[name] for report in reports)}
    sent_bytes = 0
    for source, report in enumerate(reports):
        if names := [name for name in report["replaced"] if name in differing]:
            differing.difference_update(names)
            sent_bytes += _copy_replaced({name: places[name] for name in names}, source, group)
    return sent_bytes


def _copy_replaced(places: Mapping[str, tuple[ModelBucket, slice]], source: int, group: dist.ProcessGroup) -> int:
    """Copy shared weights and their outer momentum from `source`, and shift the local weights by the same amount."""
    if group.rank() == 0:
        LOG.warning(
            "The script replaced %d parameters with values that differ between ranks. All ranks now use those of "
            "rank %d.",
            len(places),
            source,
        )
    before = {name: bucket.global_weights[span].clone() for name, (bucket, span) in places.items()}
    tensors = [
        flat[span]
        for bucket, span in places.values()
        for flat in (bucket.global_weights, bucket.outer.momentum)
        if flat is not None
    ]
    n_bytes = send_tensors(tensors, group, source=source, label="Copying loaded weights")
    if group.rank() == source:
        return n_bytes
    for name, (bucket, span) in places.items():
        bucket.shift_local(name, bucket.global_weights[span] - before[name])
    return 0


def zero_non_finite_state(optimizer: Optimizer, parameters: Iterable[torch.Tensor]) -> int:
    """Zero the optimizer state of parameters whose state has NaN or Inf, keeping the step counters.

    Returns:
        The number of affected parameters.
    """
    n_reset = 0
    for parameter in parameters:
        state = optimizer.state.get(parameter, {})
        moments = [v for v in state.values() if isinstance(v, torch.Tensor) and v.dim()]
        if not all_finite(moments):
            state.pop(AVERAGE, None)  # It restarts from the weights, and not from zero.
            n_reset += 1
            for moment in moments:
                moment.zero_()
    return n_reset


def zero_non_finite_residuals(parts: Iterable[BucketPart]) -> None:
    """Zero NaN and Inf residuals, which would make every sync round fail, and log their number."""
    n_zeroed = 0
    for residuals in (each.residuals for each in parts):
        for values in (residuals.own, residuals.reply):
            if values is not None and not all_finite([values]):
                non_finite = ~values.isfinite()
                n_zeroed += int(non_finite.sum())
                values[non_finite] = 0.0
    if n_zeroed:
        LOG.warning("%d elements of this rank's residuals were not finite and were dropped", n_zeroed)


def check_all_synchronized(optimizer: Optimizer, model: ModuleCache, covered: AbstractSet[int]) -> None:
    """Raise StepError if the optimizer trains a parameter of the model whose `id` is not among the `covered` ones."""
    stepped = (parameter for group in optimizer.param_groups for parameter in group["params"])
    others = {id(parameter) for parameter in stepped if id(parameter) not in covered and parameter.requires_grad}
    if not others:
        return
    model.changed()
    if others.isdisjoint(map(id, model.parameters)):  # The optimizer also trains another model.
        return
    others -= set(map(id, ignored_parameters(model.model)))
    names = [name for name, parameter in model.model.named_parameters() if id(parameter) in others]
    if names:
        raise StepError(
            "Parameters were unfrozen after local steps began, so they would not be synchronized.",
            field="optimizer.param_groups",
            found=format_names(names, 3),
            expected="parameters that could be trained when the model was compressed",
            next_step="Unfreeze them before the model is compressed, or restart from a checkpoint.",
        )
