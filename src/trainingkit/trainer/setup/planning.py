"""Describe a recipe or a finished run to the planner.

`plan_recipe` considers only the layouts that `trainingkit train` can run with the recipe. `observe_run` reads a run
folder for `plan --calibrate`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import nn

from trainingkit.cluster.channel import printable
from trainingkit.config.recipe import Recipe, load_run_recipe
from trainingkit.config.sections import NO_BALANCE
from trainingkit.core.errors import ConfigError, ModelError, RunFolderError
from trainingkit.core.records import StartRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.models.chunked_loss import chunk_loss, chunked_heads
from trainingkit.optim.matrix_layout import count_shapes
from trainingkit.optim.roles import hidden_matrices
from trainingkit.parallel.blocks import count_parameters
from trainingkit.parallel.section import Degrees
from trainingkit.parallel.tensor import find_parallel_plans
from trainingkit.planner import Answer, plan
from trainingkit.planner.calibration import ObservedHost, ObservedRun, ObservedStep
from trainingkit.planner.cluster import Cluster
from trainingkit.planner.interface import find_cluster
from trainingkit.planner.layout import (
    BOUNDARY_BYTES,
    Layout,
    Stack,
    Trainable,
    TrainerSettings,
    TrainingJob,
    trainer_stack,
)
from trainingkit.planner.models import find_model
from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.search import Space
from trainingkit.planner.search.space import LONG_SEQUENCE, divisors
from trainingkit.precision.matmuls import is_faster_in_float8
from trainingkit.precision.policies import hidden_linear_layers
from trainingkit.sync.auto.levels import PLAIN, Level, initial_level, read_changes
from trainingkit.sync.auto.policy import WARMUP_CODEC
from trainingkit.sync.codec_setting import parse_setting
from trainingkit.sync.parameters import compressed_names
from trainingkit.sync.section import NO_ISLANDS
from trainingkit.trainer.memory_model import ParameterBytes
from trainingkit.trainer.setup.layout_filter import LayoutFilter, splits_context
from trainingkit.trainer.setup.moments import count_moments
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import cast_for_prediction
from trainingkit.trainer.tuning.compiling import will_compile

SAMPLED_BATCHES = 32
WARMUP_STEPS = 2
"""Steps that are ignored after a start or a change of the codec, because they compile kernels and allocate buffers."""
MIN_STEPS = 4
MAX_STEPS = 200
_Rank = tuple[StartRecord, dict[int, StepRecord]]


def plan_recipe(
    recipe: Recipe,
    cluster: str | Path | Mapping[str, Any] | Cluster,
    *,
    seq: int | None = None,
    global_batch: int | None = None,
    precision: str | None = None,
    space: Space | None = None,
    stack: Stack | None = None,
    streamed: bool = False,
    any_trainer: bool = False,
    **more: Any,
) -> Answer:
    """Call `planner.plan` with the recipe's model and adapters, and its other settings as defaults.

    The default global batch is that of plain data parallelism on all devices. Unless `space` names codecs or local
    steps, the recipe's `sync.codec` is assumed. With `streamed`, only replicas that stream their frozen weights count.

    Raises:
        ConfigError, ModelError: If the request is invalid or the planner does not support the model.
    """
    corpus = open_data(recipe)
    model, where, space = _meta_model(recipe, corpus), find_cluster(cluster), space or Space()
    keeps_sync = space.codecs == (PLAIN,) and space.everys == (1,)
    if keeps_sync:
        space = _with_recipe_codec(space, recipe)
    fill = 1.0 if seq else _mean_length_fraction(recipe, corpus)
    frozen_bytes = _frozen_bytes(model, recipe, on_gpu=where.workers is None, streamed=streamed)
    eager_bytes = recipe.model_section().eager_bytes(corpus.info, count_parameters(model))
    global_batch = global_batch or _default_batch(recipe, model, seq or corpus.info.seq_len or 0, where.devices)
    precision = precision or _recipe_precision(recipe, model, where)
    runs = LayoutFilter(recipe, model)

    def adapt(job: TrainingJob) -> TrainingJob:
        job = _apply_recipe(job, recipe, model, fill, keeps_sync, frozen_bytes=frozen_bytes, eager_bytes=eager_bytes)
        if any_trainer:
            return replace(job, trainer=None)
        return _with_kernels(job, recipe, corpus, model, stack, ranks=where.devices, on_gpu=where.workers is None)

    def accepts(layout: Layout) -> bool:
        return (layout.is_plain or not streamed) and runs(layout)

    try:
        return plan(
            model,
            where,
            seq=seq or corpus.info.seq_len or None,
            global_batch=global_batch,
            precision=precision,
            space=space if any_trainer else replace(space, accepts=accepts),
            stack=stack,
            any_trainer=any_trainer,
            adapt=adapt,
            **more,
        )
    except ConfigError:
        if runs.first_refusal is not None and not runs.has_accepted:  # The recipe is at fault, and not the cluster.
            raise runs.first_refusal from None
        raise


def recipe_job(
    recipe: Recipe,
    global_batch: int,
    precision: str,
    stack: Stack | None = None,
    *,
    ranks: int = 1,
    on_gpu: bool = False,
) -> TrainingJob:
    """Return the planner's description of what a recipe trains."""
    corpus = open_data(recipe)
    model = _meta_model(recipe, corpus)
    shape = find_model(model)
    job = TrainingJob(shape, corpus.info.seq_len or getattr(shape, "seq", 1), global_batch, precision)
    job = _apply_recipe(job, recipe, model, _mean_length_fraction(recipe, corpus), keeps_sync=False)
    return _with_kernels(job, recipe, corpus, model, stack, ranks=ranks, on_gpu=on_gpu)


