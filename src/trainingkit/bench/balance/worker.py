"""The worker of the load-balancing benchmark: `python -m trainingkit.bench.balance.worker FOLDER`.

Three runs alternate in the same processes: equal batches, `balance = "auto"`, and automatic balancing with local steps.
Two rivals repeat the balanced runs without the slowest worker. CPU limits set the workers' speeds, and change during
training.
"""

from __future__ import annotations

import dataclasses
import json
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import torch
import torch.distributed as dist

from trainingkit.bench.balance.spec import AUTO, DROPPED, EQUAL, LOCAL, LOCAL_STEPS, BalanceSpec, Found, Setting
from trainingkit.bench.training import STEPS, Training
from trainingkit.cluster.cpucap import CpuCap, capped
from trainingkit.cluster.disks import Disks
from trainingkit.cluster.groups import new_group
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.cluster.rank import ALONE
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.config.recipe import Recipe, load_recipe
from trainingkit.core import decisions
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.trainer.loop.loop import WARM_STEPS
from trainingkit.trainer.session.session import Session, open_session

ALONE_S = 4.0
"""The minimum time for measuring a worker on its own."""
ADAPTING_STEPS = 12
TURN_STEPS = {EQUAL: 1, AUTO: 4, DROPPED[AUTO]: 4, LOCAL: LOCAL_STEPS, DROPPED[LOCAL]: LOCAL_STEPS}
STARTING_S = 20.0
"""Time reserved for worker startup and the last round, since the time limit covers the whole command."""
MOST_ROUNDS = 8
EVEN_BATCH = 4
"""The batch size per worker at equal speeds. Short steps expose the overhead of balancing."""
EVEN_STEPS = {EQUAL: 2, AUTO: 2}


