"""Measure the speedup from splitting batches by worker speed on unequal machines.

Local workers are limited to fractions of a core, which needs root and cgroups v1 or v2. Three configurations
alternate in the same processes: an equal batch split, a split by measured speed, and the latter with local steps,
every(4). Both balanced ones are also timed without the slowest worker. Worker speeds change during the run. On two
cores, confidence intervals need about five minutes per scenario.

Examples:
  trainingkit bench balance --json balance.json
  trainingkit bench balance --speeds 1:1,3:1 --minutes 2
"""

from __future__ import annotations

import json
import os
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field, field_validator

from trainingkit.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.scales import BALANCE_SCALES
from trainingkit.bench.stats import Interval, median_interval, median_ratio
from trainingkit.bench.workers import TimeLimit, Worker, run_here
from trainingkit.cluster.cpucap import CpuCap, capped
from trainingkit.cluster.rank import ALONE
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ProgressEstimator

if TYPE_CHECKING:
    from trainingkit.bench.training import Training
    from trainingkit.config.recipe import Recipe
    from trainingkit.trainer.session.session import Session

EQUAL, AUTO, LOCAL = "off", "auto", "every"
"""The contenders: equal batches, automatic balancing, and automatic balancing with local steps."""
WITHOUT_SLOWEST = {AUTO: "auto without slowest", LOCAL: "every without slowest"}
"""The rival of each balanced contender: the same settings and global batch, on all workers but the slowest."""
LOCAL_STEPS = 4
TRIAL_STEPS = {EQUAL: 1, AUTO: 4, WITHOUT_SLOWEST[AUTO]: 4, LOCAL: LOCAL_STEPS, WITHOUT_SLOWEST[LOCAL]: LOCAL_STEPS}
ADAPTING_STEPS = 12
MAX_ROUNDS = 8
ALONE_S = 4.0
"""The minimum time for measuring a worker on its own."""
STARTING_S = 20.0
"""Time reserved for worker startup and the last round, since the time limit covers the whole command."""
EVEN_BATCH, EVEN_TRIAL_STEPS = 4, {EQUAL: 2, AUTO: 2}
"""The batch size per worker and the trials at equal speeds. Short steps expose the overhead of balancing."""
EVEN_WEIGHT = 0.5
"""The time given to a scenario with equal speeds, relative to one with unequal speeds."""
MIN_IDEAL_GAIN = 2.5
"""The `vs_equal_split` goal applies if ideal throughput is at least this multiple of an equal split's."""
NOTES = [
    "Workers are processes limited to a fraction of a core. The ideal throughput is the sum of what each worker "
    "reaches while the others are idle. of_ideal is the balanced throughput, including communication, divided by the "
    "ideal.",
    "vs_dropping_slowest compares with the same balanced run on all workers but the slowest, at the same global batch.",
    "of_apart compares with workers that train independently at the same time. CPUs that share caches and arithmetic "
    "units slow each other down, which no batch split can make up for.",
    "mean_idle is the fraction of time spent waiting, averaged over workers. steps_to_balance counts the steps from "
    "a change in speeds until the batch split allows 90 % of the final throughput; it has no interval.",
]

# The comparison of pipeline partitions.
STAGES_SHARE = 0.08
"""The fraction of the time limit that is reserved for it."""
STAGE_SPEEDS = (2.0, 1.0)
MAX_STAGE_CORES = 0.9
"""The CPU limit of the faster stage is at most this, because workers are single-threaded."""
STAGE_MODEL = {"layers": 12, "hidden": 128, "feed_forward": 352, "heads": 4, "kv_heads": 4}
STAGE_SEQ = 128
MICRO_BATCHES = 8
"""Micro-batches per step. Each holds one sample."""
MAX_MEASURING_STEPS, STAGE_ROUNDS = 40, 7
STAGES_NOTE = (
    "2:1 stages: two workers form a pipeline. Equal uses the default partition of blocks; balanced partitions them "
    "by the speeds measured in the first run. The ideal assumes no pipeline bubble, so it cannot be reached."
)