def _default_batch(recipe: Recipe, model: nn.Module, seq: int, devices: int) -> int:
    """Return the recipe's global batch, rounded to equal shares of all devices or of their context groups."""
    wanted = recipe.batch.global_size
    sharing = 1
    # A few long samples keep many devices busy through context parallelism, so they need not become one per device.
    if wanted is not None and wanted < devices and seq >= LONG_SEQUENCE and splits_context(recipe, model):
        heads = getattr(find_model(model), "heads", 1)
        sharing = max(each for each in divisors(math.gcd(devices, heads)) if each * wanted <= devices)
    return recipe.with_equal_batches(devices // sharing).samples_per_step(devices // sharing)


def _recipe_precision(recipe: Recipe, model: nn.Module, cluster: Cluster) -> str:
    """Return the format of the recipe's large matmuls on this cluster's devices."""
    section = recipe.precision
    if section.compute in ("fp32", "fp16", "fp8"):
        return section.compute
    allows_fp8 = section.compute == "auto" and section.fp8 and cluster.gpu.has("fp8") and not recipe.quantization
    layers = map(model.get_submodule, hidden_linear_layers(model)) if allows_fp8 else ()
    return "fp8" if any(isinstance(each, nn.Linear) and is_faster_in_float8(each) for each in layers) else "bf16"


def _with_kernels(
    job: TrainingJob,
    recipe: Recipe,
    corpus: Corpus,
    model: nn.Module,
    stated: Stack | None,
    *,
    ranks: int,
    on_gpu: bool,
) -> TrainingJob:
    """Describe the kernels that the trainer will select for a job, except for those that the user has stated."""
    run = recipe.run
    samples = run.epochs * corpus.info.train_samples if run.epochs else (run.steps or 0) * job.global_batch
    tokens = samples * job.seq * (job.trainer.fill if job.trainer else 1.0)
    flop = (4 if recipe.freezes_weights else 6) * count_parameters(model) * tokens
    compiles = will_compile(recipe, on_gpu=on_gpu, flop_per_rank=flop / ranks)
    stack = trainer_stack(stated, job.precision, compiles=compiles, sequence_parallel=_splits_sequence(job, model))
    return replace(job, software=stack.software(job.precision))


def _splits_sequence(job: TrainingJob, model: nn.Module) -> bool:
    """Return whether tensor parallelism would split the model's norms too. That does not depend on the degree."""
    for tensor in divisors(getattr(job.model, "kv_heads", 1))[1:]:
        with contextlib.suppress(ConfigError):
            return find_parallel_plans(model, Degrees(tensor=tensor)).splits_sequence
    return False


def fixed_level(codec: str) -> Level:
    """Split a value of `sync.codec` other than "auto" into its codec and local steps."""
    local_steps = parse_setting(codec).local_steps
    if local_steps is None:
        return Level.from_codec(codec)
    return Level.from_local_steps(local_steps)


def _with_recipe_codec(space: Space, recipe: Recipe) -> Space:
    """Limit the search space to the recipe's codec. For "auto", allow no compression and its initial level."""
    sync = recipe.sync
    if sync.setting.is_auto:
        first = initial_level(max_ratio=sync.max_ratio, min_density=sync.min_density)
        return replace(space, codecs=tuple(dict.fromkeys((PLAIN, first.codec))))
    level = fixed_level(sync.codec)
    return replace(space, codecs=(level.codec,), everys=(level.every,), tau=level.tau)


def _meta_model(recipe: Recipe, corpus: Corpus) -> nn.Module:
    with torch.device("meta"):
        model = recipe.build_model(corpus.info, weights=False)
    if not hasattr(model, "config"):
        raise ModelError(
            "The planner does not support this model.",
            field="model.kind",
            found=type(model).__name__,
            expected="a transformers model, whose configuration gives its sizes",
            next_step="Set [parallel] yourself (see docs/reference/parallel.md); `shard` works with any model.",
        )
    return model


def _frozen_bytes(model: nn.Module, recipe: Recipe, *, on_gpu: bool, streamed: bool) -> float | None:
    """Cast the model as for training, and return the mean bytes that a frozen weight takes on the device."""
    frozen = [each for each in model.parameters() if not each.requires_grad]
    if not frozen:
        return None
    cast_for_prediction(model, recipe, on_gpu=on_gpu)
    sizes = ParameterBytes(model, recipe)
    return (sizes.weights(frozen) - (sizes.streamable() if streamed else 0)) / sum(each.numel() for each in frozen)


def _apply_recipe(
    job: TrainingJob,
    recipe: Recipe,
    model: nn.Module,
    fill: float,
    keeps_sync: bool,
    *,
    frozen_bytes: float | None = None,
    eager_bytes: int = 0,
) -> TrainingJob:
    sizes = {name: each.numel() for name, each in model.named_parameters() if each.requires_grad}
    inner, matrices = (
        sum(sizes.get(name, 0) for name in compressed_names(model, with_embeddings=flag)) for flag in (False, True)
    )
    total, sync = max(1, sum(sizes.values())), recipe.sync
    weight_bytes = 2 if recipe.precision.weights == "bf16" else 4
    moments = sum(count * parameter.numel() for parameter, count in count_moments(model, recipe).items()) / total
    moment_bytes = moments * (1 if getattr(recipe.optimizer_section(), "states", None) == "8bit" else 4)
    chunk_loss(model, recipe.memory.chunked_loss)
    orthogonalized = hidden_matrices(model) if recipe.optimizer["kind"] == "muon" else []
    shapes = count_shapes(model, orthogonalized)
    return replace(
        job,
        state_bytes=moment_bytes + (4 if weight_bytes == 4 else 0),
        trainable=Trainable(total, matrices - inner, total - matrices, recipe.lora.rank),
        compress_embeddings=sync.compresses_embeddings,
        trainer=TrainerSettings(
            balanced=recipe.balance != NO_BALANCE and not recipe.data.get("per_host"),
            islands=sync.islands != NO_ISLANDS,
            keeps_sync=keeps_sync,
            pretrained=recipe.model_section().is_pretrained(),
            weight_bytes=weight_bytes,
            boundary_bytes=BOUNDARY_BYTES.get(recipe.parallel.boundary, weight_bytes),
            fill=fill,
            frozen_bytes=frozen_bytes,
            auto_boundary=recipe.parallel.boundary == "auto",
            eager_bytes=eager_bytes,
            chunked_loss=bool(chunked_heads(model)),
            orthogonalized=tuple(shapes.items()),
        ),
    )


def _mean_length_fraction(recipe: Recipe, corpus: Corpus) -> float:
    """Return the mean padded length of some batches, as a fraction of the longest sample."""
    if not corpus.info.variable_length or not corpus.info.seq_len:
        return 1.0
    batches = eval_batches(corpus.train, recipe.batch.micro_size, limit=SAMPLED_BATCHES * recipe.batch.micro_size)
    return min(1.0, fmean(batch["input_ids"].shape[1] for batch in batches) / corpus.info.seq_len)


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
    recipe = recipe.with_equal_batches(recipe.degrees(start.world_size).data_ranks)
    layout = _layout_from_recipe(recipe, start.world_size, level)
    samples = recipe.samples_per_step(layout.dp)
    precision = "fp8" if recipe.precision.compute == "fp8" else start.machine.get("compute", "fp32")
    if boundary := start.sync.get("boundary"):  # The format that "auto" chose must not change with the fitted link.
        recipe = recipe.model_copy(update={"parallel": recipe.parallel.model_copy(update={"boundary": boundary})})
    on_gpu = start.machine.get("device", "cpu") != "cpu"
    job = recipe_job(recipe, samples, precision, stack, ranks=start.world_size, on_gpu=on_gpu)
    layout = replace(layout, sequence_parallel=layout.tp > 1 and job.software.sequence_parallel)
    complete = len(ranks) == start.world_size
    tokens = {number: sum(steps[number].tokens for _, steps in ranks.values()) for number in numbers}

    def observe(record: StepRecord) -> ObservedStep:
        known = complete and layout.is_plain and tokens[record.step]
        return _observe_step(record, samples * (record.tokens / tokens[record.step] if known else 1 / layout.dp))

    hosts = _group_by_host(
        [(first, tuple(observe(steps[n]) for n in numbers)) for _, (first, steps) in sorted(ranks.items())]
    )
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
    elif not recipe.sync.setting.is_auto:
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
        if len(numbers) >= max(MIN_STEPS, 2 * level.period):
            return level, numbers[-max(MAX_STEPS, 2 * level.period) :]
        end, longest = begin, max(longest, len(numbers))
    raise _short_run_error(run, longest, max(MIN_STEPS, 2 * levels[-1][1].period))


def _short_run_error(run: RunFolder, found: int, needed: int) -> RunFolderError:
    return RunFolderError(
        "The run is too short for calibration.",
        field="--calibrate",
        found=f"{found} usable steps in {run.root}",
        expected=f"at least {needed} steps at one compression level, after {WARMUP_STEPS} steps of warm-up",
        next_step=f"Train for {max(30, 2 * needed)} steps without interruption, and calibrate with that run.",
    )


def _layout_from_recipe(recipe: Recipe, world_size: int, level: Level) -> Layout:
    degrees, parallel = recipe.degrees(world_size), recipe.parallel
    layout = Layout(
        tp=degrees.tensor,
        pp=degrees.pipeline,
        dp=degrees.data_ranks,
        cp=degrees.context,
        ep=parallel.expert,
        micro_batch=max(1, recipe.batch.size // (parallel.micro_batches if degrees.pipeline > 1 else 1)),
        recompute=parallel.recompute,
        shard=3 if degrees.weight_shards > 1 else 0,
        shard_group=degrees.weight_shards if degrees.weight_shards > 1 else 0,
        codec=level.codec,
        every=level.period,
        tau=level.stale_steps if level.accumulate > 1 else level.tau,
    )
    for name in SCHEDULES.names() if degrees.pipeline > 1 else ():
        trained = SCHEDULES.get(name).trained
        if trained is not None and trained.name == parallel.schedule:
            return replace(layout, schedule=name, virtual=parallel.chunks or trained.chunks)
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


def _group_by_host(ranks: Sequence[tuple[StartRecord, tuple[ObservedStep, ...]]]) -> list[ObservedHost]:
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
