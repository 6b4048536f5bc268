"""Measure the cost of snapshots and journal, the speed of a recovery, and the loss after it.

Short trials alternate between no journal, a journal, and a journal plus a snapshot. Then real runs are killed and
resumed. About twenty minutes on two cores.

Examples:
  trainingkit bench recovery --json recovery.json
  trainingkit bench recovery --scale tiny --intervals 2 --rounds 2 --seeds 0
"""

from __future__ import annotations

import dataclasses
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import psutil
from pydantic import Field, field_validator

from trainingkit.core.errors import StepError
from trainingkit.core.records import EvalRecord, EventRecord, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ProgressEstimator, ShowStatus, Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit_lab.bench.result import Result, make_check, make_result
from trainingkit_lab.bench.scales import RECOVERY_SCALES
from trainingkit_lab.bench.stats import MIN_SAMPLES, Interval, figure_interval
from trainingkit_lab.bench.workers import Worker, run_here, run_records, train_arguments

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe
    from trainingkit.trainer.checkpoint.journal import JournalRecorder
    from trainingkit_lab.bench.training import Training

CODEC = "all|int4(block=64)"
INSTANCES = 2
TRIALS_PER_ROUND = 3
TRIAL_STEPS = 5
"""A snapshot must complete within one trial."""
REPLAY_STEPS = 60
LOSS_STEPS, SNAPSHOT_EVERY = 60, 20
LOSS_SCALE = {"full": "small"}
"""The loss comparison uses a smaller model, because it needs ten complete runs."""
KILL_BETWEEN = (22, 56)
"""The range of steps in which a run is killed, after the first snapshot and before the end."""
KILL_JITTER_S, POLL_S, DEADLINE_S = 0.1, 0.02, 900.0
OVERHEAD_GOAL, RATE_GOAL, BYTES_GOAL, SIGMA_GOAL = "<= 0.02", ">= 10", "<= 0.6", "<= 2"
NOTES = [
    "cpu_overhead is the extra CPU time of all threads and ranks, as a fraction of the training time. The journal "
    "and a snapshot are each timed in consecutive trials of the same run, with and without them, and the snapshot's "
    "cost is spread over the interval. The two medians are added. The goal applies to the first interval.",
    "replay_rate counts reading, checking and decoding; it has no interval.",
    "loss_sigmas is the distance between the loss of a killed and resumed run and the mean loss of uninterrupted "
    "runs, in standard deviations. The worst seed is shown.",
]


class RecoverySettings(Settings):
    """The options of `bench recovery`."""

    ranks: int = Field(default=3, ge=2)
    """Worker processes."""
    scale: Annotated[str, one_of(RECOVERY_SCALES)] = "full"
    """"full": the default recipe's model. "small", "tiny": for a quick test."""
    intervals: tuple[float, ...] = Field(default=(30.0, 10.0), min_length=1)
    """Seconds between snapshots, separated by commas. The goal applies to the first value."""
    rounds: int = Field(default=15, ge=1)
    """Trials per configuration."""
    seeds: int = Field(default=5, ge=0)
    """Number of seeds for comparing uninterrupted runs with killed and resumed ones. 0 skips this comparison."""

    @field_validator("seeds")
    @classmethod
    def _reject_single_seed(cls, seeds: int) -> int:
        if seeds == 1:
            raise ValueError("0, or at least 2 for a standard deviation")
        return seeds

    def overrides(self, scale: str | None = None) -> list[str]:
        """Return the benchmark's overrides of the default recipe, optionally for another model `scale`."""
        settings = RECOVERY_SCALES[scale or self.scale].recipe_settings()
        settings |= {"workers": self.ranks, "sync.codec": repr(CODEC), "eval.every": 0}
        return [f"{name}={value}" for name, value in settings.items()]


@dataclass(frozen=True)
class TrialTimes:
    """The seconds that a fixed number of steps takes with and without journal and snapshot, per model instance.

    Attributes:
        plain: Without journal or snapshot.
        journal: With the journal.
        snapshot: With the journal, and a snapshot after the first step.
    """

    plain: tuple[float, ...]
    journal: tuple[float, ...]
    snapshot: tuple[float, ...]

    @property
    def journal_share(self) -> float:
        """The relative increase in step time from the journal."""
        return sum(self.journal) / sum(self.plain) - 1.0

    @property
    def one_snapshot(self) -> float:
        """The seconds that one snapshot adds."""
        return (sum(self.snapshot) - sum(self.journal)) / len(self.plain)


