"""Let the ranks agree on what their guards have found, and make their replicas equal again.

A status is a few numbers that ranks exchange in the background: in every step under `launch`, and with every sync round
under `compress`. The trainer sends one flag with its control message instead. The functions that take a process group
wait for all ranks, so a driver calls them only when a status has shown the need.

If several ranks write different weights, the lowest rank's win. Optimizer states are averaged.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.sync.alignment import align_tensors, same_on_all_ranks
from trainingkit.sync.control import RowExchange, detect_lost_peers, max_over_ranks
from trainingkit.sync.local_steps.merge_optimizers import can_merge_state, merge_optimizer_states, optimizer_parameters
from trainingkit.sync.loop.guard import LoopGuard
from trainingkit.sync.loop.traits import Trait
from trainingkit.sync.loop.writes import summarize
from trainingkit.sync.script.drift import exceeds_weight_tolerance

Named = Mapping[str, nn.Parameter]

LR_TOLERANCE = 1e-3
"""Hosts may round a schedule differently, and `RowExchange` may round the result."""
STATUS_FLAGS = ("has_overflowed", "has_written", "has_loaded_optimizer", "has_finished", "can_switch")
STATUS_BYTES = 32


@dataclass(frozen=True)
class RankStatus:
    """What one rank tells the others about its loop.

    Args:
        has_overflowed: Whether its gradient was NaN or Inf.
        has_written: Whether user code has written weights.
        has_finished: Whether it has called `settle`.
        can_switch: Whether it waits between two steps, ready to end local steps.
        steps: Its optimizer steps, counted from the same point on all ranks.
        rounds: The sync rounds that it has started.
        lr: The result of `sum_rates`.
    """

    traits: frozenset[Trait] = frozenset()
    has_overflowed: bool = False
    has_written: bool = False
    has_loaded_optimizer: bool = False
    has_finished: bool = False
    can_switch: bool = False
    steps: int = 0
    rounds: int = 0
    lr: float = 0.0

    def to_row(self) -> list[float]:
        """Return the status as four numbers. The first has one bit per flag and trait."""
        bits = [*(getattr(self, name) for name in STATUS_FLAGS), *(trait in self.traits for trait in Trait)]
        return [sum(bit << place for place, bit in enumerate(bits)), self.steps, self.rounds, self.lr]

    @classmethod
    def from_row(cls, row: Sequence[float]) -> RankStatus:
        """Invert `to_row`."""
        bits, steps, rounds, lr = row
        flags = {name: bool(int(bits) >> place & 1) for place, name in enumerate(STATUS_FLAGS)}
        traits = frozenset(trait for place, trait in enumerate(Trait, len(STATUS_FLAGS)) if int(bits) >> place & 1)
        return cls(traits, steps=int(steps), rounds=int(rounds), lr=lr, **flags)


PendingStatuses = Callable[[], list[RankStatus]]
"""Waits for the statuses of one exchange, and returns them in rank order."""


def no_statuses() -> list[RankStatus]:
    """Stand in for `PendingStatuses` while no exchange is in flight."""
    return []


def send_status(status: RankStatus, group: dist.ProcessGroup) -> PendingStatuses:
    """Start gathering the ranks' statuses in the background. All ranks must call this, in the same order."""
    row = status.to_row()
    exchange = RowExchange(group, len(row))
    with detect_lost_peers():
        exchange.start(row)

    @functools.cache
    def wait() -> list[RankStatus]:
        with detect_lost_peers():
            return [RankStatus.from_row(received) for received in exchange.finish() or ()]

    return wait


def sum_rates(optimizers: Iterable[Optimizer]) -> float:
    """Return the sum of the learning rates of all parameter groups."""
    return sum(float(group.get("lr") or 0.0) for optimizer in optimizers for group in optimizer.param_groups)


def find_disagreements(statuses: Sequence[RankStatus]) -> set[Trait]:
    """Return the traits that only a comparison of the ranks shows."""
    traits = set()
    if len({status.steps for status in statuses}) > 1:
        traits.add(Trait.UNEQUAL_STEPS)
    if not all(math.isclose(status.lr, statuses[0].lr, rel_tol=LR_TOLERANCE) for status in statuses):
        traits.add(Trait.UNEQUAL_SETTINGS)
    return traits


