"""Convert plans to plain values and sentences for plan.toml, JSON output and HTML reports.

docs/reference/parallel.md has the schema of plan.toml. `[layout]` holds only integers, names and booleans. The keys in
`[predicted]` include their unit.

The stated limits are upper bounds at 100% of the data-sheet FLOP/s. They assume six FLOPs per token and trained
parameter, and four per frozen one. Attention is ignored, so real training is always slower.
"""

from __future__ import annotations

import json
import shlex
from dataclasses import asdict
from typing import Any

from trainingkit.core.units import format_bytes, format_plural
from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.cost.stages import layer_counts
from trainingkit.planner.failures import MODEL_NOTE
from trainingkit.planner.interface import Answer
from trainingkit.planner.launch import as_overrides, recipe_settings, train_settings
from trainingkit.planner.layout import TrainingJob, stack_table
from trainingkit.planner.models import Transformer
from trainingkit.planner.search.plan import Plan
from trainingkit.planner.trainable import train_obstacle

FORMAT_VERSION = 1

HEADLINE_HOURS = 36.0
SHARDED = {1: "optimizer states", 2: "gradients and optimizer states", 3: "weights"}
"""What each ZeRO stage shards."""


def plan_table(plan: Plan) -> dict[str, Any]:
    """Return a plan as nested tables of plain values."""
    job, layout, cluster = plan.job, plan.layout, plan.cluster
    low, high = plan.bar_s
    table: dict[str, Any] = {
        "format": FORMAT_VERSION,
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
    """Return the recipe settings that the prediction assumes, other than the parallel degrees."""
    job, layout = plan.job, plan.layout
    overrides_recipe = job.trainer is not None and job.trainer.overrides_recipe
    sync: dict[str, Any] = {}
    if layout.replicas > 1 and not (job.trainer and job.trainer.keeps_sync):
        if layout.every > 1:
            sync["codec"] = f"every({layout.every}{f', tau={layout.tau}' if layout.tau else ''})|{layout.codec}"
        elif layout.codec != "none" or overrides_recipe:
            sync["codec"] = layout.codec
    if layout.codec != "none" and (job.compress_embeddings or "codec" in sync):
        sync["embeddings"] = job.compress_embeddings  # False overrides a recipe that enables it.
    tables: dict[str, Any] = {"sync": sync}
    if job.lora_rank or (overrides_recipe and job.trainer and job.trainer.pretrained):
        tables["lora"] = {"rank": job.lora_rank}
    if job.lora_rank and job.frozen_bytes == 2:
        tables["precision"] = {"weights": "bf16"}
    return tables


def train_options(plan: Plan) -> str:
    """Return the command-line options with which `trainingkit train RECIPE` runs this plan on the first host."""
    cluster, settings = plan.cluster, train_settings(plan_table(plan))
    words = ["--hosts", str(cluster.host_count)] if cluster.host_count > 1 else []
    words += ["--workers", str(cluster.hosts[0].devices if cluster.hosts else cluster.per_node)]
    mesh = ",".join(f"{key}={json.dumps(value)}" for key, value in settings["parallel"].items())
    others = [each for each in as_overrides(settings) if not each.startswith(("workers=", "parallel."))]
    for override in (f"parallel={{auto=false,{mesh}}}", *others):  # one table, which also replaces parallel = "auto"
        words += ["--set", override]
    return shlex.join(words)


def describe_layout(plan: Plan) -> str:
    """Name every setting of a layout, as in "16 devices = 8 data x 2 tensor; weights sharded over 8 ranks; ..."."""
    layout = plan.layout
    degrees = {"data": layout.dp, "pipeline": layout.pp, "context": layout.cp, "tensor": layout.tp}
    used = " x ".join(f"{degree:,} {axis}" for axis, degree in degrees.items() if degree > 1)
    parts = [f"{layout.devices:,} devices = {used}" if used else "one device"]
    if layout.shard:
        parts.append(f"{SHARDED[layout.shard]} sharded over {layout.shard_over:,} ranks")
    if layout.ep > 1:
        parts.append(f"experts over {layout.ep:,} ranks")
    if layout.sequence_parallel:
        parts.append("sequence-parallel norms")
    if layout.pp > 1:
        parts.append(f"schedule {layout.schedule} with {format_plural(layout.virtual, 'chunk')} per rank")
    micro_batches = layout.micro_batches(plan.job.global_batch)
    parts.append(f"{micro_batches:,} x {format_plural(layout.micro_batch, 'sample')} per data rank and step")
    parts.append(f"{'no' if layout.recompute == 'none' else layout.recompute} activation checkpointing")
    if layout.codec != "none":
        parts.append(f"codec {layout.codec}")
    if layout.every > 1:
        parts.append(f"a sync round every {layout.every} steps")
    return "; ".join(parts)


def fit_answer(plan: Plan) -> tuple[str, str]:
    """Answer whether a plan fits in memory with "Yes" or "No", and give the figures in a sentence."""
    memory = plan.memory
    needs = (
        f"The fullest device needs about {format_bytes(memory.total)}, and at most {format_bytes(memory.high)}, "
        f"of its {format_bytes(plan.cluster.gpu.memory_bytes)}."
    )
    if plan.verdict == "fits":
        return "Yes", needs
    return "No", f"{needs} It may run, but without a safe margin." if plan.verdict == "tight" else needs


def runs_with_train(plan: Plan) -> bool:
    """Return whether `trainingkit train --plan` can run the plan."""
    return train_obstacle(plan.job, plan.layout) is None


def train_sentence(plan: Plan) -> str:
    """Return a sentence that says whether `trainingkit train` can run the plan."""
    reason = train_obstacle(plan.job, plan.layout)
    if reason is not None:
        return f"`trainingkit train` cannot run this layout: {reason}."
    layout, text = plan.layout, "`trainingkit train RECIPE --plan FILE` runs this layout."
    differs = layout.shard in (1, 2) or (layout.pp > 1 and layout.dp > 1)
    if differs and plan.cluster.host_count > 1 and not plan.job.trainer:
        text += " It may send more between hosts than predicted here; omit --any-trainer to account for that."
    return text


def answer_table(answer: Answer, target_tokens: float | None, mtbf_s: float | None = None) -> dict[str, Any]:
    """Return the ranked plans, the alternatives to the best one, the explanations and the cluster's limits."""
    table: dict[str, Any] = {
        "plans": [plan_table(plan) for plan in answer.plans],
        "reasons": answer.reasons(),
        "neighbours": [asdict(neighbor) for neighbor in answer.neighbours()],
        "alternatives": [
            {"name": each.name, "note": each.note, "plan": each.plan and plan_table(each.plan)}
            for each in answer.alternatives()
        ],
        "limits": limits(answer, target_tokens),
    }
    if target_tokens:
        table["target"] = {
            "tokens": target_tokens,
            "days": [plan.days_to(target_tokens) for plan in answer.plans],
            "price": [plan.price_to(target_tokens) for plan in answer.plans],
        }
    if mtbf_s is not None:
        estimates = [asdict(each) for each in answer.failures(mtbf_s)]
        table["failure_model"] = {"note": MODEL_NOTE, "mtbf_s": mtbf_s, "estimates": estimates}
    return table


def limits(answer: Answer, target_tokens: float | None) -> list[str]:
    """Describe the upper bound on throughput, assuming 100% of the GPUs' peak FLOP/s."""
    if answer.cluster.workers is not None or len({host.gpu.name for host in answer.cluster.hosts}) > 1:
        return []
    tokens_per_s = _peak_tokens_per_s(answer.job, answer.cluster)
    headline_tokens = 3600 * HEADLINE_HOURS * tokens_per_s
    devices, gpu = answer.cluster.devices, answer.cluster.gpu
    unit = "images" if answer.job.is_conv else "tokens"
    precision = answer.job.precision
    text = [
        f"At 100 % of the data sheet's peak ({gpu.peak_rate(precision) / 1e12:.0f} TFLOP/s), {devices:,} x "
        f"{gpu.name} process {_abbreviate_number(headline_tokens)} {unit} in {HEADLINE_HOURS:.0f} hours. "
        "This upper limit ignores the FLOPs of attention.",
        f"The fastest large matmuls reach {gpu.rate(precision) / gpu.peak_rate(precision):.0%} of that peak, and no "
        "prediction exceeds this.",
    ]
    if target_tokens:
        days = target_tokens / tokens_per_s / 86400
        text.append(f"{_abbreviate_number(target_tokens)} {unit} take at least {days:.3g} days at 100 % of the peak.")
    return text


def _peak_tokens_per_s(job: TrainingJob, cluster: Cluster) -> float:
    if isinstance(job.model, Transformer):
        flops_per_token = (4 + 2 * job.trained_share) * job.model.params(active=True)
    else:
        flops_per_token = 3.0 * job.model.forward_flops(1)
    return cluster.devices * cluster.gpu.peak_rate(job.precision) / flops_per_token


def _abbreviate_number(value: float) -> str:
    for size, letter in ((1e12, "T"), (1e9, "B"), (1e6, "M")):
        if value >= size:
            return f"{value / size:.3g} {letter}"
    return f"{value:.3g}"
