"""Read a CSV file of measured training runs, as a spreadsheet exports it.

The file may have any delimiter, a `sep=` line and title lines. Free-form headers are mapped to column names, such as
"GPUs" to n_gpus and "Step time (ms)" to step_time_s. Cells such as "8,192", "6.6 s", "ZeRO-2" and "oom" are normalized,
and those that cannot be parsed are flagged.
"""

from __future__ import annotations

import csv
import io
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.choices import match_choice
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.files import user_path
from trainingkit.core.textfile import read_text
from trainingkit.core.units import (
    parse_count,
    parse_device_gib,
    parse_number,
    parse_rate,
    parse_seconds,
    report_reading,
    split_quantity,
)

UNREADABLE = "unreadable"
"""The extra column that describes a row's first unparsable cell."""
INTEGER_COLUMNS = (
    *("layers", "hidden", "ffn_hidden", "heads", "kv_heads", "vocab", "seq_len", "n_gpus", "gpus_per_node"),
    *("tp", "pp", "dp", "cp", "ep", "virtual_pp", "micro_batch", "global_batch"),
)
FLOAT_COLUMNS = ("tflops_6nd", "tokens_per_s_per_gpu", "samples_per_s_per_gpu")
MISSING = {"", "-", "--", "?", "n/a", "na", "null", "unknown", "\u2013", "\u2014"}
_GROUPED = re.compile(r"([1-9]\d{0,2}([,.'\u2019\s])\d{3}(?:\2\d{3})*)(?!\d)(.*)")
"""A number whose thousands may be separated: its whole part, the separator, and what follows."""
_UNIT_PARSERS: dict[str, Callable[[str, str], float]] = {
    "params_b": lambda text, field: parse_count(text, field=field) / 1e9,
    "params_active_b": lambda text, field: parse_count(text, field=field) / 1e9,
    "inter_node_gbps": lambda text, field: parse_rate(text, field=field) / 1e9,
    "step_time_s": lambda text, field: parse_seconds(text, field=field),
    "peak_mem_gib": lambda text, field: parse_device_gib(text, field=field),
}
_NOTE = re.compile(r"\s*\([^()]*\)$")
_STAGE = re.compile(r"(?:zero|stage|deepspeed)[\s_-]*(?:stage[\s_-]*)?([0-3])\b")

