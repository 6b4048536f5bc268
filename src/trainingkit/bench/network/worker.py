"""The worker of the network benchmark: `python -m trainingkit.bench.network.worker FOLDER`.

It has four phases: warm-up on unshaped links, adaptation of automatic contenders, paired trials on shaped links, and
further steps on unshaped links so that losses can be compared at equal step counts.
"""

from __future__ import annotations

import json
import math
import sys
import time
from pathlib import Path

from trainingkit.bench.network.spec import JUDGED, NO_TIME, REFERENCE, TWIN, NetworkMeasurements, NetworkSpec
from trainingkit.bench.network.time_budget import TimeBudget
from trainingkit.bench.paired import ContenderFailed, Plan, Turns, measure
from trainingkit.bench.rank import Rank, Replica, open_rank
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.errors import ClusterError
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.netlab.spec import UNSHAPED
from trainingkit.sync.section import AUTO_CODEC

FEWEST_FOR_BOUNDS = 5
"""The trials needed to show with confidence bounds that the controller is not slower than plain DDP."""
SETTLE_STEPS = 100
"""The maximum number of steps in which a contender may adapt its compression."""


class Worker:
    """Runs the benchmark's phases on one rank."""

    def __init__(self, spec: NetworkSpec, rank: Rank, folder: JobFolder) -> None:
        self.rank = rank
        self.spec = spec
        self.folder = folder
        self.chief = rank.joined.rank == 0
        self.measured = NetworkMeasurements()
        self.entrants: dict[str, Replica] = {}
        self.budget = TimeBudget(spec, rank)

    def run(self) -> NetworkMeasurements:
        """Run all phases and return the measurements on every rank."""
        self._warm_up()
        self._settle(searching=False)
        self.rank.set_links(self.folder, self.spec.link)
        self._settle(searching=True)
        turns = self._time()
        self.measured.failed |= turns.failed
        for name, entrant in self.entrants.items():
            if entrant.contender.final_label is not None:
                self.measured.labels[name] = entrant.contender.final_label()
        self.rank.set_links(self.folder, UNSHAPED)
        self._catch_up()
        for entrant in self.entrants.values():
            entrant.contender.close()
        return self.measured

    def _warm_up(self) -> None:
        for name in (REFERENCE, TWIN, JUDGED, *self.spec.contenders):
            in_time = self.budget.warms_up()
            if name in self.spec.contenders and not in_time:
                self.measured.labels[name] = name
                self.measured.failed[name] = NO_TIME
                continue
            self._report("warm-up", name, len(self.entrants) / (3 + len(self.spec.contenders)))
            entrant = self.entrants[name] = self.rank.enter(name)
            self.measured.labels[name] = entrant.contender.label
            if in_time:
                self.rank.evaluate_if_due(entrant)
            for _ in range(self._warm_steps(entrant, self.spec.warm_steps if in_time else 1)):
                if name not in self.measured.failed:
                    self._try_step(entrant)
        self.measured.facts = self.rank.facts(self.entrants[REFERENCE])

    def _warm_steps(self, entrant: Replica, least: int) -> int:
        """Return the warm-up length: whole sync periods, plus the steps until no communication is pending."""
        return _round_up(least, entrant.contender.period) + entrant.contender.lead()

    def _settle(self, *, searching: bool) -> None:
        """Train contenders until their compression settings are stable on all ranks.

        Args:
            searching: Select the contenders that adapt to the link, instead of those with a fixed warm-up.
        """
        for name, entrant in self.entrants.items():
            if entrant.contender.searches != searching:
                continue
            taken = 0
            while name not in self.measured.failed and not entrant.contender.settled() and taken < SETTLE_STEPS:
                if not self.budget.settles():
                    break
                self._report("settling", name, taken / SETTLE_STEPS)
                steps = entrant.contender.sync_period()[0] if entrant.contender.sync_period is not None else 1
                self._try_step(entrant, steps)
                taken += steps
            if taken and searching:
                how = "" if entrant.contender.settled() else "not within "
                self.measured.facts["settled_after"] = f"{how}{taken} steps"

    def _time(self) -> Turns:
        failed = self.measured.failed
        if {REFERENCE, TWIN} & set(failed):
            raise ClusterError(
                f"The reference cannot take a step: {failed}",
                field="bench network",
                next_step="The reference does not communicate, so the cause is local. A smaller --scale needs "
                "less memory.",
            )
        fewest = FEWEST_FOR_BOUNDS if self.spec.codec == AUTO_CODEC else Plan.guest_turns
        plan = Plan(
            reference=REFERENCE,
            twin=TWIN,
            judged=tuple(name for name in (JUDGED,) if name not in failed),
            guests=tuple(name for name in self.spec.contenders if name not in failed),
            rounds=self.spec.rounds,
            budget_s=self.spec.timing_s / self.spec.steps_per_turn,
            guest_turns=self.spec.guest_turns or fewest,
            seed=self.spec.seed,
        )
        self.budget.begin_timing()
        return measure(
            plan,
            self._timed_turn,
            after_round=lambda turns: self._after_round(plan, turns),
            has_time=self._has_time,
        )

    def _has_time(self, name: str) -> bool:
        taken = self.measured.seconds.get(name, {})
        return self.budget.has_turn(self.entrants[name], taken[max(taken)] if taken else 0.0)

    def _timed_turn(self, name: str) -> float:
        entrant = self.entrants[name]
        self._report("timing", name)
        turn = self.rank.turn(entrant, _round_up(self.spec.steps_per_turn, self._period(entrant)), rests=True)
        if turn.wire_bytes is not None:
            self.measured.wire_bytes.setdefault(name, []).append(turn.wire_bytes)
        self.measured.said_bytes.setdefault(name, []).append(turn.reported_bytes)
        self.rank.evaluate_if_due(entrant)
        return turn.seconds

    def _period(self, entrant: Replica) -> int:
        """Return the contender's sync period. If it has changed, run untimed steps until a trial can start."""
        contender = entrant.contender
        if contender.sync_period is None:
            return contender.period
        for _ in range(contender.sync_period()[1]):
            self._try_step(entrant)
        return contender.sync_period()[0]

    def _catch_up(self) -> None:
        """Train the contender with the fewest steps, on unshaped links, until all have enough or time runs out."""
        began_s = time.monotonic()
        while True:
            running = [e for e in self.entrants.values() if e.contender.agrees and e.name not in self.measured.failed]
            behind = min(running, key=lambda entrant: entrant.steps, default=None)
            spent = self.rank.broadcast((time.monotonic() - began_s) / self.budget.losses_s(began_s))
            if behind is None or behind.steps >= self.spec.loss_steps or spent >= 1:
                return
            self._report("losses", behind.name, max(spent, behind.steps / self.spec.loss_steps))
            self._try_step(behind)

    def _try_step(self, entrant: Replica, steps: int = 1) -> None:
        try:
            self.rank.turn(entrant, steps)
        except ContenderFailed as error:
            self.measured.failed[entrant.name] = str(error)
            return
        self.rank.evaluate_if_due(entrant)

    def _report(self, part: str, name: str, done: float | None = None) -> None:
        if self.chief:
            self.folder.report(part=part, contender=name, done=done)

    def _after_round(self, plan: Plan, turns: Turns) -> None:
        """Save the partial result in case of an interruption, and report progress."""
        self.measured.seconds, self.measured.rounds = turns.seconds, turns.rounds
        self.measured.losses = {name: entrant.losses for name, entrant in self.entrants.items()}
        if self.chief:
            self.folder.keep(self.measured.to_json())
            done = max(turns.total_s() / plan.budget_s, turns.rounds / plan.most_rounds)
            kept = turns.kept_share(JUDGED, REFERENCE).value
            self.folder.report(part="timing", contender="", done=done, rounds=turns.rounds, kept_share=f"{kept:.3f}")


def _round_up(steps: int, period: int) -> int:
    """Round `steps` up to a multiple of `period`."""
    return period * math.ceil(steps / period)


def main(folder: str) -> None:
    """Run one rank. Rank 0 writes the measurements to the folder."""
    job = JobFolder(Path(folder))
    spec = check(NetworkSpec, json.loads(job.spec.read_text(encoding="utf-8")))
    with open_rank(spec.rank_settings()) as rank:
        worker = Worker(spec, rank, job)
        measured = worker.run()
        if worker.chief:
            job.keep(measured.to_json())


if __name__ == "__main__":
    run_and_exit(lambda: main(sys.argv[1]))