@dataclass(frozen=True)
class Round:
    """The CPU and wall-clock times from timing each journal and snapshot configuration once.

    Attributes:
        cpu: CPU time, summed over all ranks and threads.
        wall: Wall-clock time on rank 0.
        waited_s: The time that rank 0 waited for the journal's queue.
    """

    cpu: TrialTimes
    wall: TrialTimes
    waited_s: float

    @property
    def busy(self) -> float:
        """The mean number of cores that training uses."""
        return sum(self.cpu.plain) / sum(self.wall.plain)


@dataclass(frozen=True)
class SeedLosses:
    """One seed's final validation loss without an interruption, and after a kill and a resume.

    Attributes:
        killed_after: The last recorded step of the killed run.
        replayed: What the resumed run reported about its replay.
    """

    seed: int
    loss: float
    loss_after_recovery: float
    killed_after: int
    replayed: str


@dataclass
class RecoveryMeasurements:
    """All measurements of the benchmark.

    Attributes:
        journal_bytes, wire_bytes: Bytes per step and rank.
        trained_per_s, replayed_per_s: Steps per second. Replay includes reading and verification.
    """

    rounds: list[Round]
    journal_bytes: float
    wire_bytes: float
    trained_per_s: float
    replayed_per_s: float
    losses: list[SeedLosses] = field(default_factory=list)


def measure(settings: RecoverySettings, context: Context) -> RecoveryMeasurements:
    """Time the journal, snapshots and a replay, and then compare the losses of resumed and uninterrupted runs.

    Raises:
        ClusterError: If a worker failed.
        StepError: If a run of the loss comparison failed for a reason other than the injected kill.
    """
    measured = run_here(time_recovery, settings, workers=settings.ranks, on_report=ProgressEstimator(context.show))
    with tempfile.TemporaryDirectory(prefix="trainingkit-job-") as folder:
        measured.losses = _compare_losses(settings, Path(folder), context.show)
    return measured


def time_recovery(settings: RecoverySettings, worker: Worker) -> RecoveryMeasurements:
    """Time the journal, snapshots and a replay on this rank. Only wall-clock times differ between ranks."""
    return _RankTimer(settings, worker).run()


