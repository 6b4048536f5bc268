"""Time layouts on two netlab hosts at several link rates, together with a separate run for calibration.

Only measurements are taken here. `link_scores` makes the predictions, so a changed cost model needs no new run.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import torch.distributed as dist

from trainingkit.bench.paired import order
from trainingkit.bench.parallel.spec import Task, recipe_for
from trainingkit.bench.parallel.steps import Loop
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.cluster.probe.inventory import probe_cluster
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.planner.explain import EVERY, FASTEST_ALONE, LORA_RANK, SLOW_LINK_CODEC, TAU
from trainingkit.planner.launch import as_overrides, recipe_settings
from trainingkit.planner.layout import Layout
from trainingkit.sync.auto.levels import Level
from trainingkit.trainer.setup.planning import MIN_STEPS, WARMUP_STEPS, observe_run, recipe_job

HOSTS, SAMPLES = 2, 32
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


def measure(task: Task, folder: Path, group: dist.ProcessGroup, keep: Callable[[dict[str, Any]], None]) -> None:
    """Measure every rate, and pass the results so far to `keep`. All ranks must call this."""
    begun_s, rank = time.monotonic(), dist.get_rank(group)
    loops = {name: _loop(folder, name, layout, SAMPLES) for name, layout in LAYOUTS.items()}
    calibration = {rate: _loop(folder, rate, CALIBRATION, HOSTS * CALIBRATION.micro_batch) for rate in RATES}
    results: dict[str, Any] = {"cases": {name: _case(loops[name], LAYOUTS[name]) for name in loops}, "rates": {}}
    ready_s = time.monotonic()
    for rate, share in RATES.items():
        if rank == 0:
            JobFolder(folder).request_rate(rate, timeout_s=60.0)
            JobFolder(folder).report(text=f"{len(loops)} layouts at {rate}")
        dist.barrier(group=group)
        probe = probe_cluster(rank, group, budget_s=10.0, try_s=0.2).table()
        measured = _rounds(loops, calibration[rate], group, ready_s + share * (task.most_s - (ready_s - begun_s)))
        run = asdict(observe_run(calibration[rate].kit.session.run))
        results["rates"][rate] = {"probe": probe, "calibration_run": run, "measured_s": measured}
        keep(results)


def measure_alone(folder: Path) -> dict[str, Any]:
    """Time the whole batch in a single process."""
    loop, measured = _loop(folder, FASTEST_ALONE, ALONE, SAMPLES), []
    for _ in range(ALONE_STEPS):
        begun_s = time.perf_counter()
        loop.step()
        measured.append(time.perf_counter() - begun_s)
    return {**_case(loop, ALONE), "measured_s": measured}


def _rounds(
    loops: dict[str, Loop], calibration: Loop, group: dist.ProcessGroup, end_s: float
) -> dict[str, list[float]]:
    """Alternate between the layouts and the calibration run, so that a drift in CPU speed affects all alike."""
    measured: dict[str, list[float]] = {name: [] for name in loops}
    for number in range(MAX_ROUNDS):
        began_s = time.monotonic()
        loops[LORA].turn(group)  # regrows the heap, which the meshes of the previous round have trimmed
        calibration.turn(group, steps=2 if number else MIN_STEPS)
        for name in sorted(order(list(loops), number, 0), key=lambda name: not LAYOUTS[name].is_plain):
            measured[name].append(loops[name].turn(group, steps=LAYOUTS[name].every))
        if max_over_ranks(group, 2 * time.monotonic() - began_s - end_s)[0] > 0:
            break
    return measured


def _loop(folder: Path, name: str, layout: Layout, samples: int) -> Loop:
    """Build a loop and warm it up. No sync round stays in flight, so that each trial contains a whole one."""
    sync = {"codec": Level(layout.codec, every=layout.every, tau=layout.tau).setting, "islands": "off"}
    plan = {"layout": asdict(layout), "job": {"global_batch": samples}, "sync": sync}
    settings: dict[str, Any] = dict(text.split("=", 1) for text in as_overrides(recipe_settings(plan)))
    settings |= {"lora.rank": LORA_RANK if name == LORA else 0, "balance": "off", "run.tune": "false"}
    loop = Loop(recipe_for(folder, name.replace(" ", "").replace(",", "-"), settings, model=MODEL))
    for _ in range(max(WARMUP_STEPS, layout.every + layout.tau)):
        loop.step()
    return loop


def _case(loop: Loop, layout: Layout) -> dict[str, Any]:
    return {"job": asdict(recipe_job(loop.recipe, SAMPLES, loop.kit.session.compute)), "layout": asdict(layout)}
