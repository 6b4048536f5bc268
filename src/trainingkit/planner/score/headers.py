"""Map free-form headers to column names, such as "GPUs" to n_gpus and "Step time (ms)" to step_time_s."""

from __future__ import annotations

import re
from collections.abc import Sequence

from trainingkit.core.units import report_reading

MEANINGS = {
    "source": ("reference", "paper", "origin"),
    "model": ("model_name", "architecture"),
    "params_b": ("params", "parameters", "model_size", "n_params", "num_params"),
    "layers": ("n_layers", "num_layers", "num_hidden_layers", "depth"),
    "hidden": ("hidden_size", "d_model", "hidden_dim", "width", "embedding_size"),
    "ffn_hidden": ("ffn", "ffn_size", "intermediate_size", "d_ff", "feed_forward"),
    "heads": ("n_heads", "num_heads", "attention_heads", "num_attention_heads"),
    "kv_heads": ("n_kv_heads", "num_kv_heads", "num_key_value_heads"),
    "vocab": ("vocab_size", "vocabulary", "vocabulary_size"),
    "seq_len": ("seq", "seqlen", "seq_length", "sequence_length", "context", "context_length", "tokens_per_sample"),
    "gpu": ("gpu_type", "gpu_model", "gpu_name", "accelerator", "device", "hardware"),
    "n_gpus": ("gpus", "num_gpus", "number_of_gpus", "gpu_count", "no_of_gpus", "world_size", "devices"),
    "gpus_per_node": ("gpus_per_host", "gpus_node", "gpus_per_server"),
    "inter_node_gbps": ("network", "inter_node", "inter_node_bandwidth", "network_bandwidth", "interconnect"),
    "tp": ("tensor_parallel", "tensor_parallel_size", "tensor_parallelism"),
    "pp": ("pipeline_parallel", "pipeline_parallel_size", "pipeline_parallelism"),
    "dp": ("data_parallel", "data_parallel_size", "data_parallelism"),
    "cp": ("context_parallel", "context_parallel_size", "context_parallelism"),
    "ep": ("expert_parallel", "expert_parallel_size", "expert_parallelism"),
    "zero_or_fsdp": ("zero", "fsdp", "sharding", "zero_stage", "zero_fsdp"),
    "micro_batch": ("mbs", "micro_batch_size", "microbatch", "microbatch_size", "per_device_batch_size"),
    "global_batch": ("gbs", "global_batch_size", "batch", "batch_size", "total_batch_size"),
    "precision": ("dtype", "data_type", "number_format"),
    "recompute": ("recomputation", "activation_checkpointing", "gradient_checkpointing", "activation_recomputation"),
    "step_time_s": ("step_time", "time_per_step", "iteration_time", "iter_time", "time_per_iteration"),
    "tokens_per_s_per_gpu": ("tokens_s_gpu", "tokens_per_second_per_gpu", "tokens_per_sec_per_gpu", "tgs"),
    "samples_per_s_per_gpu": ("samples_s_gpu", "samples_per_second_per_gpu", "samples_per_sec_per_gpu"),
    "peak_mem_gib": ("peak_memory", "peak_mem", "memory", "max_memory", "memory_per_gpu", "peak_memory_per_gpu"),
    "compile": ("compiled", "torch_compile"),
    "flash": ("flash_attention", "flash_attn"),
    "sequence_parallel": ("sequence_parallelism",),
    "tp_overlap": ("async_tp", "tp_comm_overlap", "tensor_parallel_overlap"),
    "fp8_scaling": ("fp8_recipe",),
    "fused_loss": ("fused_cross_entropy",),
    "outcome": ("result", "status"),
}
"""The aliases of each column, normalized by `plain_header`."""
_COLUMN_OF = {other: column for column, others in MEANINGS.items() for other in others}
_UNIT = re.compile(r"(.*?)\s*[(\[]\s*(?:in\s+)?([^)\]]+?)\s*[)\]]\s*")
_UNIT_AT_END = re.compile(
    r"(.+?)[\s_]+(?:in[\s_]+)?(us|ms|s|sec|secs|seconds|min|minutes|[mg]i?b|[mg]bps|[mg]bit)", re.I
)
_WITH_UNIT = ("params_b", "inter_node_gbps", "step_time_s", "peak_mem_gib")


def plain_header(header: str) -> str:
    """Normalize a header: 'Step time (s)' becomes 'step_time_s'."""
    return re.sub(r"[^a-z0-9]+", "_", header.strip().lower()).strip("_")


def read_headers(headers: Sequence[str]) -> list[tuple[str, str]]:
    """Return (column, unit or "") for each header. A column's exact name takes precedence over its aliases."""
    taken = {plain_header(header) for header in headers} & MEANINGS.keys()
    found: list[tuple[str, str]] = []
    for header in headers:
        column, unit = _meaning(header)
        if column in taken and plain_header(header) != column:
            column, unit = plain_header(header), ""
        taken.add(column)
        found.append((column, unit))
    return found


def report_headers(headers: Sequence[str]) -> None:
    """Tell the user which headers were read as aliases."""
    for header, (column, unit) in zip(headers, read_headers(headers), strict=True):
        if column in MEANINGS and plain_header(header) != column:
            report_reading(header.strip(), f"{column}, in {unit}" if unit else column)


def _meaning(header: str) -> tuple[str, str]:
    plain = plain_header(header)
    if plain in MEANINGS:
        return plain, ""
    if plain in _COLUMN_OF:
        return _COLUMN_OF[plain], ""
    split = _UNIT.fullmatch(header) or _UNIT_AT_END.fullmatch(header.strip())
    base = plain_header(split[1]) if split else ""
    column = base if base in MEANINGS else _COLUMN_OF.get(base, plain)
    return column, split[2] if split and column in _WITH_UNIT else ""
