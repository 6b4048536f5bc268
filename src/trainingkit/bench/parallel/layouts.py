"""Compare the predicted and measured step times of six parallel layouts of one model."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch.distributed as dist

from trainingkit.bench.paired import order
from trainingkit.bench.parallel.parity import worst_differences
from trainingkit.bench.parallel.spec import DECODER, SAMPLES, Task, recipe_for
from trainingkit.bench.parallel.steps import Loop
from trainingkit.cluster.messages import broadcast_json, max_over_ranks
from trainingkit.cluster.probe.inventory import probe_cluster
from trainingkit.core.records import StartRecord, StepRecord, read_records
from trainingkit.planner.cluster import Cluster, probed_cluster
from trainingkit.planner.launch import as_overrides, recipe_settings
from trainingkit.planner.output import plan_table
from trainingkit.trainer.setup.planning import plan_recipe

FIXED = {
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


def measure(
    task: Task, folder: Path, group: dist.ProcessGroup, keep: Callable[[dict[str, Any]], None]
) -> dict[str, Any]:
    """Measure parity, traffic between replicas and each layout's step time. All ranks must call this."""
    measured: dict[str, Any] = {}
    begun_s = time.monotonic()
    basis = recipe_for(folder, "basis", {"batch.size": SAMPLES // dist.get_world_size(group)}, model=DECODER)
    measured["parity"] = worst_differences(basis.data_section().open().info)
    keep(measured)
    measured["replicas"] = _sent_by_replicas(folder)
    keep(measured)
    inventory = probe_cluster(dist.get_rank(group), group, budget_s=0.0).table()
    cluster = probed_cluster(inventory)
    measured["training"] = inventory["training"]
    loops, measured["predicted_s"] = {}, {}
    for name, fixed in FIXED.items():
        plan = broadcast_json(_plan_layout(basis, cluster, fixed) if dist.get_rank(group) == 0 else None, group)
        settings = dict(text.split("=", 1) for text in as_overrides(recipe_settings(plan)))
        measured["predicted_s"][name] = plan["predicted"]["step_s"]
        loops[name] = Loop(recipe_for(folder, name.replace(" ", ""), settings, model=DECODER))
        loops[name].step()
    measured["measured_s"] = {name: [] for name in loops}
    for number in range(ROUNDS):
        for name in order(list(loops), number, 0):
            measured["measured_s"][name].append(loops[name].turn(group))
        keep(measured)
        if max_over_ranks(group, time.monotonic() - begun_s)[0] > task.most_s:
            break
    return measured


def _plan_layout(basis: Any, cluster: Cluster, fixed: str) -> dict[str, Any]:
    """Return the contents of a layout's plan file."""
    return json.loads(json.dumps(plan_table(plan_recipe(basis, cluster, fix=f"{fixed},recompute=none", top=1).best)))


def _sent_by_replicas(folder: Path) -> dict[str, float]:
    """Return the bytes per step that a rank sends to the other replica, and their size in fp32."""
    recipe = recipe_for(folder, "replicas", REPLICAS, model=DECODER)
    loop = Loop(recipe)
    for _ in range(REPLICA_STEPS):
        loop.step()
    records, _ = read_records(loop.kit.session.run.metrics(0))
    starts = [asdict(record) for record in records if isinstance(record, StartRecord)]
    sent = [record.wire_bytes for record in records if isinstance(record, StepRecord)]
    return {"sent_bytes": max(sent), "fp32_bytes": starts[-1]["sync"]["fp32_bytes"]}
