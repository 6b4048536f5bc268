"""Measure the memory, pipeline bubble, numerical parity and step time of meshes of this host's CPUs."""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn

from trainingkit.cluster.messages import all_gather_json, broadcast_bytes, broadcast_json, max_over_ranks
from trainingkit.cluster.probe.inventory import probe_cluster
from trainingkit.config.recipe import Recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.core.status import ShowStatus, Status
from trainingkit.models import MODELS
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.planner.cluster import Cluster, probed_cluster
from trainingkit.planner.launch import as_overrides, recipe_settings
from trainingkit.planner.output import plan_table
from trainingkit.trainer.setup.planning import plan_recipe
from trainingkit_lab.bench.paired import shuffle_round
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.stats import Interval, prediction_error, worst_prediction_error
from trainingkit_lab.bench.suite.parallel.link_scores import WORST_LAYOUT
from trainingkit_lab.bench.training import FixedBatchTraining, decoder_recipe, own_records, quiet_worker
from trainingkit_lab.bench.workers import TimeLimit, Worker, run_here
from trainingkit_lab.parallelize import parallelize
from trainingkit_lab.process_memory import PeakRam

RANKS = 4
MAX_TRIALS_S = 120.0
START_S = 25.0
"""Time reserved for starting and stopping the workers."""
DECODER = {"layers": 4, "hidden": 256, "feed_forward": 704, "heads": 4, "kv_heads": 4}
SAMPLES, SEQ = 16, 64
"""The global batch size and sequence length for timing layouts."""
LAYOUTS = {
    "4 x replicate": "dp=4,shard=0,micro_batch=4",
    "4 x shard": "dp=4,shard=3,micro_batch=4",
    "2 x replicate, 2 x tensor": "dp=2,tp=2,shard=0,micro_batch=8",
    "2 x shard, 2 x tensor": "dp=2,tp=2,shard=3,micro_batch=8",
    "2 x replicate, 2 x pipeline": "dp=2,pp=2,shard=0,micro_batch=2,schedule=1f1b",
    "4 x pipeline": "pp=4,shard=0,micro_batch=2,schedule=1f1b",
}
"""The planner's `--fix` argument for each layout."""
ROUNDS = 9
REPLICAS = {"parallel.replicate": 2, "parallel.shard": 2, "batch.size": 2, "sync.codec": "all|int4(block=64)"}
REPLICA_STEPS = 4

LARGE = {"layers": 10, "hidden": 640, "feed_forward": 1728, "heads": 10, "kv_heads": 10}
"""The model whose memory is measured. It has 50 million parameters."""
MEMORY_STEPS = 2
SHARDED, REPLICATED = "4 x shard", "4 x replicate"

STAGES = 2
MICRO_BATCHES = (4, 8)
"""The micro-batch counts at which the bubble is measured. The check uses the first, the recipe default."""
BUBBLE_MODEL = {**DECODER, "layers": 8}
"""Has enough blocks that the output head adds little to the last stage."""
BUBBLE_SEQ = 256

PARITY_MESHES = {
    "4 x shard": (Degrees(shard=4), 1),
    "2 x shard, 2 x tensor": (Degrees(shard=2, tensor=2), 1),
    "2 x shard, 2 x pipeline": (Degrees(shard=2, pipeline=2), 4),
    "4 x pipeline": (Degrees(pipeline=4), 4),
}
"""The meshes that are compared with a single process, each with its number of micro-batches."""
PARITY_ROWS, PARITY_SEQ, PARITY_STEPS, PARITY_LR = 8, 16, 5, 0.1

NOTES = [
    "parity: the largest parameter difference between a mesh and a single process after five fp32 SGD steps on the "
    "same micro-batches, relative to the parameter's largest value. The worst mesh is shown.",
    "peak_share: peak memory per rank when sharded across 4 ranks, divided by that of 4 replicas. Imports are "
    "excluded.",
    "bubble_error: the relative error of a stage's idle fraction against the formula (p - 1) / (m + p - 1), for two "
    "single-threaded stages on separate cores.",
    "plan_error: the relative error of the planner's predicted step time against the measured median, for the worst "
    "of six layouts. The planner uses only a probe in the same processes. Four ranks share this host's cores.",
    "replica_bytes: the bytes that a rank sends to the other replica of a 2-way sharded model, relative to an fp32 "
    "ring all-reduce.",
]


