"""Test how automatic compression follows a network whose speed changes during training.

Hosts are network namespaces of this machine, and the kernel shapes their links. The job trains under codec "auto"
for some steps at each rate; then a second run replays its decisions on unlimited links, and must reach identical
parameters. About ten minutes at full scale.

Examples:
  trainingkit bench changes --json changes.json --page changes.html
  trainingkit bench changes --rates 100mbit,25mbit,100mbit --steps 80
  trainingkit bench changes --scale tiny --steps 40
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from trainingkit.core.status import ProgressEstimator
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.bench.workers import Worker, run_in_lab
from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.netlab.spec import UNSHAPED, parse_rate

if TYPE_CHECKING:
    from trainingkit.sync.auto.auto_policy import AutoPolicy
    from trainingkit_lab.bench.rank import Rank

START_S, STEP_S = 300.0, 30.0
"""The startup time and the mean step time that the job's deadline allows."""
ADAPTING_STEPS, STABLE_STEPS = 30, 50
"""The steps in which "auto" must find a new rate's level, and the steps per level change after that."""
NOTE = (
    "The right level is the one that the rule picks for the configured link rate. behind is the predicted step "
    "time of the chosen level divided by that of the right one. Counts and bitwise comparisons have no interval."
)


class ChangesSettings(Settings):
    """The options of `bench changes`."""

    hosts: int = Field(default=2, ge=2)
    """Number of emulated hosts, each with one process."""
    rates: tuple[str, ...] = Field(default=("100mbit", "10mbit", "1gbit"), min_length=1)
    """Successive link rates, separated by commas."""
    steps: int = Field(default=60, ge=10)
    """Steps at each rate."""
    scale: Annotated[str, one_of(SCALES)] = "full"
    """Model size. "full": a 10.8 M-parameter decoder, 8 x 256 bytes on each host. "tiny": for a quick test."""
    seed: int = Field(default=0, ge=0)
    """Random seed for the weights and the data order."""


@dataclass
class Phase:
    """A range of steps at one link rate.

    Attributes:
        first_step, last_step: The number of exchanges before and after the phase.
        level: The compression level at the end of the phase.
        right: The level that the rule selects for the true rate.
        behind: The predicted step time of `level` divided by that of `right`.
        moves: The step and the reason of each level change.
    """

    rate: str
    first_step: int
    last_step: int
    level: str
    right: str
    behind: float
    moves: list[tuple[int, str]] = field(default_factory=list)

    @property
    def steps_to_level(self) -> int:
        """The number of steps until "auto" reached the final compression level of this phase."""
        return max((step for step, _ in self.moves), default=self.first_step) - self.first_step


@dataclass
class ChangesMeasurements:
    """The results per link rate, whether all ranks chose the same compression, and whether the replay was exact."""

    phases: list[Phase]
    same_decisions: bool
    same_bits: bool
    facts: dict[str, Any] = field(default_factory=dict)


def run_rank(settings: ChangesSettings, worker: Worker) -> ChangesMeasurements:
    """Run the benchmark on one rank. Free the models before their process groups, to avoid a deadlock."""
    from trainingkit_lab.bench.rank import RankSettings, open_rank

    with open_rank(RankSettings(settings.hosts, settings.scale, settings.seed, codec="auto")) as rank:
        return _train_and_replay(settings, rank, worker)