class Worker:
    """The bench on one rank."""

    def __init__(self, spec: BalanceSpec, folder: JobFolder) -> None:
        self._spec = spec
        self._folder = folder
        self._began_s = time.monotonic() - STARTING_S
        facts = {"cores": spec.cores, "scale": spec.scale, "codec": spec.codec}
        self._found = Found(facts=facts)
        self._session = open_session(self._recipe(EQUAL), run=RunFolder(folder.path / "meeting"))
        self._trainings = {name: self._training(name) for name in (EQUAL, AUTO, LOCAL)}
        self._others = self._session_without_last_rank()
        if self._others is not None:
            self._trainings |= {name: self._training(name, session=self._others) for name in DROPPED.values()}

    def run(self) -> None:
        """Measure all speed configurations in order."""
        for training in self._trainings.values():
            training.take(LOCAL_STEPS)
        rank = self._session.rank
        with capped(os.getpid(), self._spec.caps(0)[rank]) as cap:
            for number in range(len(self._spec.speeds)):
                self._setting(number, cap)

    def _recipe(self, contender: str, *more: str) -> Recipe:
        return load_recipe("default", [*self._spec.overrides(contender), f"run.steps={STEPS}", *more])

    def _training(self, contender: str, folder: str = "", *settings: str, session: Session | None = None) -> Training:
        run = RunFolder(self._folder.path / folder / contender)
        run.create()
        return Training(dataclasses.replace(session or self._session, run=run), self._recipe(contender, *settings))

    def _session_without_last_rank(self) -> Session | None:
        """Return a session of all ranks but the last one, or None on that rank."""
        session, ranks = self._session, self._spec.ranks - 1
        if session.rank == ranks:
            return None
        if ranks == 1:
            return self._session_alone()
        timeout_s = self._recipe(EQUAL).sync.timeout_s
        groups = {name: new_group(range(ranks), timeout_s) for name in ("group", "control_group", "snapshot_group")}
        place = dataclasses.replace(session.place, world_size=ranks, local_world_size=ranks)
        return dataclasses.replace(session, place=place, disks=Disks.single(session.rank, ranks), **groups)

    def _session_alone(self) -> Session:
        nobody = {"group": None, "control_group": None, "snapshot_group": None}
        return dataclasses.replace(self._session, place=ALONE, disks=Disks.single(), **nobody)

    def _setting(self, number: int, cap: CpuCap) -> None:
        """Measure individual speeds, let the balancer adapt, then run trials until the deadline."""
        setting = Setting(self._spec.speeds[number], first_step=self._trainings[AUTO].kit.step_number)
        cap.change(self._spec.caps(number)[self._session.rank])
        if len(set(setting.speeds)) == 1:
            cap.change(1.0)  # what is built is not measured
            short = {each: self._training(each, f"short-{number}", f"batch.size={EVEN_BATCH}") for each in EVEN_STEPS}
            for training in short.values():
                training.take(ADAPTING_STEPS)
            cap.change(self._spec.caps(number)[self._session.rank])
            self._turns(setting, short, EVEN_STEPS, number, cap, most=None)
            return
        self._tell(f"each worker alone at {setting.name}", 0.0)
        setting.alone, setting.apart = self._alone(number, cap)
        self._tell(f"balancing at {setting.name}", 0.0)
        for contender in (AUTO, LOCAL, *DROPPED.values()):
            self._set_cap(cap, number, contender)
            self._turn(self._trainings.get(contender), ADAPTING_STEPS)
        self._turns(setting, self._trainings, TURN_STEPS, number, cap, most=MOST_ROUNDS)

    def _set_cap(self, cap: CpuCap, number: int, contender: str) -> None:
        caps = self._spec.caps_without_slowest(number) if contender in DROPPED.values() else self._spec.caps(number)
        cap.change(caps[self._session.rank])

    def _turns(
        self,
        setting: Setting,
        trainings: Mapping[str, Training],
        steps: Mapping[str, int],
        number: int,
        cap: CpuCap,
        *,
        most: int | None,
    ) -> None:
        """Run rounds of trials, reversing the contenders' order every other round, and save each round."""
        self._found.settings.append(setting)
        taken_s, rounds, end_s = 0.0, 0, self._spec.ends[number]
        while rounds != most and (rounds == 0 or self._largest(self._passed_s + taken_s) < end_s):
            began_s = self._passed_s
            self._tell(f"timing at {setting.name}", min(1.0, began_s / end_s))
            for contender in list(steps)[:: -1 if rounds % 2 else 1]:
                self._set_cap(cap, number, contender)
                rate, idle = self._turn(trainings.get(contender), steps[contender])
                setting.rates.setdefault(contender, []).append(rate)
                setting.idle.setdefault(contender, []).append(idle)
            if setting.alone:
                setting.shares = self._shares(setting.first_step)
            if self._session.rank == 0:
                self._folder.keep(self._found.to_json())
            taken_s, rounds = max(taken_s, self._passed_s - began_s), rounds + 1

    @property
    def _passed_s(self) -> float:
        return time.monotonic() - self._began_s

    def _alone(self, number: int, cap: CpuCap) -> tuple[list[float], list[float]]:
        """Measure each worker's samples per second, first with the others idle and then with all busy."""
        speeds, samples = self._spec.speeds[number], self._trainings[EQUAL].recipe.batch.size * self._spec.ranks
        rank = self._session.rank
        own = max(1, round(samples * speeds[rank] / sum(speeds)))
        cap.change(1.0)  # what is built is not measured
        training = self._training_alone(number, own)
        cap.change(self._spec.caps(number)[rank])
        alone = []
        for turn in range(self._spec.ranks):
            dist.barrier(group=self._session.group)
            alone.append(self._largest(_samples_per_s(training, own) if turn == rank else 0.0))
        rate = _samples_per_s(training, own)
        return alone, [self._largest(rate if each == rank else 0.0) for each in range(self._spec.ranks)]

    def _training_alone(self, number: int, samples: int) -> Training:
        run = RunFolder(self._folder.path / f"alone-{number}-{self._session.rank}")
        run.create()
        session = dataclasses.replace(self._session_alone(), run=run)
        training = Training(session, self._recipe(EQUAL, f"batch.size={samples}", "workers=1"))
        training.take(WARM_STEPS)  # the last of these collects garbage, which takes a throttled worker seconds
        return training

    def _turn(self, training: Training | None, steps: int) -> tuple[float, float]:
        """Run a trial, and return total samples per second and the mean fraction of time spent waiting.

        Args:
            training: None on a rank that the contender leaves out.
        """
        dist.barrier(group=self._session.group)
        began_s = time.perf_counter()
        if training is not None:
            training.take(steps)
        seconds = self._largest(0.0 if training is None else time.perf_counter() - began_s)
        samples, stall_s = 0, 0.0
        if training is not None:
            records, _ = read_records(training.run.metrics(self._session.rank))
            taken = [record for record in records if isinstance(record, StepRecord)][-steps:]
            samples, stall_s = training.recipe.batch.size * steps, sum(each.phases.get("stall", 0.0) for each in taken)
        return self._sum(samples) / seconds, self._sum(stall_s) / seconds / self._sum(training is not None)

    def _shares(self, since: int) -> list[tuple[int, list[int]]]:
        rows = decisions.read(self._trainings[AUTO].run.decisions)
        found = [(int(row["step"]), [*row["value"]]) for row in rows if row.get("choice") == "balance"]
        before = [shares for step, shares in found if step <= since][-1:]
        equal = [self._trainings[AUTO].recipe.batch.size] * self._spec.ranks
        return [(since, before[0] if before else equal), *((step, s) for step, s in found if step > since)]

    def _sum(self, value: float) -> float:
        total = torch.tensor([value], dtype=torch.float64)
        dist.all_reduce(total, group=self._session.group)
        return float(total)

    def _largest(self, value: float) -> float:
        assert self._session.group is not None
        return max_over_ranks(self._session.group, value)[0]

    def _tell(self, part: str, done: float) -> None:
        if self._session.rank == 0:
            self._folder.report(part=part, done=done)


def _samples_per_s(training: Training, samples: int) -> float:
    training.take(1)
    steps, began_s = 0, time.perf_counter()
    while steps < 3 or time.perf_counter() - began_s < ALONE_S:
        training.take(1)
        steps += 1
    return samples * steps / (time.perf_counter() - began_s)


def main(folder: Path) -> None:
    """Run one rank. Rank 0 saves the measurements."""
    job = JobFolder(folder)
    os.environ["XDG_CACHE_HOME"] = str(folder / "cache")  # later runs on this host must not take caps for its speed
    Worker(check(BalanceSpec, json.loads(job.spec.read_text(encoding="utf-8"))), job).run()


if __name__ == "__main__":
    run_and_exit(lambda: main(Path(sys.argv[1])))