@dataclass
class Bubble:
    """The pipeline bubble (idle time) of a two-stage pipeline, by number of micro-batches.

    Attributes:
        own_core: Whether each stage had a core of its own.
        idle: The stages' mean idle fraction in each trial.
        work_s: Each stage's compute time in the last trial.
    """

    own_core: bool = True
    idle: dict[int, list[float]] = field(default_factory=dict)
    work_s: dict[int, list[float]] = field(default_factory=dict)


@dataclass
class Layouts:
    """The numerical error, traffic and step times of several parallel layouts on four ranks.

    Attributes:
        parity: The largest relative parameter error by mesh.
        replica_share: The bytes that a rank sends to the other replica, as a fraction of their size in fp32.
        training: The training speed that the probe measured.
        predicted_s, measured_s: The planner's step time and that of each trial, by layout.
    """

    parity: dict[str, float] = field(default_factory=dict)
    replica_share: float | None = None
    training: Any = None
    predicted_s: dict[str, float] = field(default_factory=dict)
    measured_s: dict[str, list[float]] = field(default_factory=dict)


@dataclass
class MeshMeasurements:
    """Everything that was measured. `peak_bytes` holds each rank's peak memory by mesh."""

    peak_bytes: dict[str, list[int]] = field(default_factory=dict)
    bubble: Bubble = field(default_factory=Bubble)
    layouts: Layouts = field(default_factory=Layouts)


def measure_meshes(limit: TimeLimit, show: ShowStatus) -> MeshMeasurements:
    """Measure memory, pipeline bubble and layouts in order. Skip any that would leave too little time for the rest."""

    def budget_s(reserved_share: float) -> float:
        return min(MAX_TRIALS_S, max(1.0, limit.seconds_until(reserved_share) - START_S))

    measured = MeshMeasurements()
    with limit:
        if limit.has_left(0.85):
            show(Status("memory, sharded"))
            measured.peak_bytes[SHARDED] = run_here(measure_memory, {"parallel.shard": RANKS}, workers=RANKS)
        if limit.has_left(0.7):
            show(Status("memory, replicated"))
            measured.peak_bytes[REPLICATED] = run_here(measure_memory, {}, workers=RANKS)
        if limit.has_left(0.5):
            show(Status("pipeline bubble"))
            measured.bubble = run_here(measure_bubble, budget_s(0.5), workers=STAGES)
        if limit.has_left(0.0):
            show(Status("parity, bytes and six layouts on 4 ranks"))
            measured.layouts = run_here(measure_layouts, budget_s(0.0), workers=RANKS)
    if isinstance(limit.partial, Layouts):
        measured.layouts = limit.partial
    if limit.stopped and measured == MeshMeasurements():
        raise KeyboardInterrupt
    return measured


def measure_memory(mesh: dict[str, int], worker: Worker) -> list[int]:
    """Return each rank's peak memory, excluding imports, while it trains with AdamW under the overrides `mesh`."""
    with quiet_worker(), worker.joined() as joined:
        peak = PeakRam()
        recipe = decoder_recipe(worker.folder, "memory", {"batch.size": 1, **mesh}, model=LARGE, seq=32)
        training = FixedBatchTraining(recipe)
        training.train_steps(MEMORY_STEPS)
        return all_gather_json(peak.grown, joined.group)


def measure_bubble(budget_s: float, worker: Worker) -> Bubble:
    """Measure the idle time between the first forward and the last backward pass, with each stage on its own core."""
    with quiet_worker(), worker.joined() as joined:
        cores = sorted(os.sched_getaffinity(0))
        bubble, trainings = Bubble(own_core=len(cores) >= STAGES), {}
        if bubble.own_core:
            os.sched_setaffinity(0, {cores[worker.rank]})
        for count in MICRO_BATCHES:
            overrides = {"parallel.pipeline": STAGES, "parallel.micro_batches": count, "batch.size": count}
            recipe = decoder_recipe(worker.folder, f"bubble-{count}", overrides, model=BUBBLE_MODEL, seq=BUBBLE_SEQ)
            trainings[count] = FixedBatchTraining(recipe)
            trainings[count].train_steps()
        begun_s = time.monotonic()
        for _ in range(ROUNDS):
            for count, training in trainings.items():
                idle, bubble.work_s[count] = _time_passes(training, joined.group)
                bubble.idle.setdefault(count, []).append(idle)
            if max_over_ranks(joined.group, time.monotonic() - begun_s)[0] > budget_s:
                break
        return bubble