class BalanceSettings(Settings):
    """The options of `bench balance`."""

    speeds: tuple[str, ...] = Field(default=("1:1:1:1", "4:4:4:1", "4:3:2:1"), min_length=1)
    """Relative worker speeds, such as 3:1. Separate successive scenarios with commas."""
    cores: float = Field(default=1.2, gt=0)
    """CPU cores shared by all workers. Leave some of the host's capacity free."""
    codec: str = "none"
    """Gradient codec."""
    scale: Annotated[str, one_of(BALANCE_SCALES)] = "full"
    """"full": a decoder of 0.9 M parameters, 24 x 64 bytes for each worker. "tiny": for a quick test."""
    minutes: float = Field(default=7.5, gt=0)
    """Total time limit."""
    stages: bool = True
    """Also compare pipeline partitions on two workers with speeds 2:1."""

    @field_validator("speeds")
    @classmethod
    def _validate_speeds(cls, speeds: tuple[str, ...]) -> tuple[str, ...]:
        rows = parse_speeds(speeds)
        if min(len(row) for row in rows) < 2 or len({len(row) for row in rows}) > 1:
            raise ValueError("the same number of workers in each scenario, two or more")
        if not all(0 < speed < float("inf") for row in rows for speed in row):
            raise ValueError("worker speeds above 0")
        return speeds

    @property
    def ranks(self) -> int:
        """The number of worker processes."""
        return len(parse_speeds(self.speeds)[0])

    @property
    def scenario_minutes(self) -> float:
        """The time limit of all scenarios together."""
        return self.minutes * (1 - STAGES_SHARE if self.stages else 1)

    def caps(self, speeds: Sequence[float], contender: str) -> list[float]:
        """Return each worker's CPU limit in cores. If `contender` omits the slowest worker, its limit comes last."""
        caps = [self.cores * speed / sum(speeds) for speed in speeds]
        if contender in WITHOUT_SLOWEST.values():
            caps.append(caps.pop(caps.index(min(caps))))
        return caps

    def overrides(self, contender: str) -> list[str]:
        """Return a contender's overrides of the default recipe."""
        scale = BALANCE_SCALES[self.scale]
        workers = self.ranks - 1 if contender in WITHOUT_SLOWEST.values() else self.ranks
        values = scale.recipe_settings()
        values |= {"batch.size": round(scale.batch_size * self.ranks / workers), "workers": workers}
        codec = f"every({LOCAL_STEPS})|{self.codec}" if contender in (LOCAL, WITHOUT_SLOWEST[LOCAL]) else self.codec
        values |= {"balance": repr("off" if contender == EQUAL else "auto"), "sync.codec": repr(codec)}
        values |= {"eval.every": 0, "snapshot.every": 0, "run.log_every": 0}
        return [f"{name}={value}" for name, value in values.items()]


def parse_speeds(scenarios: Sequence[str]) -> list[list[float]]:
    """Parse ratios such as "4:4:4:1", or raise ConfigError."""
    try:
        return [[float(speed) for speed in scenario.split(":")] for scenario in scenarios]
    except ValueError:
        raise ConfigError(
            "`--speeds` cannot be parsed.",
            field="--speeds",
            found=",".join(scenarios),
            expected="one speed per worker separated by colons, with commas between scenarios",
            next_step="For example: --speeds 4:4:4:1,4:3:2:1",
        ) from None


