"""Serialize a plan as plan.toml. docs/planner.md has the schema.

`[layout]` holds only integers, names and booleans. The keys in `[predicted]` include their unit.
"""

from __future__ import annotations

import json
import shlex
from dataclasses import asdict
from typing import Any

from trainingkit.planner.cost.stages import layer_counts
from trainingkit.planner.launch import as_overrides, obstacle, recipe_settings
from trainingkit.planner.models import Transformer
from trainingkit.planner.search.plan import Plan
from trainingkit.planner.stack import stack_table

FORMAT = 1


def plan_table(plan: Plan) -> dict[str, Any]:
    """Return a plan as nested tables of plain values."""
    job, layout, cluster = plan.job, plan.layout, plan.cluster
    low, high = plan.bar_s
    table: dict[str, Any] = {
        "format": FORMAT,
        "runs_with_train": runs_with_train(plan),
        "model": {"name": job.model.name, "parameters": job.model.params()},
        "job": {"sequence": job.seq, "global_batch": job.global_batch, "precision": job.precision},
        "cluster": {"gpu": cluster.gpu.name, "nodes": cluster.nodes, "per_node": cluster.per_node},
        "stack": stack_table(job.software, job.precision),
        "layout": asdict(layout),
        "predicted": {
            "step_s": plan.step_s,
            "step_low_s": low,
            "step_high_s": high,
            "tokens_per_s": plan.tokens_per_s,
            "share_of_peak": plan.mfu,
            "memory_bytes": int(plan.memory.total),
            "memory_low_bytes": int(plan.memory.low),
            "memory_high_bytes": int(plan.memory.high),
            "memory_verdict": plan.verdict,
            "kind": plan.kind,
            **{f"time_{name}": value for name, value in asdict(plan.time).items()},
        },
    }
    if runs_with_train(plan):
        table |= _recipe_tables(plan)
        table["parallel"] = recipe_settings(table)["parallel"]
    if cluster.hosts:
        table["cluster"]["hosts"] = [
            {**host.model_dump(exclude={"gpu"}), "gpu": host.gpu.name} for host in cluster.hosts
        ]
    if cluster.calibration.notes:
        table["calibration"] = cluster.calibration.model_dump(mode="json")
    if isinstance(job.model, Transformer):
        table["layout"]["layers"] = [list(line) for line in layer_counts(job, layout)]
    return table


def _recipe_tables(plan: Plan) -> dict[str, Any]:
    """Return the recipe settings besides the mesh that the prediction depends on."""
    job, layout = plan.job, plan.layout
    sync: dict[str, Any] = {}
    if layout.replicas > 1 and not (job.trainer and job.trainer.keeps_sync):
        if layout.every > 1:
            sync["codec"] = f"every({layout.every}{f', tau={layout.tau}' if layout.tau else ''})|{layout.codec}"
        elif layout.codec != "none" or job.trainer:
            sync["codec"] = layout.codec
    if layout.codec != "none" and (job.compress_embeddings or "codec" in sync):
        sync["embeddings"] = job.compress_embeddings  # False overrides a recipe that enables it.
    tables: dict[str, Any] = {"sync": sync}
    if job.lora_rank or (job.trainer and job.trainer.pretrained):
        tables["lora"] = {"rank": job.lora_rank}
    if job.lora_rank and job.frozen_bytes == 2:
        tables["precision"] = {"weights": "bf16"}
    return tables


def train_options(plan: Plan) -> str:
    """Return the options of `trainingkit train RECIPE` on the first host, for a plan that it can run."""
    cluster, settings = plan.cluster, recipe_settings(plan_table(plan))
    words = ["--hosts", str(cluster.host_count)] if cluster.host_count > 1 else []
    words += ["--workers", str(cluster.hosts[0].devices if cluster.hosts else cluster.per_node)]
    mesh = ",".join(f"{key}={json.dumps(value)}" for key, value in settings["parallel"].items())
    others = [each for each in as_overrides(settings) if not each.startswith(("workers=", "parallel."))]
    for override in (f"parallel={{auto=false,{mesh}}}", *others):  # one table, which also replaces parallel = "auto"
        words += ["--set", override]
    return shlex.join(words)


def runs_with_train(plan: Plan) -> bool:
    """Return whether `trainingkit train --plan` can run the plan."""
    return obstacle(asdict(plan.layout), plan.job.global_batch) is None


def train_sentence(plan: Plan) -> str:
    """Return a sentence that says whether `trainingkit train` can run the plan."""
    why = obstacle(asdict(plan.layout), plan.job.global_batch)
    if why is None:
        layout, text = plan.layout, "`trainingkit train RECIPE --plan FILE` runs this layout."
        differs = layout.shard in (1, 2) or (layout.pp > 1 and layout.dp > 1)
        if differs and plan.cluster.host_count > 1 and not plan.job.trainer:
            text += (
                " It may send more between hosts than predicted here; pass the recipe as --model to account for that."
            )
        return text
    return f"`trainingkit train` cannot run this layout: {why}."