def _train_and_replay(settings: ChangesSettings, rank: Rank, worker: Worker) -> ChangesMeasurements:
    """Train at each link rate, then replay the recorded compression decisions from the same seed."""
    from trainingkit.cluster.messages import all_gather_json
    from trainingkit.sync.auto.auto_policy import AutoPolicy
    from trainingkit.sync.auto.levels import write_change
    from trainingkit.sync.auto.policy import AutoSettings
    from trainingkit_lab.bench.contenders import UNDER_TEST, compressed

    replica, phases = rank.build_replica(UNDER_TEST), list[Phase]()
    policy = replica.contender.sync.policy if replica.contender.sync is not None else None
    assert isinstance(policy, AutoPolicy)
    for rate in settings.rates:
        rank.set_links(worker.files, rate)
        first_step, earlier_changes = replica.steps, len(policy.changes)
        for taken in range(settings.steps):
            worker.report(f"at {rate}", taken / settings.steps, rung=str(policy.changes[-1].level))
            rank.time_trial(replica, 1)
        pairs = pairwise(policy.changes[earlier_changes - 1 :])
        moves = [(move.step, move.reason) for before, move in pairs if move.level != before.level]
        level = str(policy.changes[-1].level)
        phases.append(Phase(rate, first_step, replica.steps, level, *_best_level(policy, rate), moves))
    decisions = all_gather_json(str([(move.step, str(move.level)) for move in policy.changes]), rank.joined.group)

    decisions_file = worker.folder / "decisions.jsonl"
    for move in policy.changes if worker.rank == 0 else ():
        write_change(decisions_file, move)
    rank.set_links(worker.files, UNSHAPED)
    replay = rank.build_replica("replay", partial(compressed, codec="auto", auto=AutoSettings(replay=decisions_file)))
    while replay.steps < replica.steps:
        worker.report("replay", replay.steps / replica.steps)
        rank.time_trial(replay, 1)
    is_same = replay.digest() == replica.digest()
    with replay.contender.global_weights():
        ends = all_gather_json(f"{is_same} {replay.digest()}", rank.joined.group)
    return ChangesMeasurements(phases, len(set(decisions)) == 1, is_same and len(set(ends)) == 1, rank.facts(replica))


def _best_level(policy: AutoPolicy, rate: str) -> tuple[str, float]:
    """Return the best compression level for the link `rate`, and how much slower the current one is predicted to be."""
    from trainingkit.sync.auto.forecast import Link

    link = Link((parse_rate(rate, field="--rates") or 1e11) / 8)
    best = policy.choose(link)
    return str(best.level), policy.step_s(link) / best.step_s


def measure(settings: ChangesSettings, context: Context) -> ChangesMeasurements:
    """Run the ranks on emulated hosts. Raise `ClusterError` if the hosts cannot be created or a rank fails."""
    for rate in settings.rates:
        parse_rate(rate, field="--rates")
    deadline_s = START_S + STEP_S * settings.steps * len(settings.rates)
    with Lab(LabSpec(hosts=settings.hosts, link=UNSHAPED)) as lab:
        return run_in_lab(lab, run_rank, settings, deadline_s=deadline_s, on_report=ProgressEstimator(context.show))


def summarize(settings: ChangesSettings, measured: ChangesMeasurements) -> Result:
    """Build the checks and one row for each phase."""
    checks = [check for phase in measured.phases for check in _phase_checks(phase)]
    checks.append(make_check("same_decisions", measured.same_decisions, ">= 1"))
    checks.append(make_check("replay_same_bits", measured.same_bits, ">= 1"))
    facts = {"hosts": settings.hosts, "steps_per_rate": settings.steps, **measured.facts}
    rows = [_phase_row(phase) for phase in measured.phases]
    return make_result("changes", checks=checks, rows=rows, facts=facts, notes=[NOTE])


def _phase_checks(phase: Phase) -> list[Check]:
    adapted = phase.first_step + ADAPTING_STEPS
    late_moves = sum(step > adapted for step, _ in phase.moves) / max(1.0, (phase.last_step - adapted) / STABLE_STEPS)
    return [
        make_check(f"steps_to_rung@{phase.rate}", phase.steps_to_level, f"<= {ADAPTING_STEPS}"),
        make_check(f"behind_right@{phase.rate}", phase.behind, "<= 1.05"),
        make_check(f"moves_per_50_after@{phase.rate}", late_moves, "<= 1"),
    ]


def _phase_row(phase: Phase) -> dict[str, Any]:
    return {
        "rate": phase.rate,
        "steps": f"{phase.first_step + 1} to {phase.last_step}",
        "rung": phase.level,
        "right": phase.right,
        "behind": phase.behind,
        "steps_to_rung": phase.steps_to_level,
        "moves": "; ".join(f"step {step + 1}: {reason}" for step, reason in phase.moves),
    }


BENCHMARK = Benchmark(ChangesSettings, measure, summarize, smallest="--scale tiny --rates 100mbit --steps 20")