class _RankTimer:
    """Times the journal, snapshots and a replay on one rank.

    Two training runs ("instances") alternate short trials without a journal, with one, and with a snapshot as well.
    Identical instances can differ in speed by 1 to 2 %, so only consecutive trials of the same instance are compared.
    Finally, a third trains from its first snapshot and a fourth replays its journal.
    """

    def __init__(self, settings: RecoverySettings, worker: Worker) -> None:
        from trainingkit.trainer.session.session import open_session

        self._settings, self._worker = settings, worker
        self._session = open_session(self._recipe("without"), run=RunFolder(worker.folder / "without"))

    def run(self) -> RecoveryMeasurements:
        cycle = 1 + TRIALS_PER_ROUND * TRIAL_STEPS
        instances = [self._create_instance(f"copy-{number}", every=cycle) for number in range(INSTANCES)]
        for each in instances:  # This aligns the snapshots with the third trial of a round.
            each.train_steps(2 * cycle - (TRIALS_PER_ROUND - 1) * TRIAL_STEPS - 2)
        rounds = []
        for number in range(self._settings.rounds):
            self._worker.report("rounds", number / self._settings.rounds)
            rounds.append(self._time_round(instances))
        for each in instances:
            _journal(each).close()
        return self._time_replay(rounds)

    def _recipe(self, name: str, *more: str) -> Recipe:
        from trainingkit.config.recipe import load_recipe
        from trainingkit_lab.bench.training import ENDLESS_STEPS

        run = [f"run.steps={ENDLESS_STEPS}", f"run.folder={str(self._worker.folder / name)!r}", "run.log_every=0"]
        return load_recipe("default", [*self._settings.overrides(), *run, "snapshot.every=0", *more])

    def _create_instance(self, name: str, *, every: int) -> Training:
        """Create a training run with a journal and its own folder. `every` is the snapshot interval in steps."""
        from trainingkit_lab.bench.training import Training

        run = RunFolder(self._worker.folder / name)
        run.create()
        session = dataclasses.replace(self._session, run=run, attempt=1 + run.metrics(0).exists())
        return Training(session, self._recipe(name, f"snapshot.every={every}", "journal.steps=squeezed"))

    def _time_round(self, instances: Sequence[Training]) -> Round:
        waited_s = sum(_journal(each).waited_s for each in instances)
        plain, journal, snapshot = zip(*map(self._time_trials, instances), strict=True)
        cpu, wall = (
            TrialTimes(*(tuple(times[clock] for times in trials) for trials in (plain, journal, snapshot)))
            for clock in range(2)
        )
        return Round(cpu, wall, waited_s=sum(_journal(each).waited_s for each in instances) - waited_s)

    def _time_trials(self, instance: Training) -> list[tuple[float, float]]:
        """After a warm-up step, time one trial without the journal, one with it, and one with a snapshot too."""
        _journal(instance).write(False)
        instance.train_steps(1)
        plain = self._time_trial(instance)
        _journal(instance).write(True)
        return [plain, self._time_trial(instance), self._time_trial(instance)]

    def _time_trial(self, instance: Training) -> tuple[float, float]:
        """Run a trial, and return the CPU time of all ranks and this rank's wall-clock time."""
        self._barrier()
        cpu_began_s, began_s = time.process_time(), time.perf_counter()
        instance.train_steps(TRIAL_STEPS)
        self._barrier()
        cpu_s = self._mean_over_ranks(time.process_time() - cpu_began_s) * self._settings.ranks
        return cpu_s, time.perf_counter() - began_s

    def _time_replay(self, rounds: list[Round]) -> RecoveryMeasurements:
        """Train past the initial snapshot, then time a second instance that replays those steps."""
        original = self._create_instance("replayed", every=0)
        began_s = time.perf_counter()
        original.train_steps(REPLAY_STEPS)
        trained_per_s = REPLAY_STEPS / self._mean_over_ranks(time.perf_counter() - began_s)
        _journal(original).close()
        journal_bytes = self._mean_over_ranks(_journal(original).written_bytes / REPLAY_STEPS)
        steps = run_records(original.run, StepRecord, self._worker.rank)
        wire_bytes = self._mean_over_ranks(sum(step.wire_bytes for step in steps) / REPLAY_STEPS)
        self._barrier()
        resumed = self._create_instance("replayed", every=0)
        replayed = resumed.kit.replayed
        assert replayed is not None and replayed.steps == REPLAY_STEPS
        replayed_per_s = REPLAY_STEPS / self._mean_over_ranks(replayed.seconds)
        _journal(resumed).close()
        self._barrier()
        return RecoveryMeasurements(rounds, journal_bytes, wire_bytes, trained_per_s, replayed_per_s)

    def _barrier(self) -> None:
        import torch

        torch.distributed.barrier(group=self._session.group)

    def _mean_over_ranks(self, value: float) -> float:
        import torch

        total = torch.tensor([value], dtype=torch.float64)
        torch.distributed.all_reduce(total, group=self._session.group)
        return float(total) / self._settings.ranks


def _journal(instance: Training) -> JournalRecorder:
    assert instance.kit.journal is not None
    return instance.kit.journal


def _compare_losses(settings: RecoverySettings, folder: Path, show: ShowStatus) -> list[SeedLosses]:
    """Run `trainingkit train` twice per seed: uninterrupted, and killed once and resumed."""
    rng, losses = random.Random(0), []
    for seed in range(settings.seeds):
        show(Status("losses", seed / settings.seeds, text=f"seed {seed}: undisturbed, then killed and resumed"))
        baseline, killed = RunFolder(folder / f"baseline-{seed}"), RunFolder(folder / f"killed-{seed}")
        _wait_for_success(_start_training(settings, baseline, seed))
        last_step = _kill_at_random(_start_training(settings, killed, seed), killed, rng)
        _wait_for_success(_start_python(["-m", "trainingkit", "resume", str(killed.root)]))
        plain, recovered = (run_records(run, EvalRecord)[-1].metrics["loss"] for run in (baseline, killed))
        replays = [record.text for record in run_records(killed, EventRecord) if record.event == "replay"]
        replayed = replays[-1].split(" in ")[0] if replays else "nothing"
        losses.append(SeedLosses(seed, plain, recovered, last_step, replayed))
    return losses


def _start_training(settings: RecoverySettings, run: RunFolder, seed: int) -> subprocess.Popen[str]:
    overrides = [*settings.overrides(LOSS_SCALE.get(settings.scale)), f"run.folder={str(run.root)!r}"]
    overrides += [f"run.seed={seed}", f"run.steps={LOSS_STEPS}"]
    overrides += [f"snapshot.every={SNAPSHOT_EVERY}", "journal.steps=squeezed"]
    return _start_python(train_arguments("default", overrides))


def _start_python(arguments: Sequence[str]) -> subprocess.Popen[str]:
    argv = [sys.executable, *arguments]
    return subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, start_new_session=True)