@dataclass
class Scenario:
    """The measurements at one ratio of CPU limits.

    Attributes:
        alone: Each worker's samples per second while the others are idle. Empty if all speeds are equal.
        apart: The same while all workers train concurrently without communication.
        rates: Total samples per second, by contender and timing trial.
        idle: The fraction of a step spent waiting, by contender and timing trial.
        first_step: The step of the "auto" contender at which the speeds changed.
        shares: Each later rebalancing, as the step and the per-worker batch sizes.
    """

    speeds: list[float]
    alone: list[float] = field(default_factory=list)
    apart: list[float] = field(default_factory=list)
    rates: dict[str, list[float]] = field(default_factory=dict)
    idle: dict[str, list[float]] = field(default_factory=dict)
    first_step: int = 0
    shares: list[tuple[int, list[int]]] = field(default_factory=list)

    @property
    def name(self) -> str:
        """The ratio of the CPU limits, such as "4:4:4:1"."""
        return ":".join(f"{speed:g}" for speed in self.speeds)

    @property
    def ideal(self) -> float:
        """Total samples per second without any waiting."""
        return sum(self.alone)

    @property
    def measured_speeds(self) -> str:
        """The ratio of the workers' measured speeds, in multiples of the slowest."""
        return ":".join(f"{rate / min(self.alone):.1f}" for rate in self.alone)

    def speedup(self, contender: str, rival: str) -> Interval:
        """Return the median ratio of `contender`'s throughput to `rival`'s, over paired timing trials."""
        return median_ratio(self.rates[contender], self.rates[rival])

    def steps_to_balance(self) -> int:
        """Count the steps after worker speeds change until the batch split reaches 90 % of its final throughput."""
        if not self.shares:
            return 0
        wanted = 0.9 * self._throughput(self.shares[-1][1])
        return next(step for step, shares in self.shares if self._throughput(shares) >= wanted) - self.first_step

    def _throughput(self, batch_sizes: list[int]) -> float:
        """Predict the samples per second for given batch sizes from the workers' individual speeds."""
        return sum(batch_sizes) / max(count / rate for count, rate in zip(batch_sizes, self.alone, strict=True))


@dataclass
class StageTimes:
    """The measurements of the equal and the balanced pipeline partition.

    Attributes:
        partitions: Both partitions, as the tables of `StagePartition`.
        equal_s, balanced_s: The step time in each timing trial.
        compute_s: Each worker's compute time per step in the equal partition.
    """

    partitions: list[dict[str, Any]]
    equal_s: list[float]
    balanced_s: list[float]
    compute_s: list[float]


@dataclass(frozen=True)
class Measurements:
    """The results of `bench balance`, and whether the time limit or Ctrl-C ended it early."""

    limit: TimeLimit
    scenarios: list[Scenario]
    stages: StageTimes | None = None


def measure(settings: BalanceSettings, context: Context) -> Measurements:
    """Time the scenarios until the time limit, and then the pipeline partitions."""
    scenarios, pace = None, ProgressEstimator(context.show)
    with TimeLimit(settings.scenario_minutes) as limit:
        scenarios = run_here(time_scenarios, settings, workers=settings.ranks, on_report=pace)
    if not (scenarios := scenarios or limit.partial):
        raise KeyboardInterrupt
    if not settings.stages or limit.stopped:
        return Measurements(limit, scenarios)
    stages = run_here(time_stages, settings, workers=len(STAGE_SPEEDS), on_report=pace)
    return Measurements(limit, scenarios, stages)


def time_scenarios(settings: BalanceSettings, worker: Worker) -> list[Scenario]:
    """Measure each ratio of worker speeds in turn. The same training runs continue while the CPU limits change."""
    os.environ["XDG_CACHE_HOME"] = str(worker.folder / "cache")  # Later runs must not take a limit for a host's speed.
    rank, rows = _BalancedRank(settings, worker), parse_speeds(settings.speeds)
    weights = [EVEN_WEIGHT if len(set(speeds)) == 1 else 1.0 for speeds in rows]
    with capped(os.getpid(), settings.caps(rows[0], EQUAL)[worker.rank]) as cap:
        for speeds, weight in zip(rows, accumulate(weights), strict=True):
            rank.measure(speeds, cap, end_s=60 * settings.scenario_minutes * weight / sum(weights))
    return rank.scenarios