def agree_on_traits(guard: LoopGuard, group: dist.ProcessGroup) -> None:
    """Add the traits of all ranks to `guard.agreed_traits`."""
    reports = _gather_reports([trait.name for trait in guard.traits], guard, group)
    guard.agreed_traits.update(Trait[name] for report in reports for name in report)


def agree_on_findings(guard: LoopGuard, group: dist.ProcessGroup) -> set[str]:
    """Unite the ranks' traits. During local steps, also give all ranks what any has written, and return those names."""
    with guard.merging(), detect_lost_peers():
        own = {"written": sorted(guard.written), "traits": [trait.name for trait in guard.traits]}
        reports = _gather_reports(own, guard, group)
        guard.agreed_traits.update(Trait[name] for report in reports for name in report["traits"])
        names = {name for report in reports for name in report["written"]}
        if names and guard.local is not None:
            guard.local.rest()  # The ranks of a split replica receive a round together, whatever they have written.
            guard.discard_progress((names & guard.parameters.keys()) - guard.written)
            holders = guard.replica.exchange_group(group)
            guard.local.schedule.align(holders)
            align_tensors(guard.find_masks(), holders)
        guard.written.clear()
    return names


def _gather_reports(own: Any, guard: LoopGuard, group: dist.ProcessGroup) -> list[Any]:
    """Return a report from every rank of all replicas, even if `group` has only one rank of each."""
    with detect_lost_peers():
        by_replica = all_gather_json(guard.replica.gather_parts(own), guard.replica.exchange_group(group))
    return [report for reports in by_replica for report in reports]


def realign(guard: LoopGuard, group: dist.ProcessGroup, *, weights: bool, optimizers: bool) -> None:
    """Between synchronous steps, remove differences that user code has brought back from local steps.

    An optimizer state or a mask that a rank has kept from that time is its own. DDP would keep the difference forever.
    """
    if weights:
        align_written_weights(guard.parameters, guard.digest_before_writes(), group)
        guard.record_weights()
    if optimizers:
        for optimizer in filter(can_merge_state, guard.optimizers):
            align_optimizer(optimizer, guard.parameters, group)
    guard.written.clear()


def align_written_weights(named: Named, digest_before: str, group: dist.ProcessGroup) -> None:
    """Copy those of rank 0's parameters that a write has made unequal.

    Args:
        digest_before: The digest of the weights before the write. If it differs too, as on unequal hardware, small
            differences are left alone. They would otherwise be sent in every step.
    """
    if same_on_all_ranks(digest_before, group):
        align_tensors(named, group)
        return
    parts = summarize(named).split()
    own = [torch.cat([parts[name].sums.norm().reshape(1), parts[name].sample]) for name in named]
    first = torch.cat(own)
    dist.broadcast(first, group_src=0, group=group)
    flags = []
    for mine, theirs in zip(own, first.split([len(values) for values in own]), strict=True):
        error = mine - theirs
        is_sample_distant = len(error) > 1 and exceeds_weight_tolerance(error[1:], theirs[1:])
        flags.append(is_sample_distant or exceeds_weight_tolerance(error[0], theirs[0]))
    agreed = max_over_ranks(group, flags)
    align_tensors({name: named[name] for name, differs in zip(named, agreed, strict=True) if differs}, group)


def has_unequal_state(optimizer: Optimizer, named: Named, group: dist.ProcessGroup) -> bool:
    """Return whether the ranks' optimizers hold the same parameters of `named`, but different states for them."""
    names = {parameter: name for name, parameter in named.items()}
    parameters = optimizer_parameters(optimizer, names)
    states = [optimizer.state.get(parameter) or {} for parameter in parameters]
    tensors = [value for state in states for value in state.values() if isinstance(value, torch.Tensor)]
    if same_on_all_ranks(combined_digest(map(tensor_digest, tensors)), group):
        return False
    own = [names[parameter] for parameter in parameters]
    return all(theirs == own for theirs in all_gather_json(own, group))


def align_optimizer(optimizer: Optimizer, named: Named, group: dist.ProcessGroup) -> None:
    """Average an optimizer's state for the parameters of `named`, and adopt rank 0's settings."""
    merge_optimizer_states(optimizer, group, torch.device("cpu"), set(named.values()))
