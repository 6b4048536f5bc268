"""Read a run folder for `plan --calibrate`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from trainingkit.cluster.channel import printable
from trainingkit.config.recipe import Recipe, load_run_recipe
from trainingkit.core.errors import RunFolderError
from trainingkit.core.records import StartRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.planner.calibration import ObservedHost, ObservedRun, ObservedStep
from trainingkit.planner.layout import Layout
from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.stack import Stack
from trainingkit.sync.auto.levels import PLAIN, Level, read_changes
from trainingkit.sync.build import WARMUP_CODEC
from trainingkit.sync.section import AUTO_CODEC
from trainingkit.trainer.setup.planning import fixed_level, recipe_job

WARMUP_STEPS = 2
"""Steps that are ignored after a start or a change of the codec, because they compile kernels and allocate buffers."""
MIN_STEPS = 4
MAX_STEPS = 200

_Rank = tuple[StartRecord, dict[int, StepRecord]]


def observe_run(run: RunFolder, stack: Stack | None = None) -> ObservedRun:
    """Return the job, layout and step times of a run's latest attempt.

    Raises:
        RunFolderError: If `trainingkit train` did not make the run, or it has too few steps.
        ConfigError, DataError, ModelError: If its recipe, data or model configuration cannot be read.
    """
    recipe = load_run_recipe(run)
    ranks = _read_ranks(run)
    start = ranks[min(ranks)][0]
    level, numbers = _steady_steps(run, recipe, start, set.intersection(*(set(steps) for _, steps in ranks.values())))
    layout = _layout(recipe, start.world_size, level)
    samples = recipe.batch.size * recipe.step.accumulate * layout.dp
    precision = "fp8" if recipe.precision.compute == "fp8" else start.machine.get("compute", "fp32")
    job = recipe_job(recipe, samples, precision, stack)
    complete = len(ranks) == start.world_size
    tokens = {number: sum(steps[number].tokens for _, steps in ranks.values()) for number in numbers}

    def observe(record: StepRecord) -> ObservedStep:
        known = complete and layout.is_plain and tokens[record.step]
        return _observe_step(record, samples * (record.tokens / tokens[record.step] if known else 1 / layout.dp))

    hosts = _hosts([(first, tuple(observe(steps[n]) for n in numbers)) for _, (first, steps) in sorted(ranks.items())])
    if complete:
        return ObservedRun(job, layout, tuple(hosts))
    missing, size = start.world_size - len(ranks), len(hosts[0].ranks)
    for index, at in enumerate(range(0, missing, size), start=1):
        hosts.append(replace(hosts[0], name=f"unrecorded host {index}", ranks=hosts[0].ranks[: missing - at]))
    note = (
        f"This folder has the steps of {len(ranks)} of {start.world_size} ranks. The others are assumed to be equal, "
        "so a slower host appears as a slower link. Hosts exchange their records when they save a snapshot."
    )
    return ObservedRun(job, layout, tuple(hosts), (note,))


def _read_ranks(run: RunFolder) -> dict[int, _Rank]:
    """Return each rank's committed steps, from the latest attempt that has any."""
    attempts: dict[int, dict[int, _Rank]] = {}
    for path in run.metrics_folder.glob("rank-*.jsonl"):
        start = None
        for record in read_records(path)[0]:
            if isinstance(record, StartRecord):
                start = record
            elif isinstance(record, StepRecord) and record.committed and start and record.attempt == start.attempt:
                attempts.setdefault(start.attempt, {}).setdefault(start.rank, (start, {}))[1][record.step] = record
    if not attempts:
        raise _short_run_error(run, 0, MIN_STEPS)
    return attempts[max(attempts)]


