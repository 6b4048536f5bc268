"""Time contenders in alternating trials ("turns") in the same processes, so that machine drift affects all equally.

A timing round has one trial per contender, in shuffled order. Ratios are computed only within a round. Core contenders
(the reference, its copy for the A/A noise test, and those being checked) run in every round. Optional contenders
("guests") run until they have used their share of the time. The schedule depends only on the measured times, so ranks
that have the same times agree on it without communicating.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field

from trainingkit_lab.bench.stats import Interval, median_interval

AA_TOLERANCE = 0.02


@dataclass(frozen=True)
class Plan:
    """The contenders of a comparison and its time budget.

    Attributes:
        reference: The contender by whose time the others are divided.
        twin: A second copy of the reference, for the A/A test.
        judged: Further contenders that run in every round.
        guests: Optional contenders, which together get as much time as those that run in every round.
        rounds: The minimum number of timing rounds. More are added until the A/A test passes.
        most_rounds, budget_s: Upper limits on the rounds and on the total seconds of the trials.
        guest_turns: The minimum number of trials per guest, regardless of cost.
    """

    reference: str
    twin: str
    judged: tuple[str, ...]
    guests: tuple[str, ...] = ()
    rounds: int = 12
    most_rounds: int = 200
    budget_s: float = 120.0
    guest_turns: int = 3
    seed: int = 0

    @property
    def core(self) -> tuple[str, ...]:
        """The contenders that run in every timing round."""
        return (self.reference, self.twin, *self.judged)


@dataclass
class Turns:
    """The duration of each timing trial by contender and repetition, and the error of each failed contender."""

    seconds: dict[str, dict[int, float]] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)
    rounds: int = 0

    def add(self, name: str, round_number: int, seconds: float) -> None:
        """Record the duration of one timing trial of the contender `name`."""
        self.seconds.setdefault(name, {})[round_number] = seconds

    def spent_s(self, name: str) -> float:
        """Return the total seconds of one contender's trials."""
        return sum(self.seconds.get(name, {}).values())

    def total_s(self) -> float:
        """Return the total seconds of all trials."""
        return sum(self.spent_s(name) for name in self.seconds)

    def ratios(self, name: str, reference: str) -> list[float]:
        """Return the time ratio `name / reference` for each timing round in which both contenders ran."""
        own, other = self.seconds.get(name, {}), self.seconds.get(reference, {})
        return [own[number] / other[number] for number in sorted(own) if number in other]

    def ratio(self, name: str, reference: str) -> Interval:
        """Return the median time ratio and its interval. Above 1 means slower than the reference."""
        return median_interval(self.ratios(name, reference))

    def kept_share(self, name: str, reference: str) -> Interval:
        """Return the median speed as a fraction of the reference's speed, with its interval."""
        return median_interval([1.0 / ratio for ratio in self.ratios(name, reference)])

    def median_s(self, name: str) -> float:
        """Return the median duration of a contender's trials."""
        return median_interval(list(self.seconds.get(name, {}).values())).value


class ContenderFailed(Exception):
    """Raised on all ranks to remove one contender from the benchmark while the others continue."""


def measure(
    plan: Plan,
    take_turn: Callable[[str], float],
    *,
    after_round: Callable[[Turns], None] = lambda turns: None,
    has_time: Callable[[str], bool] = lambda name: True,
) -> Turns:
    """Time the contenders in alternation until the plan is complete or the time runs out.

    Args:
        take_turn: Runs one trial of a contender and returns its seconds, which must be equal on all ranks.
        after_round: Called with the results so far, to show progress.
        has_time: Returns whether a contender may run again, equally on all ranks. `plan.core` runs at least once.

    Returns:
        The completed trials. A contender that raised `ContenderFailed` is listed in `failed`.
    """
    turns = Turns()
    while needs_another_round(plan, turns):
        out_of_time: set[str] = set()
        for name in shuffle_round(next_contenders(plan, turns), turns.rounds, plan.seed):
            if not has_time(name) and (turns.rounds or name not in plan.core):
                out_of_time.add(name)
                continue
            try:
                turns.add(name, turns.rounds, take_turn(name))
            except ContenderFailed as error:
                turns.failed[name] = str(error)
        if out_of_time.issuperset(plan.core):
            break
        turns.rounds += 1
        after_round(turns)
        if out_of_time & set(plan.core):
            break
    return turns


def next_contenders(plan: Plan, turns: Turns) -> list[str]:
    """Return the contenders to time next: all required ones, and the optional ones that still have time left."""
    core_s = sum(turns.spent_s(name) for name in plan.core)
    share_s = core_s / max(1, len(plan.guests))
    guests = [
        name
        for name in plan.guests
        if len(turns.seconds.get(name, {})) < plan.guest_turns or turns.spent_s(name) < share_s
    ]
    return [name for name in (*plan.core, *guests) if name not in turns.failed]


def shuffle_round(names: list[str], round_number: int, seed: int) -> list[str]:
    """Shuffle the contender names, identically on all ranks and differently for each `round_number`."""
    shuffled = sorted(names)
    random.Random(f"{seed}/{round_number}").shuffle(shuffled)
    return shuffled


def needs_another_round(plan: Plan, turns: Turns) -> bool:
    """Return whether to time the contenders once more, given the plan's limits and the timing noise so far."""
    if turns.rounds >= plan.most_rounds or {plan.reference, plan.twin} & set(turns.failed):
        return False
    if turns.rounds < plan.rounds and turns.rounds < plan.guest_turns:
        return True
    if turns.total_s() >= plan.budget_s:
        return False
    return turns.rounds < plan.rounds or not is_quiet(aa_ratio(plan, turns))


def aa_ratio(plan: Plan, turns: Turns) -> Interval:
    """Return the time ratio of two identical contenders (an A/A test), which measures the timing noise."""
    return turns.ratio(plan.twin, plan.reference)


def is_quiet(interval: Interval) -> bool:
    """Return whether timing noise is low: the time ratio of two identical contenders lies within 1.00 +- 0.02."""
    return interval.within(1.0 - AA_TOLERANCE, 1.0 + AA_TOLERANCE)