class _BalancedRank:
    """Holds one rank's training runs, one per contender. The runs share a session."""

    def __init__(self, settings: BalanceSettings, worker: Worker) -> None:
        from trainingkit.trainer.session.session import open_session

        self.scenarios: list[Scenario] = []
        self._settings, self._worker = settings, worker
        self._began_s = time.monotonic() - STARTING_S
        self._session = open_session(self._recipe(EQUAL), run=RunFolder(worker.folder / "meeting"))
        self._trainings = {name: self._make_run(name, name) for name in (EQUAL, AUTO, LOCAL)}
        if worker.rank < settings.ranks - 1:
            others = self._subset_session(settings.ranks - 1)
            self._trainings |= {name: self._make_run(name, name, session=others) for name in WITHOUT_SLOWEST.values()}
        for training in self._trainings.values():
            training.train_steps(LOCAL_STEPS)

    def measure(self, speeds: list[float], cap: CpuCap, *, end_s: float) -> None:
        """Measure the workers' individual speeds, let the balancer adapt, then run trials until `end_s`."""
        scenario = Scenario(speeds, first_step=self._trainings[AUTO].kit.step_number)
        self.scenarios.append(scenario)
        cap.change(1.0)  # Building a run is not measured.
        if len(set(speeds)) == 1:
            folder, batch = f"short-{len(self.scenarios)}", f"batch.size={EVEN_BATCH}"
            short = {name: self._make_run(name, f"{folder}/{name}", batch) for name in EVEN_TRIAL_STEPS}
            for training in short.values():
                training.train_steps(ADAPTING_STEPS)
            self._run_rounds(scenario, short, EVEN_TRIAL_STEPS, cap, end_s, max_rounds=None)
            return
        self._worker.report(f"each worker alone at {scenario.name}", 0.0)
        self._measure_alone(scenario, cap)
        self._worker.report(f"balancing at {scenario.name}", 0.0)
        for contender in (AUTO, LOCAL, *WITHOUT_SLOWEST.values()):
            cap.change(self._settings.caps(speeds, contender)[self._worker.rank])
            self._time_trial(self._trainings.get(contender), ADAPTING_STEPS)
        self._run_rounds(scenario, self._trainings, TRIAL_STEPS, cap, end_s, max_rounds=MAX_ROUNDS)

    def _recipe(self, contender: str, *overrides: str) -> Recipe:
        from trainingkit.bench.training import ENDLESS_STEPS
        from trainingkit.config.recipe import load_recipe

        return load_recipe("default", [*self._settings.overrides(contender), f"run.steps={ENDLESS_STEPS}", *overrides])

    def _make_run(self, contender: str, folder: str, *overrides: str, session: Session | None = None) -> Training:
        from trainingkit.bench.training import Training

        run = RunFolder(self._worker.folder / folder)
        run.create()
        return Training(replace(session or self._session, run=run), self._recipe(contender, *overrides))

    def _subset_session(self, ranks: int) -> Session:
        """Return a session for the first `ranks` ranks, which must all call this. With 1, this rank runs alone."""
        from trainingkit.cluster.disks import Disks
        from trainingkit.cluster.groups import new_group

        session, names = self._session, ("group", "control_group", "snapshot_group")
        if ranks == 1:
            return replace(session, place=ALONE, disks=Disks.single(), **dict.fromkeys(names))
        groups = {name: new_group(range(ranks), self._recipe(EQUAL).sync.timeout_s) for name in names}
        place = replace(session.place, world_size=ranks, local_world_size=ranks)
        return replace(session, place=place, disks=Disks.single(session.rank, ranks), **groups)

    def _measure_alone(self, scenario: Scenario, cap: CpuCap) -> None:
        """Measure each worker's samples per second, first with the others idle and then with all busy."""
        from trainingkit.trainer.loop.loop import STEPS_BEFORE_GC_FREEZE

        rank, ranks, speeds = self._worker.rank, self._settings.ranks, scenario.speeds
        samples = max(1, round(self._trainings[EQUAL].recipe.batch.size * ranks * speeds[rank] / sum(speeds)))
        folder, overrides = f"alone-{len(self.scenarios)}-{rank}", (f"batch.size={samples}", "workers=1")
        training = self._make_run(EQUAL, folder, *overrides, session=self._subset_session(1))
        # The last of these collects garbage, which takes a throttled worker seconds.
        training.train_steps(STEPS_BEFORE_GC_FREEZE)
        cap.change(self._settings.caps(speeds, EQUAL)[rank])

        def samples_per_s() -> float:
            training.train_steps(1)
            steps, began_s = 0, time.perf_counter()
            while steps < 3 or time.perf_counter() - began_s < ALONE_S:
                training.train_steps(1)
                steps += 1
            return samples * steps / (time.perf_counter() - began_s)

        self._all_gather(None)
        scenario.alone = [self._all_gather(samples_per_s() if each == rank else None)[each] for each in range(ranks)]
        scenario.apart = self._all_gather(samples_per_s())

    def _run_rounds(
        self,
        scenario: Scenario,
        trainings: Mapping[str, Training],
        steps: Mapping[str, int],
        cap: CpuCap,
        end_s: float,
        *,
        max_rounds: int | None,
    ) -> None:
        """Time all contenders repeatedly, reversing their order each time, and save the results after each pass."""
        longest_s, rounds = 0.0, 0
        while rounds != max_rounds and (rounds == 0 or max(self._all_gather(self._elapsed_s + longest_s)) < end_s):
            began_s = self._elapsed_s
            self._worker.report(f"timing at {scenario.name}", min(1.0, began_s / end_s))
            for contender in list(steps)[:: -1 if rounds % 2 else 1]:
                cap.change(self._settings.caps(scenario.speeds, contender)[self._worker.rank])
                rate, idle = self._time_trial(trainings.get(contender), steps[contender])
                scenario.rates.setdefault(contender, []).append(rate)
                scenario.idle.setdefault(contender, []).append(idle)
            if scenario.alone:
                scenario.shares = self._batch_splits(scenario.first_step)
            self._worker.save(self.scenarios)
            longest_s, rounds = max(longest_s, self._elapsed_s - began_s), rounds + 1

    def _time_trial(self, training: Training | None, steps: int) -> tuple[float, float]:
        """Run a trial, and return total samples per second and the mean fraction of time spent waiting.

        Args:
            training: None on a rank that the contender leaves out.
        """
        import torch.distributed as dist

        from trainingkit.bench.training import own_records

        dist.barrier(group=self._session.group)
        began_s = time.perf_counter()
        if training is not None:
            training.train_steps(steps)
        seconds = max(self._all_gather(0.0 if training is None else time.perf_counter() - began_s))
        own = None
        if training is not None:
            records = own_records(training.kit, StepRecord)[-steps:]
            own = training.recipe.batch.size * steps, sum(each.phases.get("stall", 0.0) for each in records)
        samples, stalls_s = zip(*filter(None, self._all_gather(own)), strict=True)
        return sum(samples) / seconds, statistics.fmean(stalls_s) / seconds

    def _batch_splits(self, since: int) -> list[tuple[int, list[int]]]:
        """Return the batch split of the "auto" contender at step `since`, and each later one."""
        training = self._trainings[AUTO]
        rows = decisions.read(training.run.decisions)
        splits = [(int(row["step"]), [*row["value"]]) for row in rows if row.get("choice") == "balance"]
        earlier = [[training.recipe.batch.size] * self._settings.ranks, *(s for step, s in splits if step <= since)]
        return [(since, earlier[-1]), *((step, shares) for step, shares in splits if step > since)]

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    def _all_gather(self, value: Any) -> list[Any]:
        """Wait for all ranks, and return their values."""
        from trainingkit.cluster.messages import all_gather_json

        assert self._session.group is not None
        return all_gather_json(value, self._session.group)


