"""Infer the possible jobs, clusters and layouts of a measured run (a CSV row), without using its measured result.

A row is excluded if its values are missing, impossible or not modeled. Its model is reconstructed from its sizes, with
gating, weight tying and experts inferred from the parameter count. Settings that the row omits get weighted, plausible
values, and configurations that would not fit in device memory are ruled out.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product
from typing import Any

from trainingkit.core.errors import ConfigError
from trainingkit.planner.cluster import Cluster, Gpu, gpu_named
from trainingkit.planner.layout import Layout, Recompute, Software, TrainingJob
from trainingkit.planner.memory import peak_memory
from trainingkit.planner.models import ConvNet, Model, Transformer
from trainingkit.planner.models.lookup import preset
from trainingkit_lab.plan_score import software
from trainingkit_lab.plan_score.rows import UNREADABLE, Row

SCHEDULE_NAMES = {"": "1f1b", "none": "1f1b", "1f1b": "1f1b", "interleaved-1f1b": "interleaved", "dualpipe": "zb-h1"}
SCHEDULE_NAMES |= {"zero-bubble": "zb-h1", "zero-bubble-1p (zbb)": "zb-h1", "zb-v": "zb-v"}
POSITIVE_COLUMNS = (
    *("n_gpus", "gpus_per_node", "seq_len", "global_batch", "micro_batch", "tp", "pp", "dp", "cp", "ep"),
    *("virtual_pp", "step_time_s", "tokens_per_s_per_gpu", "samples_per_s_per_gpu", "inter_node_gbps"),
)
"""Columns that are empty or hold a number above zero."""
RECOMPUTES = ("", "none", "selective", "full")

CONV_PRESETS = {
    "resnet-50": "resnet-50",
    "resnet-101": "resnet-101",
    "resnet-152": "resnet-152",
    "resnext101-32x4d": "resnext-101",
}

PLAUSIBLE_SHARE = 0.9
"""A configuration is ruled out if this fraction of its memory does not fit. The error bars cannot serve here, because
they are fitted to the result."""


@dataclass(frozen=True)
class WeightedConfiguration:
    """One configuration that a measured run may have used, weighted by its plausibility."""

    weight: float
    job: TrainingJob
    cluster: Cluster
    layout: Layout


def list_configurations(row: Row) -> list[WeightedConfiguration] | str:
    """Return all configurations that a measured run may have used, or the reason why the run cannot be predicted."""
    if reason := exclusion_reason(row):
        return reason
    model = infer_model(row)
    if isinstance(model, str):
        return model
    try:
        gpu = gpu_named(row.text("gpu"))
    except ConfigError:
        return f"device not in the catalogue: {row.text('gpu')}"
    candidates = list(_configurations(row, model, gpu))
    fitting = [
        each
        for each in candidates
        if PLAUSIBLE_SHARE * peak_memory(each.job, each.cluster, each.layout).total <= gpu.memory_bytes
    ]
    plausible = fitting or candidates
    total = sum(each.weight for each in plausible)
    return [replace(each, weight=each.weight / total) for each in plausible]


def _configurations(row: Row, model: Model, gpu: Gpu) -> Iterator[WeightedConfiguration]:
    choices = product(
        software.software_profiles(row, gpu),
        _plausible_link_rates(row, gpu),
        _plausible_recompute_modes(row, gpu),
        _micro_batch_sizes(row),
        _virtual_stage_counts(row),
    )
    batch, precision = row.whole("global_batch") or 1, software.row_precision(row)
    for (profile, w1), (gbit, w2), (recompute, w3), (micro, w4), (virtual, w5) in choices:
        layout = _build_layout(row, profile, recompute, micro, virtual)
        job = TrainingJob(model, _effective_seq_length(row, model), batch, precision, profile)
        yield WeightedConfiguration(w1 * w2 * w3 * w4 * w5, job, _build_cluster(row, gpu, gbit), layout)


def _effective_seq_length(row: Row, model: Model) -> int:
    """Return the effective sequence length. Encoders skip padding, which is about half of a 512-token sample."""
    seq = row.whole("seq_len") or 1
    return seq // 2 if getattr(model, "family", "") == "encoder" and seq >= 512 else seq


def _plausible_link_rates(row: Row, gpu: Gpu) -> list[tuple[float, float]]:
    """Return the plausible network speeds per device in Gbit/s, with their weights."""
    per_node = row.whole("gpus_per_node") or 8
    total = row.number("inter_node_gbps")
    if total:
        return [(total / per_node, 1.0)]
    if (row.whole("n_gpus") or 1) <= per_node:
        return [(gpu.far_gbit, 1.0)]
    return [(gpu.far_gbit, 0.85), (gpu.far_gbit / 2, 0.15)]


def _plausible_recompute_modes(row: Row, gpu: Gpu) -> list[tuple[Recompute, float]]:
    text = row.text("recompute").rstrip("?")
    if text in ("none", "selective", "full"):
        return [(text, 1.0)]
    if software.is_classic(row, gpu):
        return [("full", 0.9), ("none", 0.1)]
    return [("none", 0.9), ("selective", 0.08), ("full", 0.02)]


def _micro_batch_sizes(row: Row) -> list[tuple[int, float]]:
    """Return weighted, plausible micro-batch sizes. PyTorch's pipelines use one micro-batch per stage."""
    stated = row.whole("micro_batch")
    if stated:
        return [(stated, 1.0)]
    share = max(1, (row.whole("global_batch") or 1) // replicas(row))
    stages = row.whole("pp") or 1
    if "fsdp2" in row.text("zero_or_fsdp") and stages > 1 and share % stages == 0:
        return [(share // stages, 1.0)]
    fits = [size for size in (1, 2, 4, 8) if share % size == 0] or [1]
    return [(size, 1.0 / size) for size in fits]


def _virtual_stage_counts(row: Row) -> list[tuple[int, float]]:
    stated = row.whole("virtual_pp")
    if stated or "interleaved" not in row.text("schedule").lower():
        return [(stated or 1, 1.0)]
    layers, stages = row.whole("layers") or 1, row.whole("pp") or 1
    fits = [v for v in range(2, 13) if layers % (stages * v) == 0] or [1]
    return [(v, 1.0 / len(fits)) for v in fits]


def _build_layout(row: Row, profile: Software, recompute: Recompute, micro: int, virtual: int) -> Layout:
    tp, pp, cp, ep = (row.whole(column) or 1 for column in ("tp", "pp", "cp", "ep"))
    dp = replicas(row)
    shard, group = software.row_sharding(row)
    schedule = SCHEDULE_NAMES.get(row.text("schedule").lower().rstrip("?"), "1f1b")
    batch = row.whole("global_batch") or 1
    micros = max(1, round(batch / (dp * micro)))
    if schedule == "zb-v" and pp > 1:
        virtual = 2
    elif schedule != "interleaved" or pp == 1 or virtual == 1 or micros % pp:
        schedule, virtual = ("1f1b" if schedule == "interleaved" else schedule), 1
    return Layout(
        tp=tp,
        pp=pp,
        dp=dp,
        cp=cp,
        ep=ep,
        micro_batch=micro,
        schedule=schedule,
        virtual=virtual,
        recompute=recompute,
        shard=shard,
        shard_group=group,
        sequence_parallel=tp > 1 and profile.sequence_parallel,
    )


def _build_cluster(row: Row, gpu: Gpu, gbit: float) -> Cluster:
    per_node = row.whole("gpus_per_node") or 8
    devices = row.whole("n_gpus") or 1
    island = gpu.island_size(per_node)
    return Cluster(gpu=gpu, nodes=max(1, -(-devices // per_node)), per_node=per_node, island=island, far_gbit=gbit)


def exclusion_reason(row: Row) -> str:
    """Return the reason for excluding a row, or "" if it is usable."""
    return (
        row.text(UNREADABLE)
        or _find_invalid_number(row)
        or _find_unsupported_setting(row)
        or software.invalid_feature(row)
        or _find_missing_value(row)
        or _find_contradiction(row)
    )


def replicas(row: Row) -> int:
    """Return the data-parallel degree, as stated or derived from the other degrees, or 0 if it is unknown."""
    stated = row.whole("dp")
    if stated:
        return stated
    others = math.prod(row.whole(column) or 1 for column in ("tp", "pp", "cp"))
    devices = row.whole("n_gpus") or 0
    return devices // others if devices % others == 0 else 0


def _find_invalid_number(row: Row) -> str:
    for column in POSITIVE_COLUMNS:
        value = row.number(column)
        if row.text(column) and (value is None or value <= 0):
            return f"{column} is {row.text(column)!r}, not a positive number"
    return ""


def _find_unsupported_setting(row: Row) -> str:
    if "offload" in row.text("zero_or_fsdp"):
        return "CPU offloading is not modelled"
    precision = row.text("precision").lower().removeprefix("mx")
    if precision and not precision.startswith(software.PRECISIONS):
        return f"precision {row.text('precision')} is not known"
    if row.text("recompute").rstrip("?") not in RECOMPUTES:
        return f"recompute {row.text('recompute')} is not known"
    if row.text("schedule").lower().rstrip("?") not in SCHEDULE_NAMES:
        return f"schedule {row.text('schedule')} is not modelled"
    return ""


def _find_missing_value(row: Row) -> str:
    if not (row.whole("tp") and row.whole("pp") and replicas(row)):
        return "parallel degrees are missing"
    return "" if row.whole("global_batch") else "global batch is missing"


def _find_contradiction(row: Row) -> str:
    devices, degrees = row.whole("n_gpus"), [row.whole(column) or 1 for column in ("tp", "pp", "cp")]
    if devices and math.prod((*degrees, replicas(row))) != devices:
        return f"its degrees do not multiply to {devices} devices"
    return "its measured rate is above the device's data sheet" if _exceeds_peak_flops(row) else ""


def _exceeds_peak_flops(row: Row) -> bool:
    """Return whether the row implies more than the GPU's peak FLOP/s, which means that one of its values is wrong."""
    rate = row.number("tflops_6nd")
    try:
        return rate is not None and rate * 1e12 > gpu_named(row.text("gpu")).peak_rate(software.row_precision(row))
    except ConfigError:
        return False


def infer_model(row: Row) -> Model | str:
    """Return the row's model shape, or the reason why it cannot be determined."""
    name = row.text("model").lower()
    for known, preset_name in CONV_PRESETS.items():
        if name.startswith(known):
            shape = preset(preset_name)
            assert isinstance(shape, ConvNet)
            return shape
    sizes = {column: row.whole(column) for column in ("layers", "hidden", "ffn_hidden", "heads")}
    missing = [column for column, value in sizes.items() if not value]
    if missing:
        return "no shape: " + ", ".join(missing)
    if name.startswith("vit"):
        return _vision_model(row)
    return _expert_model(row) if row.number("params_active_b") else _dense_model(row)


def _infer_transformer(row: Row, **more: Any) -> Transformer:
    heads, hidden = row.whole("heads") or 1, row.whole("hidden") or 1
    values: dict[str, Any] = {
        "name": row.text("model"),
        "family": "encoder" if row.text("model").lower().rpartition("/")[2].startswith("bert") else "decoder",
        "layers": row.whole("layers"),
        "hidden": hidden,
        "ffn": row.whole("ffn_hidden"),
        "heads": heads,
        "kv_heads": row.whole("kv_heads") or heads,
        "vocab": row.whole("vocab") or 51200,
        "seq": row.whole("seq_len") or 2048,
    }
    return Transformer(**{**values, **more})


def _dense_model(row: Row) -> Transformer:
    """Choose the combination of gating and weight tying that best matches the published parameter count."""
    choices = [
        _infer_transformer(row, gated=g, rms=g, bias=not g, dropout=not g, tied=t)
        for g, t in product((False, True), (True, False))
    ]
    stated = row.number("params_b")
    if stated is None:
        return choices[2] if "llama" in row.text("model").lower() else choices[0]
    return min(choices, key=lambda model: abs(model.params() / 1e9 - stated))


def _vision_model(row: Row) -> Transformer:
    seq = row.whole("seq_len") or 197
    return _infer_transformer(row, family="vit", vocab=1000, positions=seq, patch_values=768, bias=True)


def _expert_model(row: Row) -> Transformer:
    """Infer the total and active experts from the total and active parameter counts."""
    attention = {"q_rank": 1536, "kv_rank": 512, "rope_dim": 64, "head_dim": 128, "expert_islands": 4}  # DeepSeek's
    if row.text("model").lower().startswith("qwen"):
        attention = {"head_dim": 128}
    elif row.whole("kv_heads"):
        attention = {}
    core = _infer_transformer(row, gated=True, rms=True, **attention)
    expert = core.layers * core.mlp_params(core.ffn)
    rest = core.params() - expert
    total, active = (1e9 * (row.number(column) or 0.0) for column in ("params_b", "params_active_b"))
    count = max(2, round((total - rest) / expert))
    used = max(1, round((active - rest) / expert))
    power_of_two = min((8, 16, 32, 64, 128, 256, 512), key=lambda n: abs(n - count))
    return replace(core, experts=power_of_two, experts_per_token=min(used, power_of_two))