COLUMN_ALIASES = {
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
"""The aliases of each column, normalized by `normalize_header`."""
_COLUMN_OF = {other: column for column, others in COLUMN_ALIASES.items() for other in others}
_UNIT = re.compile(r"(.*?)\s*[(\[]\s*(?:in\s+)?([^)\]]+?)\s*[)\]]\s*")
_UNIT_AT_END = re.compile(
    r"(.+?)[\s_]+(?:in[\s_]+)?(us|ms|s|sec|secs|seconds|min|minutes|[mg]i?b|[mg]bps|[mg]bit)", re.I
)
_COLUMNS_WITH_UNIT = ("params_b", "inter_node_gbps", "step_time_s", "peak_mem_gib")

SEPARATORS = ",;\t|"
MAX_TITLE_LINES = 10
"""The maximum number of title lines above the header."""

REQUIRED_COLUMNS = ("source", "model", "gpu", "n_gpus", "seq_len", "global_batch", "step_time_s")
LAYOUT_COLUMNS = (
    *("source", "model", "layers", "hidden", "heads", "seq_len", "gpu", "n_gpus", "tp", "pp", "dp", "cp", "ep"),
    *("zero_or_fsdp", "virtual_pp", "micro_batch", "global_batch", "precision", "recompute", "schedule"),
    *("flash", "compile", "sequence_parallel", "tp_overlap", "fp8_scaling", "fused_loss"),
)
"""The columns that must be equal for two rows to be repeats of the same run."""


@dataclass(frozen=True)
class Row:
    """One measured run. Empty cells count as missing, and numbers are parsed on access."""

    cells: Mapping[str, str]

    def text(self, column: str) -> str:
        """Return a cell's text, or "" if it is missing."""
        return (self.cells.get(column) or "").strip()

    def number(self, column: str) -> float | None:
        """Return a cell as a finite number, or None."""
        try:
            value = float(self.text(column))
        except ValueError:
            return None
        return value if math.isfinite(value) else None

    def whole(self, column: str) -> int | None:
        """Return a cell as an integer, or None."""
        value = self.number(column)
        return None if value is None or value != int(value) else int(value)

    @property
    def name(self) -> str:
        """The row's `id` cell."""
        return self.text("id")

    @property
    def source(self) -> str:
        """The publication that reported the run."""
        return self.text("source")

    @property
    def key(self) -> tuple[str, ...]:
        """The values that identify repeats of the same run."""
        return tuple(self.text(column) for column in LAYOUT_COLUMNS)

    @property
    def step_s(self) -> float | None:
        """The measured step time in seconds, derived from throughput and batch size if necessary."""
        direct = self.number("step_time_s")
        if direct is not None:
            return direct if direct > 0 else None
        batch, devices = self.number("global_batch"), self.number("n_gpus")
        tokens, samples, seq = (self.number(c) for c in ("tokens_per_s_per_gpu", "samples_per_s_per_gpu", "seq_len"))
        if batch and devices and tokens and seq:
            return batch * seq / (tokens * devices)
        return batch / (samples * devices) if batch and devices and samples else None


def read_rows(path: Path) -> list[Row]:
    """Read all runs from a CSV file.

    Raises:
        DataError: If the file is unreadable, has no rows or lacks required columns.
    """
    try:
        columns, lines, decimal = read_sheet(read_text(user_path(path), field="FILE"))
        rows = [Row(normalize_cells(line, decimal)) for line in lines]
    except (OSError, csv.Error) as error:
        raise DataError(
            "The file of measured runs cannot be read.",
            field="FILE",
            found=f"{path}: {error}",
            expected="a CSV file with the columns of published_runs.csv",
            next_step="Choose another file.",
        ) from error
    missing = [column for column in REQUIRED_COLUMNS if column not in columns]
    if missing or not rows:
        raise DataError(
            "The file has no rows." if not missing else "The file lacks columns.",
            field="FILE",
            found=f"{path}: no " + (", ".join(missing) if missing else "rows"),
            expected="the columns of published_runs.csv, at least " + ", ".join(REQUIRED_COLUMNS),
            next_step="Add them. Cells with unknown values may be empty.",
        )
    return rows


def read_sheet(text: str) -> tuple[list[str], list[dict[str, str]], str]:
    """Return the columns, the rows and the decimal separator. The header is the line with the most known columns."""
    lines = text.lstrip("\ufeff").splitlines(keepends=True)
    best: tuple[int, int, str] = (-1, 0, ",")
    for place, line in enumerate(lines[:MAX_TITLE_LINES]):
        for separator in SEPARATORS:
            cells = next(csv.reader([line], delimiter=separator), [])
            recognized = len({column for column, _ in read_headers(cells)} & {*REQUIRED_COLUMNS, *LAYOUT_COLUMNS})
            best = max(best, (recognized, -place, separator), key=lambda x: x[:2])
    _, start, separator = best
    table = list(csv.reader(io.StringIO("".join(lines[-start:]), newline=""), delimiter=separator))
    titles = table[0] if table else []
    headers = read_headers(titles)
    for title, (column, unit) in zip(titles, headers, strict=True):
        if column in COLUMN_ALIASES and normalize_header(title) != column:
            report_reading(title.strip(), f"{column}, in {unit}" if unit else column)
    rows = [
        {column: _with_unit(cell, unit) for (column, unit), cell in zip(headers, line, strict=False)}
        for line in table[1:]
        if any(cell.strip() for cell in line)
    ]
    commas = any(re.fullmatch(r"\d+,\d{1,2}( \D+)?", cell.strip()) for row in rows for cell in row.values())
    return [column for column, _ in headers], rows, "," if commas and separator != "," else "."


def _with_unit(cell: str, unit: str) -> str:
    """Append the header's unit to a bare number: '6600' under "Step time (ms)" becomes '6600 ms'."""
    return f"{cell} {unit}" if unit and parse_number(_with_plain_number(cell, ".")) is not None else cell


def normalize_header(header: str) -> str:
    """Normalize a header: 'Step time (s)' becomes 'step_time_s'."""
    return re.sub(r"[^a-z0-9]+", "_", header.strip().lower()).strip("_")


def read_headers(headers: Sequence[str]) -> list[tuple[str, str]]:
    """Return (column, unit or "") for each header. A column's exact name takes precedence over its aliases."""
    taken = {normalize_header(header) for header in headers} & COLUMN_ALIASES.keys()
    columns: list[tuple[str, str]] = []
    for header in headers:
        column, unit = _parse_header(header)
        if column in taken and normalize_header(header) != column:
            column, unit = normalize_header(header), ""
        taken.add(column)
        columns.append((column, unit))
    return columns


def _parse_header(header: str) -> tuple[str, str]:
    plain = normalize_header(header)
    if plain in COLUMN_ALIASES:
        return plain, ""
    if plain in _COLUMN_OF:
        return _COLUMN_OF[plain], ""
    split = _UNIT.fullmatch(header) or _UNIT_AT_END.fullmatch(header.strip())
    base = normalize_header(split[1]) if split else ""
    column = base if base in COLUMN_ALIASES else _COLUMN_OF.get(base, plain)
    return column, split[2] if split and column in _COLUMNS_WITH_UNIT else ""


def normalize_cells(cells: Mapping[str, str], decimal: str) -> dict[str, str]:
    """Return a row's cells in canonical form. `decimal` is the decimal separator assumed for ambiguous numbers."""
    plain = {column: (text or "").strip() for column, text in cells.items()}
    for column in (*INTEGER_COLUMNS, *FLOAT_COLUMNS, *_UNIT_PARSERS):
        text = plain.get(column, "")
        if text.lower() in MISSING:
            plain[column] = ""
            continue
        number = _normalize_number(column, text, decimal)
        if number is None:
            plain.setdefault(UNREADABLE, f"{column} is {text!r}, which cannot be read")
        else:
            plain[column] = number
    for column in ("sequence_parallel", "tp_overlap", "fp8_scaling", "fused_loss"):
        if column in plain and plain[column].lower() in MISSING:
            plain[column] = ""
    for column, normalize in _NORMALIZERS.items():
        if plain.get(column):
            plain[column] = normalize(plain[column])
    return plain


def _normalize_number(column: str, text: str, decimal: str) -> str | None:
    """Return a cell as text that `float` can parse, or None if it is not a number."""
    try:
        value = float("" if decimal == "," and "." in text else text)  # with decimal commas, "1.024" means 1024
    except ValueError:
        parsed = _parse_cell_quantity(column, _NOTE.sub("", text), decimal)
        if parsed is None:
            return None
        value, text = parsed, repr(parsed)
    if column in INTEGER_COLUMNS and math.isfinite(value) and value != int(value):
        return None
    return text


def _with_plain_number(text: str, decimal: str) -> str:
    """Rewrite a spreadsheet's number: '1.024,5 ms' becomes '1024.5 ms'. `decimal` decides for '1,024' and '1.024'."""
    if match := _GROUPED.fullmatch(text.strip()):
        whole, separator, rest = match.groups()
        is_decimal = separator == decimal and whole.count(separator) == 1 and not rest.startswith((",", "."))
        if not is_decimal:
            text = whole.replace(separator, "") + rest
    return text.replace(",", ".")


def _parse_cell_quantity(column: str, text: str, decimal: str) -> float | None:
    text = _with_plain_number(text, decimal)
    number = parse_number(text)
    if number is not None:
        return float(number)
    try:
        if column in _UNIT_PARSERS:
            return float(_UNIT_PARSERS[column](text, column))
        split = split_quantity(text)
        return float(parse_count(text, field=column)) if split and column in INTEGER_COLUMNS else None
    except ConfigError:
        return None


def _normalize_sharding(text: str) -> str:
    """Normalize a sharding mode: 'ZeRO-2', 'stage 2' and '2' become 'zero2', and FSDP modes 'fsdp(MODE)'."""
    lowered = text.lower()
    if lowered in ("0", "1", "2", "3"):
        return f"zero{lowered}"
    stage = _STAGE.search(lowered)
    if stage:
        return lowered[: stage.start()] + f"zero{stage[1]}" + lowered[stage.end() :]
    mode = re.fullmatch(r"fsdp[\s:(_-]*(full[_ ]shard|shard[_ ]grad[_ ]op)\)?", lowered)
    return f"fsdp({mode[1].replace(' ', '_').upper()})" if mode else text if "(" in text else lowered


def _normalize_precision(text: str) -> str:
    return match_choice(text, ("fp8", "bf16", "fp16", "tf32", "fp32")) or text


def _normalize_outcome(text: str) -> str:
    normalized = re.sub(r"[^a-z]", "", text.lower())
    return "OOM" if normalized in ("oom", "outofmemory", "cudaoom", "cudaoutofmemory") else text


_NORMALIZERS: dict[str, Callable[[str], str]] = {
    "zero_or_fsdp": _normalize_sharding,
    "precision": _normalize_precision,
    "recompute": str.lower,
    "fp8_scaling": lambda text: "" if text.lower() == "none" else text,
    "outcome": _normalize_outcome,
}