def time_stages(settings: BalanceSettings, worker: Worker) -> StageTimes:
    """Time equal and speed-proportional pipeline stages on two workers.

    The first run measures the speeds with `balance = "auto"`, and the second is partitioned accordingly. Both then
    alternate in the same processes.
    """
    from trainingkit.bench.training import FixedBatchTraining, decoder_recipe, own_records
    from trainingkit.cluster.messages import all_gather_json, broadcast_json
    from trainingkit.trainer.balance.stages import SPEEDS_CHOICE

    def start(name: str, balance: str) -> FixedBatchTraining:
        overrides = {"parallel.pipeline": len(STAGE_SPEEDS), "parallel.micro_batches": MICRO_BATCHES}
        overrides |= {"batch.size": MICRO_BATCHES, "balance": balance}
        return FixedBatchTraining(decoder_recipe(worker.folder, name, overrides, model=STAGE_MODEL, seq=STAGE_SEQ))

    os.environ["XDG_CACHE_HOME"] = str(worker.folder / "cache")  # Later runs must not take a limit for a host's speed.
    equal = start("equal", "auto")
    group, speeds = equal.kit.session.group, []
    assert group is not None
    cores_per_speed = min(settings.cores / sum(STAGE_SPEEDS), MAX_STAGE_CORES / max(STAGE_SPEEDS))
    with capped(os.getpid(), cores_per_speed * STAGE_SPEEDS[worker.rank]):
        for step in range(MAX_MEASURING_STEPS):
            worker.report("measuring stage speeds", step / MAX_MEASURING_STEPS)
            equal.train_steps()
            rows = decisions.read(equal.kit.session.run.decisions)
            decided = next((row["value"] for row in rows if row.get("choice") == SPEEDS_CHOICE), [])
            if speeds := broadcast_json(decided, group):
                break
        balanced = start("balanced", json.dumps(speeds or [1.0] * len(STAGE_SPEEDS)))
        balanced.train_steps()
        seconds: dict[FixedBatchTraining, list[float]] = {equal: [], balanced: []}
        for number in range(STAGE_ROUNDS):
            worker.report("timing pipeline stages", number / STAGE_ROUNDS)
            for training in (equal, balanced) if number % 2 else (balanced, equal):
                seconds[training].append(training.time_steps(group))
    steps = own_records(equal.kit, StepRecord)[-STAGE_ROUNDS:]
    compute_s = statistics.median(step.phases["forward"] + step.phases["backward"] for step in steps)
    stages = [own_records(training.kit, StartRecord)[0].stages for training in (equal, balanced)]
    partitions = [{name: value for name, value in table.items() if name != "place"} for table in stages]
    return StageTimes(partitions, seconds[equal], seconds[balanced], all_gather_json(compute_s, group))


