"""The workers of `bench balance`, which build the contenders and time them under changing CPU limits."""

from __future__ import annotations

import json
import os
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from trainingkit.cluster.rank import ALONE
from trainingkit.core import decisions
from trainingkit.core.files import cache_folder
from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit_lab.bench.scales import BALANCE_SCALES
from trainingkit_lab.bench.suite.balance.scenario import (
    ADAPTING_STEPS,
    ALONE_S,
    AUTO,
    CHATS,
    CONTENDERS,
    DEALT,
    EQUAL,
    EVEN_BATCH,
    EVEN_TRIAL_STEPS,
    EVEN_WEIGHT,
    LOCAL_STEPS,
    MAX_MEASURING_STEPS,
    MAX_STAGE_CORES,
    MICRO_BATCHES,
    STAGE_MODEL,
    STAGE_ROUNDS,
    STAGE_SEQ,
    STAGE_SPEEDS,
    STARTING_S,
    TEACHING_STEPS,
    TEXT,
    WARM_UP_STEPS,
    BalanceSettings,
    Scenario,
    StageTimes,
    parse_speeds,
)
from trainingkit_lab.bench.workers import Worker
from trainingkit_lab.cpucap import CpuCap, capped

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe
    from trainingkit.trainer.session.session import Session
    from trainingkit_lab.bench.suite.balance.training import BalancedTraining


def time_scenarios(settings: BalanceSettings, worker: Worker) -> list[Scenario]:
    """Measure each ratio of worker speeds in turn. The same training runs continue while the CPU limits change."""
    use_own_cache(worker)
    rank, rows = _BalancedRank(settings, worker), parse_speeds(settings.speeds)
    weights = [EVEN_WEIGHT if len(set(speeds)) == 1 else 1.0 for speeds in rows]
    with capped(os.getpid(), settings.caps(rows[0], EQUAL)[worker.rank]) as cap:
        for speeds, weight in zip(rows, accumulate(weights), strict=True):
            rank.measure(speeds, cap, end_s=60 * settings.scenario_minutes * weight / sum(weights))
    return rank.scenarios


def use_own_cache(worker: Worker) -> None:
    """Use a private cache, so that later runs do not reuse throttled host speeds. The Hub cache is still shared."""
    os.environ.setdefault("HF_HOME", str(cache_folder("").parent / "huggingface"))
    os.environ["XDG_CACHE_HOME"] = str(worker.folder / "cache")