def _wait_for_success(process: subprocess.Popen[str]) -> None:
    _, stderr = process.communicate(timeout=DEADLINE_S)
    if process.returncode != 0:
        problem = f"A benchmark run exited with code {process.returncode}."
        raise StepError(problem, field="bench recovery", next_step=stderr.strip())


def _kill_at_random(process: subprocess.Popen[str], run: RunFolder, rng: random.Random) -> int:
    """Kill all processes of a run after a random step, and return the last recorded step."""
    step, deadline = rng.randint(*KILL_BETWEEN), time.monotonic() + DEADLINE_S
    while _last_step(run) < step and process.poll() is None and time.monotonic() < deadline:
        time.sleep(POLL_S)
    time.sleep(rng.random() * KILL_JITTER_S)
    if process.poll() is not None:
        raise StepError(
            "A benchmark run exited before the step at which it was to be killed.",
            field="bench recovery",
            found=f"step {_last_step(run)}, exit code {process.returncode}",
            expected=f"a run that is still training after step {step}",
            next_step=process.communicate()[1].strip() or "Look at its logs, then run the benchmark again.",
        )
    root = psutil.Process(process.pid)
    for each in [root, *root.children(recursive=True)]:
        each.kill()
    process.communicate()
    return _last_step(run)


def _last_step(run: RunFolder) -> int:
    return max((record.step for record in run_records(run, StepRecord)), default=0)


def summarize(settings: RecoverySettings, measured: RecoveryMeasurements) -> Result:
    """Build the checks and one row per snapshot interval and seed."""
    checks = [
        make_check("cpu_overhead", cpu_overhead(measured.rounds, settings.intervals[0]), OVERHEAD_GOAL),
        make_check("replay_rate", measured.replayed_per_s / measured.trained_per_s, RATE_GOAL),
        make_check("journal_vs_wire", measured.journal_bytes / measured.wire_bytes, BYTES_GOAL),
    ]
    if measured.losses:
        plain = [each.loss for each in measured.losses]
        distance = max(abs(each.loss_after_recovery - statistics.mean(plain)) for each in measured.losses)
        sigmas = distance / statistics.stdev(plain)
        checks.append(make_check("loss_sigmas", sigmas, SIGMA_GOAL, unit="standard deviations"))
    rows = [_overhead_row(measured.rounds, interval_s) for interval_s in settings.intervals]
    rows += map(dataclasses.asdict, measured.losses)
    facts = {
        "ranks": settings.ranks,
        "scale": settings.scale,
        "codec": CODEC,
        "journal_bytes_per_step": round(measured.journal_bytes),
        "wire_bytes_per_step": round(measured.wire_bytes),
        "trained_steps_per_s": measured.trained_per_s,
        "replayed_steps_per_s": measured.replayed_per_s,
        "replayed_steps": REPLAY_STEPS,
    }
    return make_result("recovery", checks=checks, rows=rows, facts=facts, notes=NOTES)


def cpu_overhead(rounds: Sequence[Round], interval_s: float) -> Interval:
    """Return the CPU time of the journal and of a snapshot every `interval_s`, relative to training.

    Each term is a median over repeated timings. A median of their sums would hide the snapshot's cost in the noise.
    """
    columns = [[r.cpu.journal_share for r in rounds], [r.cpu.one_snapshot for r in rounds], [r.busy for r in rounds]]
    return figure_interval(columns, lambda journal, snapshot, busy: journal + snapshot / (busy * interval_s))


def _overhead_row(rounds: Sequence[Round], interval_s: float) -> dict[str, Any]:
    overhead = cpu_overhead(rounds, interval_s)
    wall = [[each.wall.journal_share for each in rounds], [each.wall.one_snapshot for each in rounds]]
    wall_overhead = figure_interval(wall, lambda journal, snapshot: journal + snapshot / interval_s)
    return {
        "snapshot_every_s": interval_s,
        "rounds": len(rounds),
        "cpu_overhead": round(overhead.value, 4),
        **({"low": round(overhead.low, 4), "high": round(overhead.high, 4)} if len(rounds) >= MIN_SAMPLES else {}),
        "wall_overhead": round(wall_overhead.value, 4),
        "journal_share": round(statistics.median(each.cpu.journal_share for each in rounds), 4),
        "snapshot_cpu_s": round(statistics.median(each.cpu.one_snapshot for each in rounds), 4),
        "waited_s": round(sum(each.waited_s for each in rounds), 4),
    }


BENCHMARK = Benchmark(RecoverySettings, measure, summarize, smallest="--scale tiny --ranks 2 --rounds 1 --seeds 0")
