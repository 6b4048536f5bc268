"""Time layouts on two netlab hosts at several link rates, together with a separate run for calibration.

Only measurements are taken here. `link_scores` makes the predictions, so a changed cost model needs no new run.
"""

from __future__ import annotations

import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import torch.distributed as dist

from trainingkit.cluster.messages import max_over_ranks
from trainingkit.cluster.probe.inventory import probe_cluster
from trainingkit.core.status import ProgressEstimator, ShowStatus, Status
from trainingkit.planner.explain import EVERY, FASTEST_ALONE, LORA_RANK, SLOW_LINK_CODEC, TAU
from trainingkit.planner.launch import as_overrides, recipe_settings
from trainingkit.planner.layout import Layout
from trainingkit.sync.auto.levels import Level
from trainingkit.trainer.setup.planning import MIN_STEPS, WARMUP_STEPS, observe_run, recipe_job
from trainingkit_lab.bench.paired import shuffle_round
from trainingkit_lab.bench.training import FixedBatchTraining, decoder_recipe, quiet_worker
from trainingkit_lab.bench.workers import TimeLimit, Worker, run_here, run_in_lab
from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.netlab.spec import UNSHAPED

HOSTS, SAMPLES, SEQ = 2, 32, 64
MODEL = {"layers": 4, "hidden": 128, "feed_forward": 352, "heads": 4, "kv_heads": 4}
"""0.9 million parameters, so that an uncompressed step takes seconds rather than minutes at 10 Mbit/s."""
RATES = {"1000mbit": 0.25, "100mbit": 0.55, "10mbit": 1.0}
"""Each rate, with the fraction of the time by which it must be finished."""
_REPLICAS = Layout(dp=HOSTS, micro_batch=SAMPLES // HOSTS)
LORA = "LoRA, int4"
LAYOUTS = {
    "replicate": _REPLICAS,
    "replicate, int4": replace(_REPLICAS, codec=SLOW_LINK_CODEC),
    "local steps, int4": replace(_REPLICAS, codec=SLOW_LINK_CODEC, every=EVERY, tau=TAU),
    LORA: replace(_REPLICAS, codec=SLOW_LINK_CODEC),
    "shard": replace(_REPLICAS, shard=3),
    "pipeline, 4 micro-batches": Layout(pp=HOSTS, micro_batch=SAMPLES // 4),
    "pipeline, 8 micro-batches": Layout(pp=HOSTS, micro_batch=SAMPLES // 8),
}
ALONE = Layout(micro_batch=SAMPLES)
CALIBRATION = Layout(dp=HOSTS, micro_batch=12, codec="all|int8(block=64)")
"""Differs from every scored layout in its codec and batch size."""
MAX_ROUNDS, ALONE_STEPS = 15, 25
START_S = 25.0
"""Time reserved for starting and stopping the workers."""


def measure_links(limit: TimeLimit, show: ShowStatus) -> dict[str, Any]:
    """Time one host alone and then two emulated hosts, and return the raw measurements as a JSON object."""
    raw: dict[str, Any] = {}
    with limit, Lab(LabSpec(hosts=HOSTS, link=UNSHAPED)) as lab:
        show(Status("one host alone"))
        raw["alone"] = run_here(time_alone, ALONE_STEPS)
        show(Status("starting two hosts"))
        budget_s, deadline_s = limit.left_s - 2 * START_S, limit.left_s + START_S
        raw |= run_in_lab(lab, time_rates, budget_s, deadline_s=deadline_s, on_report=ProgressEstimator(show))
    if "alone" in raw:
        raw |= limit.partial or {}
    if limit.stopped and "rates" not in raw:
        raise KeyboardInterrupt
    return raw


def time_alone(steps: int, worker: Worker) -> dict[str, Any]:
    """Time the whole batch in a single process."""
    with quiet_worker():
        training, measured_s = _start_run(worker.folder, FASTEST_ALONE, ALONE, SAMPLES), []
        for _ in range(steps):
            begun_s = time.perf_counter()
            training.train_steps()
            measured_s.append(time.perf_counter() - begun_s)
        return {**_planner_inputs(training, ALONE), "measured_s": measured_s}


def time_rates(budget_s: float, worker: Worker) -> dict[str, Any]:
    """Time all layouts at each link rate, and save the measurements after each rate."""
    with quiet_worker(), worker.joined() as joined:
        group, folder, end_s = joined.group, worker.folder, time.monotonic() + budget_s
        trainings = {name: _start_run(folder, name, layout, SAMPLES) for name, layout in LAYOUTS.items()}
        calibration = {rate: _start_run(folder, rate, CALIBRATION, HOSTS * CALIBRATION.micro_batch) for rate in RATES}
        cases = {name: _planner_inputs(trainings[name], layout) for name, layout in LAYOUTS.items()}
        raw = {"cases": cases, "rates": {}}
        ready_s = time.monotonic()
        for rate, share in RATES.items():
            if worker.rank == 0:
                worker.files.request_rate(rate, timeout_s=60.0)
            worker.report(f"{len(trainings)} layouts at {rate}")
            dist.barrier(group=group)
            probe = probe_cluster(worker.rank, group, budget_s=10.0, try_s=0.2).table()
            measured_s = _time_rounds(trainings, calibration[rate], group, ready_s + share * (end_s - ready_s))
            run = asdict(observe_run(calibration[rate].kit.session.run))
            raw["rates"][rate] = {"probe": probe, "calibration_run": run, "measured_s": measured_s}
            worker.save(raw)
        return raw


def _time_rounds(
    trainings: dict[str, FixedBatchTraining], calibration: FixedBatchTraining, group: dist.ProcessGroup, end_s: float
) -> dict[str, list[float]]:
    """Alternate between the layouts and the calibration run, so that a drift in CPU speed affects all alike."""
    measured: dict[str, list[float]] = {name: [] for name in trainings}
    for number in range(MAX_ROUNDS):
        began_s = time.monotonic()
        trainings[LORA].time_steps(group)  # regrows the heap, which the meshes of the previous round have trimmed
        calibration.time_steps(group, steps=2 if number else MIN_STEPS)
        for name in sorted(shuffle_round(list(trainings), number, 0), key=lambda name: not LAYOUTS[name].is_plain):
            measured[name].append(trainings[name].time_steps(group, steps=LAYOUTS[name].every))
        if max_over_ranks(group, 2 * time.monotonic() - began_s - end_s)[0] > 0:
            break
    return measured


def _start_run(folder: Path, name: str, layout: Layout, samples: int) -> FixedBatchTraining:
    """Start a training run, and warm it up until its first sync round has completed."""
    sync = {"codec": Level(layout.codec, every=layout.every, tau=layout.tau).setting, "islands": "off"}
    plan = {"layout": asdict(layout), "job": {"global_batch": samples}, "sync": sync}
    overrides: dict[str, Any] = dict(text.split("=", 1) for text in as_overrides(recipe_settings(plan)))
    overrides |= {"lora.rank": LORA_RANK if name == LORA else 0, "balance": "off", "run.tune": "false"}
    overrides["parallel.boundary"] = "none"  # Runs start on the unshaped link, and keep their format at every rate.
    run_name = name.replace(" ", "").replace(",", "-")
    training = FixedBatchTraining(decoder_recipe(folder, run_name, overrides, model=MODEL, seq=SEQ))
    training.train_steps(max(WARMUP_STEPS, layout.every + layout.tau))
    return training


def _planner_inputs(training: FixedBatchTraining, layout: Layout) -> dict[str, Any]:
    return {"job": asdict(recipe_job(training.recipe, SAMPLES, training.kit.session.compute)), "layout": asdict(layout)}