class _BalancedRank:
    """Holds one rank's training runs, one per contender. The runs share a session.

    The contenders in `_warm_started` restart in each scenario, with the worker speeds that a run of another
    model has cached. The others continue from one scenario to the next.
    """

    def __init__(self, settings: BalanceSettings, worker: Worker) -> None:
        from trainingkit.trainer.session.session import open_session
        from trainingkit_lab.bench.suite.finetune.workload import write_default_chats

        self.scenarios: list[Scenario] = []
        self._settings, self._worker, self._on_chats = settings, worker, settings.workload == CHATS
        self._began_s = time.monotonic() - STARTING_S
        self._chats = settings.data or str(worker.folder / "chats.jsonl")
        if self._on_chats and settings.data is None:
            write_default_chats(own := worker.folder / f"chats-{worker.rank}.jsonl")
            own.replace(self._chats)
        self._session = open_session(self._recipe(EQUAL), run=RunFolder(worker.folder / "meeting"))
        self._with_first_split = [name for name in (AUTO, *DEALT) if name in settings.contenders]
        self._warm_started = [name for name in self._with_first_split if self._on_chats or name != AUTO]
        names = [name for name in settings.trial_steps() if name not in self._warm_started]
        self._trainings = {name: self._make_run(name, name) for name in names if name in CONTENDERS}
        if worker.rank < settings.ranks - 1:
            others = self._subset_session(settings.ranks - 1)
            self._trainings |= {n: self._make_run(n, n, session=others) for n in names if n not in CONTENDERS}
        for training in () if self._on_chats else self._trainings.values():
            training.train_steps(LOCAL_STEPS)

    def measure(self, speeds: list[float], cap: CpuCap, *, end_s: float) -> None:
        """Measure the workers' individual speeds, let the balancer adapt, then run trials until `end_s`."""
        adapts = AUTO in self._trainings and AUTO not in self._warm_started
        scenario = Scenario(speeds, first_step=self._trainings[AUTO].kit.step_number if adapts else 0)
        self.scenarios.append(scenario)
        cap.change(1.0)  # Building a run is not measured.
        if len(set(speeds)) == 1:
            folder, batch = f"short-{len(self.scenarios)}", [] if self._on_chats else [f"batch.size={EVEN_BATCH}"]
            short = {name: self._make_run(name, f"{folder}/{name}", *batch) for name in EVEN_TRIAL_STEPS}
            for training in short.values():
                training.train_steps(ADAPTING_STEPS)
            self._run_rounds(scenario, short, EVEN_TRIAL_STEPS, cap, end_s, max_rounds=None)
            return
        if self._with_first_split:
            self._worker.report(f"training another model at {scenario.name}", 0.0)
            self._start_with_cached_speeds(scenario, cap)
        self._worker.report(f"each worker alone at {scenario.name}", 0.0)
        self._measure_worker_speeds(scenario, cap)
        self._worker.report(f"balancing at {scenario.name}", 0.0)
        steps = self._settings.trial_steps()
        for contender in (name for name in steps if name != EQUAL or self._on_chats):
            cap.change(self._settings.caps(speeds, contender)[self._worker.rank])
            self._time_trial(self._trainings.get(contender), self._adapting_steps(contender, speeds))
        self._run_rounds(scenario, self._trainings, steps, cap, end_s, max_rounds=self._settings.rounds)

    def _adapting_steps(self, contender: str, speeds: Sequence[float]) -> int:
        """Return the number of untimed steps in which a contender warms up and adapts its batch split."""
        if contender == EQUAL:
            return 1
        rivals_are_balanced = len(set(sorted(speeds)[1:])) == 1 and len(self.scenarios) == 1
        base_name = contender.partition(" ")[0]
        is_balanced = base_name in self._warm_started if self._on_chats else contender not in CONTENDERS
        return WARM_UP_STEPS if rivals_are_balanced and is_balanced else ADAPTING_STEPS

    def _start_with_cached_speeds(self, scenario: Scenario, cap: CpuCap) -> None:
        """Cache the workers' speeds by training another model, then record each contender's initial batch split."""
        from trainingkit_lab.bench.suite.balance.training import BalancedTraining

        number, sizes = len(self.scenarios), BALANCE_SCALES[self._settings.scale].model
        other = f"model.layers={max(1, sizes['layers'] // 2)}", f"model.feed_forward={3 * sizes['hidden'] // 2}"
        session = self._session_with_folder(self._session, f"other-{number}")
        teacher = BalancedTraining(session, self._recipe(AUTO, *other, workload=TEXT))
        cap.change(self._settings.caps(scenario.speeds, AUTO)[self._worker.rank])
        teacher.train_steps(TEACHING_STEPS)
        cap.change(1.0)
        teacher.close()
        for name in self._with_first_split:
            training = self._make_run(name, f"taught-{number}-{name}")
            scenario.first_split[name] = training.first_split()
            if name not in self._warm_started:
                training.close()
                continue
            if name in self._trainings:
                self._trainings[name].close()
            self._trainings[name] = training

    def _recipe(self, contender: str, *overrides: str, workload: str | None = None) -> Recipe:
        from trainingkit.config.recipe import load_recipe, source_overrides
        from trainingkit_lab.bench.training import ENDLESS_STEPS

        settings = self._settings.model_copy(update={"workload": workload or self._settings.workload})
        overrides = (*settings.overrides(contender), f"run.steps={ENDLESS_STEPS}", *overrides)
        if settings.workload == TEXT:
            return load_recipe("default", overrides)
        return load_recipe(
            "finetune", [*source_overrides("finetune", model=settings.model, data=self._chats), *overrides]
        )

    def _make_run(
        self, contender: str, folder: str, *overrides: str, session: Session | None = None
    ) -> BalancedTraining:
        from trainingkit_lab.bench.suite.balance.training import BalancedTraining

        session = self._session_with_folder(session or self._session, folder)
        return BalancedTraining(session, self._recipe(contender, *overrides), as_trainer=self._on_chats)

    def _session_with_folder(self, session: Session, folder: str) -> Session:
        run = RunFolder(self._worker.folder / folder)
        run.create()
        return replace(session, run=run)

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

    def _measure_worker_speeds(self, scenario: Scenario, cap: CpuCap) -> None:
        """Measure each worker's samples per second, first with the others idle and then with all busy."""
        from trainingkit.cluster.garbage_collection import freeze_gc
        from trainingkit.trainer.loop.loop import STEPS_BEFORE_GC_FREEZE

        rank, ranks, speeds = self._worker.rank, self._settings.ranks, scenario.speeds
        samples = max(1, round(self._recipe(EQUAL).samples_per_step(ranks) * speeds[rank] / sum(speeds)))
        overrides = f"batch.{'global' if self._on_chats else 'size'}={samples}", "workers=1"
        folder = f"alone-{len(self.scenarios)}-{rank}"
        training = self._make_run(EQUAL, folder, *overrides, session=self._subset_session(1))
        training.train_steps(2 if self._on_chats else STEPS_BEFORE_GC_FREEZE)
        freeze_gc()  # Each run does this once, and the first time takes a throttled worker seconds.
        cap.change(self._settings.caps(speeds, EQUAL)[rank])

        def samples_per_s() -> float:
            training.train_steps(0 if self._on_chats else 1)
            trained, began_s = [], time.perf_counter()
            while len(trained) < 3 or time.perf_counter() - began_s < ALONE_S:
                trained.append(training.train_steps(1))
            return sum(trained) / (time.perf_counter() - began_s)

        self._all_gather(None)
        scenario.alone = [self._all_gather(samples_per_s() if each == rank else None)[each] for each in range(ranks)]
        scenario.apart = self._all_gather(samples_per_s())

    def _run_rounds(
        self,
        scenario: Scenario,
        trainings: Mapping[str, BalancedTraining],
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
            if scenario.alone and AUTO in steps and AUTO not in self._warm_started:
                scenario.shares = self._batch_splits(scenario.first_step)
            scenario.final_split = {name: trainings[name].split() for name in scenario.first_split}
            self._worker.save(self.scenarios)
            longest_s, rounds = max(longest_s, self._elapsed_s - began_s), rounds + 1

    def _time_trial(self, training: BalancedTraining | None, steps: int) -> tuple[float, float]:
        """Run a trial, and return total samples per second and the mean fraction of time spent waiting.

        Args:
            training: None on a rank that the contender leaves out.
        """
        import torch.distributed as dist

        dist.barrier(group=self._session.group)
        own = None if training is None else training.time_steps(steps)
        began, ended, hides, samples, stalls_s = zip(*filter(None, self._all_gather(own)), strict=True)
        # All workers read the same clock. Hidden steps are timed from the slowest worker's start to its end.
        seconds = max(ended) - (max(began) if any(hides) else min(began))
        return samples[0] / seconds, statistics.fmean(stalls_s) / seconds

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
    from trainingkit.cluster.messages import all_gather_json, broadcast_json
    from trainingkit.trainer.balance.stages import SPEEDS_CHOICE
    from trainingkit_lab.bench.training import FixedBatchTraining, decoder_recipe, own_records

    def start(name: str, balance: str) -> FixedBatchTraining:
        overrides = {"parallel.pipeline": len(STAGE_SPEEDS), "parallel.micro_batches": MICRO_BATCHES}
        overrides |= {"batch.size": MICRO_BATCHES, "balance": balance}
        return FixedBatchTraining(decoder_recipe(worker.folder, name, overrides, model=STAGE_MODEL, seq=STAGE_SEQ))

    use_own_cache(worker)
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