def summarize(settings: BalanceSettings, measured: Measurements) -> Result:
    """Build the checks, and one row for each scenario and for the pipeline."""
    scenarios = measured.scenarios
    checks = [check for scenario in scenarios for check in _scenario_checks(scenario)]
    rows = [_scenario_row(scenario) for scenario in scenarios]
    label = "{0.name} is the ratio of the CPU limits. The measured speeds were {0.measured_speeds}."
    notes = [*(label.format(scenario) for scenario in scenarios if scenario.alone), *NOTES]
    if (stages := measured.stages) is not None:
        rows.append(_stages_row(stages))
        speedup = median_ratio(stages.equal_s, stages.balanced_s)
        checks.append(make_check(f"vs_equal_cut@{rows[-1]['speeds']}", speedup, ">= 1.2"))
        notes.append(STAGES_NOTE)
    facts = {"cores": settings.cores, "scale": settings.scale, "codec": settings.codec}
    result = make_result("balance", checks=checks, rows=rows, facts=facts, notes=notes)
    return measured.limit.annotate(result, "trials and scenarios")


def _scenario_checks(scenario: Scenario) -> list[Check]:
    name, speedup = scenario.name, scenario.speedup(AUTO, EQUAL)
    if len(set(scenario.speeds)) == 1:
        return [make_check(f"vs_plain@{name}", speedup, ">= 0.99")]
    can_gain = scenario.ideal > MIN_IDEAL_GAIN * len(scenario.alone) * min(scenario.alone)
    return [
        *([make_check(f"vs_equal_split@{name}", speedup, ">= 2.3")] if can_gain else []),
        *_throughput_checks(scenario, AUTO, name),
        make_check(f"steps_to_balance@{name}", scenario.steps_to_balance(), "<= 10", unit="steps"),
        *_throughput_checks(scenario, LOCAL, f"{name}, every({LOCAL_STEPS})"),
    ]