def _time_passes(training: FixedBatchTraining, group: dist.ProcessGroup) -> tuple[float, list[float]]:
    """Run a step, and return the stages' mean idle fraction and each stage's compute time."""
    passes: list[tuple[float, float]] = []

    @contextlib.contextmanager
    def timer(_phase: str, _name: str) -> Iterator[None]:
        begin_s = time.monotonic()  # All stages share this host's clock.
        yield
        passes.append((begin_s, time.monotonic()))

    dist.barrier(group=group)
    pipeline = training.kit.model
    assert isinstance(pipeline, Pipeline)
    pipeline.timer = timer
    training.train_steps()
    stages = all_gather_json(passes, group)
    work_s = [float(sum(end - begin for begin, end in stage)) for stage in stages]
    span_s = max(end for stage in stages for _, end in stage) - min(begin for stage in stages for begin, _ in stage)
    return 1.0 - sum(work_s) / span_s / len(stages), work_s


def measure_layouts(budget_s: float, worker: Worker) -> Layouts:
    """Measure parity, the traffic between replicas, and the predicted and actual step time of six layouts."""
    recipe_of = partial(decoder_recipe, worker.folder, model=DECODER, seq=SEQ)
    with quiet_worker(), worker.joined() as joined:
        group, begun_s = joined.group, time.monotonic()
        basis = recipe_of("basis", {"batch.size": SAMPLES // worker.world_size})
        measured = Layouts(parity=_parity_errors(basis.data_section().open().info))
        worker.save(measured)
        measured.replica_share = _replica_traffic_ratio(FixedBatchTraining(recipe_of("replicas", REPLICAS)))
        worker.save(measured)
        inventory = probe_cluster(worker.rank, group, budget_s=0.0).table()
        cluster, measured.training, trainings = probed_cluster(inventory), inventory["training"], {}
        for name, fixed in LAYOUTS.items():
            plan = broadcast_json(_plan_layout(basis, cluster, fixed) if worker.rank == 0 else None, group)
            overrides = dict(text.split("=", 1) for text in as_overrides(recipe_settings(plan)))
            measured.predicted_s[name], measured.measured_s[name] = plan["predicted"]["step_s"], []
            trainings[name] = FixedBatchTraining(recipe_of(name.replace(" ", ""), overrides))
            trainings[name].train_steps()
        for number in range(ROUNDS):
            for name in shuffle_round(list(trainings), number, 0):
                measured.measured_s[name].append(trainings[name].time_steps(group))
            worker.save(measured)
            if max_over_ranks(group, time.monotonic() - begun_s)[0] > budget_s:
                break
        return measured


def _plan_layout(basis: Recipe, cluster: Cluster, fixed: str) -> dict[str, Any]:
    """Return the contents of a layout's plan file."""
    return json.loads(json.dumps(plan_table(plan_recipe(basis, cluster, fix=f"{fixed},recompute=none", top=1).best)))


def _replica_traffic_ratio(training: FixedBatchTraining) -> float:
    training.train_steps(REPLICA_STEPS)
    sent_bytes = max(record.wire_bytes for record in own_records(training.kit, StepRecord))
    return sent_bytes / own_records(training.kit, StartRecord)[-1].sync["fp32_bytes"]


def _parity_errors(info: DataInfo) -> dict[str, float]:
    """Return each mesh's largest relative parameter error against a single process, after a few SGD steps."""
    errors = {}
    for name, (degrees, micro_batches) in PARITY_MESHES.items():
        reference = _train_reference(info, degrees.data_ranks * micro_batches) if dist.get_rank() == 0 else {}
        expected = safetensors.torch.load(broadcast_bytes(safetensors.torch.save(reference), dist.group.WORLD))
        own = torch.tensor(_error_on_mesh(info, degrees, micro_batches, expected), dtype=torch.float64)
        dist.all_reduce(own, op=dist.ReduceOp.MAX)
        errors[name] = float(own)
    return errors


def _parity_model(info: DataInfo) -> nn.Module:
    torch.manual_seed(0)
    sizes = {"layers": 4, "hidden": 64, "feed_forward": 128, "heads": 4, "kv_heads": 2}
    return MODELS.get("llama")(**sizes).build(info)


def _parity_batch(info: DataInfo) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(1)
    tokens = torch.randint(0, info.vocab_size or 2, (PARITY_ROWS, PARITY_SEQ), generator=generator)
    return {"input_ids": tokens, "labels": tokens.clone()}


def _train_reference(info: DataInfo, micro_batches: int) -> dict[str, torch.Tensor]:
    model = _parity_model(info)
    optimizer = torch.optim.SGD(model.parameters(), lr=PARITY_LR)
    for _ in range(PARITY_STEPS):
        optimizer.zero_grad()
        for number in range(micro_batches):
            piece = {name: value.tensor_split(micro_batches)[number] for name, value in _parity_batch(info).items()}
            (model(**piece).loss / micro_batches).backward()
        optimizer.step()
    return {name: parameter.detach() for name, parameter in model.named_parameters()}


def _error_on_mesh(info: DataInfo, degrees: Degrees, micro_batches: int, expected: dict[str, torch.Tensor]) -> float:
    mesh = Mesh(degrees, "cpu")
    own = {name: value.tensor_split(degrees.data_ranks)[mesh.data_rank] for name, value in _parity_batch(info).items()}
    model = parallelize(
        _parity_model(info),
        mesh,
        loss=lambda output: output.loss,
        weigh=lambda piece: len(piece["labels"]),
        sample=own,
        micro_batches=micro_batches,
    )
    optimizer = torch.optim.SGD(model.shards.parameters(), lr=PARITY_LR)
    for _ in range(PARITY_STEPS):
        optimizer.zero_grad()
        model.shards.clear_model_gradients()
        output = model.module(**own)
        (output if isinstance(output, torch.Tensor) else output.loss).backward()
        model.shards.take_gradients()
        model.sum_partial_gradients()
        model.all_reduce_tied_gradients()
        optimizer.step()
    worst = 0.0
    for name, part, dtensor in model.shards.named_shards():
        full = (dtensor.full_tensor() if dtensor is not None else part).detach()
        worst = max(worst, float((full - expected[name]).abs().max() / expected[name].abs().max()))
    return worst


def summarize_meshes(measured: MeshMeasurements) -> Result:
    """Build the result from the completed jobs."""
    bubble, layouts = measured.bubble, measured.layouts
    facts = {"timed_model": DECODER, "samples": SAMPLES, "sequence": SEQ, "memory_model": LARGE}
    facts |= {"training": layouts.training} if layouts.measured_s else {}
    facts |= {"stage_work_s": {str(count): each for count, each in bubble.work_s.items()}} if bubble.work_s else {}
    notes = NOTES if bubble.own_core else [*NOTES, "Both stages shared one core: bubble_error means nothing."]
    return make_result("parallel", checks=list(_build_checks(measured)), rows=_rows(measured), facts=facts, notes=notes)


def expected_bubble(micro_batches: int, stages: int = STAGES) -> float:
    """Return the theoretical bubble fraction of a pipeline with equal stages."""
    return (stages - 1) / (micro_batches + stages - 1)


def _build_checks(measured: MeshMeasurements) -> Iterator[Check]:
    layouts, exact = measured.layouts, "the value itself"
    if layouts.parity:
        yield make_check("parity", max(layouts.parity.values()), "<= 1e-5", bounds=exact)
    if (sharded := measured.peak_bytes.get(SHARDED)) and (replicated := measured.peak_bytes.get(REPLICATED)):
        share = Interval(max(sharded) / max(replicated), min(sharded) / max(replicated), max(sharded) / min(replicated))
        yield make_check("peak_share", share, "<= 0.4", bounds="minimum and maximum over ranks")
    if idle := measured.bubble.idle.get(MICRO_BATCHES[0]):
        yield make_check("bubble_error", prediction_error(expected_bubble(MICRO_BATCHES[0]), idle), "<= 0.15")
    if layouts.measured_s:
        worst = worst_prediction_error((layouts.predicted_s[name], each) for name, each in layouts.measured_s.items())
        yield make_check("plan_error", worst, "<= 0.25", bounds=WORST_LAYOUT)
    if layouts.replica_share is not None:
        yield make_check("replica_bytes", layouts.replica_share, "<= 0.15", bounds=exact)


def _rows(measured: MeshMeasurements) -> list[dict[str, Any]]:
    """Return one row of measurements per mesh."""
    rows: dict[str, dict[str, Any]] = {}
    for name, trials in measured.layouts.measured_s.items():
        step_s, predicted_s = statistics.median(trials), measured.layouts.predicted_s[name]
        rows[name] = {"step_s": step_s, "predicted_s": predicted_s, "of_measured": predicted_s / step_s}
    for name, error in measured.layouts.parity.items():
        rows.setdefault(name, {})["parity"] = error
    for name, peaks in measured.peak_bytes.items():
        rows.setdefault(name, {})["peak_mb"] = max(peaks) / 1e6
    for count, idle in measured.bubble.idle.items():
        row = {"idle_share": statistics.median(idle), "formula": expected_bubble(count)}
        rows[f"2 x pipeline, {count} micro-batches"] = row
    return [{"mesh": name, **row} for name, row in rows.items()]
