"""The worker of the recovery benchmark: `python -m trainingkit.bench.recovery.worker FOLDER`.

Two training instances alternate short trials without a journal, with one, and with a snapshot as well. Identical
instances can differ in speed by 1 to 2 %, so only consecutive trials of the same instance are compared. Finally, a
third instance trains from its first snapshot and a fourth replays its journal.
"""

from __future__ import annotations

import dataclasses
import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import torch
import torch.distributed as dist

from trainingkit.bench.recovery.spec import RecoveryMeasurements, RecoverySpec, Round, TrialTimes
from trainingkit.bench.training import STEPS, Training
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.config.recipe import Recipe, load_recipe
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.trainer.checkpoint.journal import JournalRecorder
from trainingkit.trainer.session.session import open_session

COPIES = 2
KINDS = 3
REPLAY_STEPS = 60


class Contender(Training):
    """A training instance with a journal."""

    @property
    def journal(self) -> JournalRecorder:
        """The journal of this training instance."""
        assert self.kit.journal is not None
        return self.kit.journal


class Worker:
    """Runs the benchmark on one rank."""

    def __init__(self, spec: RecoverySpec, folder: JobFolder) -> None:
        self._spec = spec
        self._folder = folder
        self._session = open_session(self._recipe("without"), run=RunFolder(folder.path / "without"))

    def run(self) -> RecoveryMeasurements:
        """Run all measurements. Ranks return the same values, except for wall-clock times."""
        measured = RecoveryMeasurements(
            facts={"ranks": self._spec.ranks, "scale": self._spec.scale, "codec": self._spec.codec}
        )
        cycle = 1 + KINDS * self._spec.steps
        copies = [self._create_instance(f"copy-{number}", every=cycle) for number in range(COPIES)]
        for each in copies:
            each.take(2 * cycle - (KINDS - 1) * self._spec.steps - 2)  # Aligns snapshots with the third trial.
        for number in range(self._spec.rounds):
            if self._session.rank == 0:
                self._folder.report(part="rounds", done=number / self._spec.rounds)
            measured.rounds.append(self._round(copies))
        for each in copies:
            each.journal.close()
        self._replay(measured)
        return measured

    def _recipe(self, name: str, *more: str) -> Recipe:
        settings = [*self._spec.overrides(), f"run.steps={STEPS}", f"run.folder={str(self._folder.path / name)!r}"]
        return load_recipe("default", [*settings, "snapshot.every=0", "run.log_every=0", *more])

    def _create_instance(self, name: str, *, every: int) -> Contender:
        """Create a training instance with a journal and snapshots in its own folder."""
        run = RunFolder(self._folder.path / name)
        run.create()
        session = dataclasses.replace(self._session, run=run, attempt=1 + run.metrics(0).exists())
        return Contender(session, self._recipe(name, f"snapshot.every={every}", "journal.steps=squeezed"))

    def _round(self, copies: Sequence[Contender]) -> Round:
        waited_s = self._queue_wait_s(copies)
        turns = [self._time_trials(each) for each in copies]
        cpu, wall = (
            TrialTimes(*zip(*([kind[clock] for kind in copy] for copy in turns), strict=True)) for clock in range(2)
        )
        return Round(cpu, wall, waited_s=self._queue_wait_s(copies) - waited_s)

    def _time_trials(self, contender: Contender) -> list[tuple[float, float]]:
        """After a warm-up step, time one trial without the journal, one with it, and one with a snapshot too."""
        contender.journal.write(False)
        contender.take(1)
        plain = self._time_trial(contender)
        contender.journal.write(True)
        return [plain, self._time_trial(contender), self._time_trial(contender)]

    def _time_trial(self, contender: Contender) -> tuple[float, float]:
        """Run a trial, and return the CPU time of all ranks and this rank's wall-clock time."""
        self.wait_for_all()
        cpu_began, began = time.process_time(), time.perf_counter()
        contender.take(self._spec.steps)
        self.wait_for_all()
        return self._mean(time.process_time() - cpu_began) * self._spec.ranks, time.perf_counter() - began

    def _queue_wait_s(self, instances: Sequence[Contender]) -> float:
        return sum(each.journal.waited_s for each in instances)

    def _replay(self, measured: RecoveryMeasurements) -> None:
        """Train past the initial snapshot, then time a second instance that replays those steps."""
        original = self._create_instance("replayed", every=0)
        began = time.perf_counter()
        original.take(REPLAY_STEPS)
        seconds = self._mean(time.perf_counter() - began)
        original.journal.close()
        measured.journal_bytes = self._mean(original.journal.written_bytes / REPLAY_STEPS)
        measured.wire_bytes = self._mean(_sent_bytes(original.run, self._session.rank) / REPLAY_STEPS)
        measured.trained_per_s = REPLAY_STEPS / seconds
        self.wait_for_all()
        resumed = self._create_instance("replayed", every=0)
        replayed = resumed.kit.replayed
        assert replayed is not None and replayed.steps == REPLAY_STEPS
        measured.replayed_steps = replayed.steps
        measured.replayed_per_s = replayed.steps / self._mean(replayed.seconds)
        resumed.journal.close()

    def wait_for_all(self) -> None:
        """Wait for the other ranks."""
        dist.barrier(group=self._session.group)

    def _mean(self, value: float) -> float:
        total = torch.tensor([value], dtype=torch.float64)
        dist.all_reduce(total, group=self._session.group)
        return float(total) / self._spec.ranks


def _sent_bytes(run: RunFolder, rank: int) -> int:
    records, _ = read_records(run.metrics(rank))
    return sum(record.wire_bytes for record in records if isinstance(record, StepRecord))


def main(folder: Path) -> None:
    """Run one rank. Rank 0 saves the measurements."""
    job = JobFolder(folder)
    worker = Worker(check(RecoverySpec, json.loads(job.spec.read_text(encoding="utf-8"))), job)
    measured = worker.run()
    if find_place().rank == 0:
        job.keep(measured.to_json())
    worker.wait_for_all()


if __name__ == "__main__":
    run_and_exit(lambda: main(Path(sys.argv[1])))