def _throughput_checks(scenario: Scenario, contender: str, name: str) -> list[Check]:
    rates = scenario.rates[contender]
    return [
        make_check(f"vs_dropping_slowest@{name}", scenario.speedup(contender, WITHOUT_SLOWEST[contender]), ">= 1.0"),
        make_check(f"of_ideal@{name}", median_interval([rate / scenario.ideal for rate in rates]), ">= 0.95"),
        make_check(f"of_apart@{name}", median_interval([rate / sum(scenario.apart) for rate in rates]), ">= 0.95"),
        make_check(f"mean_idle@{name}", median_interval(scenario.idle[contender]), "<= 0.07"),
    ]


def _scenario_row(scenario: Scenario) -> dict[str, Any]:
    rates = {name: round(statistics.median(by_round), 3) for name, by_round in scenario.rates.items()}
    idle = {name: round(statistics.median(by_round), 4) for name, by_round in scenario.idle.items()}
    return {
        "speeds": scenario.name,
        "measured_speeds": scenario.measured_speeds,
        "alone_per_s": ", ".join(f"{rate:.3g}" for rate in scenario.alone),
        "ideal_per_s": round(scenario.ideal, 3) if scenario.alone else "",
        "apart_per_s": round(sum(scenario.apart), 3) if scenario.apart else "",
        "equal_per_s": rates[EQUAL],
        "balanced_per_s": rates[AUTO],
        "without_slowest_per_s": rates.get(WITHOUT_SLOWEST[AUTO], ""),
        f"every({LOCAL_STEPS})_per_s": rates.get(LOCAL, ""),
        f"every({LOCAL_STEPS})_without_slowest_per_s": rates.get(WITHOUT_SLOWEST[LOCAL], ""),
        "idle_equal": idle[EQUAL],
        "idle_balanced": idle[AUTO],
        f"idle_every({LOCAL_STEPS})": idle.get(LOCAL, ""),
        "shares": ", ".join(map(str, scenario.shares[-1][1])) if scenario.shares else "",
        "rounds": len(scenario.rates[AUTO]),
    }


def _stages_row(stages: StageTimes) -> dict[str, Any]:
    from trainingkit.parallel.stage_partition import StagePartition

    equal, balanced = map(StagePartition.from_table, stages.partitions)
    return {
        "speeds": ":".join(f"{speed:g}" for speed in STAGE_SPEEDS) + " stages",
        "ideal_per_s": round(MICRO_BATCHES * sum(equal.speeds(stages.compute_s, [0, 1])) / sum(equal.work), 3),
        "equal_per_s": round(MICRO_BATCHES / statistics.median(stages.equal_s), 3),
        "balanced_per_s": round(MICRO_BATCHES / statistics.median(stages.balanced_s), 3),
        "shares": f"{balanced} blocks, equal {equal}",
        "rounds": len(stages.equal_s),
    }


BENCHMARK = Benchmark(
    BalanceSettings, measure, summarize, smallest="--speeds 3:1 --scale tiny --minutes 1.5 --no-stages"
)