def _steady_steps(run: RunFolder, recipe: Recipe, start: StartRecord, recorded: set[int]) -> tuple[Level, list[int]]:
    """Return the latest compression level that lasted long enough, and the numbers of its steps."""
    if recipe.degrees(start.world_size).replicate == 1:
        levels = [(0, Level(PLAIN))]
    elif recipe.sync.codec != AUTO_CODEC:
        levels = [(0, Level(WARMUP_CODEC)), (start.sync.get("warmup_steps", 0), fixed_level(recipe.sync.codec))]
    elif run.decisions.exists():
        levels = [(change.step, change.level) for change in read_changes(run.decisions)]
    else:
        raise RunFolderError(
            "The run's compression levels are unknown, because decisions.jsonl is missing.",
            field="--calibrate",
            found=str(run.root),
            expected="the folder of a finished run, or that of the first host",
            next_step="Calibrate on the host that started the run.",
        )
    end, longest = max(recorded, default=0), 0
    for begin, level in reversed(levels):
        numbers = sorted(n for n in recorded if max(begin, start.start_step) + WARMUP_STEPS + level.tau < n <= end)
        if len(numbers) >= max(MIN_STEPS, 2 * level.every):
            return level, numbers[-max(MAX_STEPS, 2 * level.every) :]
        end, longest = begin, max(longest, len(numbers))
    raise _short_run_error(run, longest, max(MIN_STEPS, 2 * levels[-1][1].every))


def _short_run_error(run: RunFolder, found: int, needed: int) -> RunFolderError:
    return RunFolderError(
        "The run is too short for calibration.",
        field="--calibrate",
        found=f"{found} usable steps in {run.root}",
        expected=f"at least {needed} steps at one compression level, after {WARMUP_STEPS} steps of warm-up",
        next_step=f"Train for {max(30, 2 * needed)} steps without interruption, and calibrate with that run.",
    )


def _layout(recipe: Recipe, world_size: int, level: Level) -> Layout:
    degrees, parallel = recipe.degrees(world_size), recipe.parallel
    layout = Layout(
        tp=degrees.tensor,
        pp=degrees.pipeline,
        dp=degrees.data_ranks,
        ep=parallel.expert,
        micro_batch=recipe.batch.size // (parallel.micro_batches if degrees.pipeline > 1 else 1),
        recompute=parallel.recompute,
        shard=3 if degrees.shard > 1 else 0,
        shard_group=degrees.shard if degrees.shard > 1 else 0,
        codec=level.codec,
        every=level.every,
        tau=level.tau,
    )
    for name in SCHEDULES.names() if degrees.pipeline > 1 else ():
        trained = SCHEDULES.get(name).trained
        if trained is not None and trained.name == parallel.schedule:
            return replace(layout, schedule=name, virtual=trained.chunks)
    return layout


def _observe_step(record: StepRecord, samples: float) -> ObservedStep:
    def total(phases: Mapping[str, float], *names: str) -> float:
        return sum(phases.get(name, 0.0) for name in names)

    return ObservedStep(
        samples=samples,
        step_s=record.step_s,
        compute_s=total(record.phases, "input", "forward", "backward"),
        update_s=total(record.phases, "update"),
        wait_s=total(record.phases, "stall", "wire"),
        codec_s=total(record.phases, "encode", "decode"),
        hidden_codec_s=total(record.hidden, "encode", "decode"),
        other_s=total(record.phases, "other"),
    )


def _hosts(ranks: Sequence[tuple[StartRecord, tuple[ObservedStep, ...]]]) -> list[ObservedHost]:
    """Group consecutive ranks by host. The local rank separates cloned machines that have the same name."""
    groups: list[tuple[StartRecord, list[tuple[ObservedStep, ...]]]] = []
    for start, steps in ranks:
        if not groups or start.host != groups[-1][0].host or start.machine.get("local_rank") == 0:
            groups.append((start, []))
        groups[-1][1].append(steps)
    hosts = []
    for start, members in groups:
        machine = start.machine
        if machine.get("device", "cpu") == "cpu":
            device, memory = "cpu", machine["ram_bytes"] / len(members)
        else:
            device, memory = machine.get("gpu", ""), machine.get("gpu_bytes", 0)
        hosts.append(ObservedHost(printable(start.host), device, memory, tuple(members)))
    return hosts
