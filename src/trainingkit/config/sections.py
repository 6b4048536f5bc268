"""The recipe tables that configure the training loop, and the `balance` setting. Does not import torch.

Other tables are defined in the package that uses them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from pydantic import (
    Field,
    NonNegativeInt,
    PositiveInt,
    SerializerFunctionWrapHandler,
    create_model,
    field_validator,
    model_serializer,
)

from trainingkit.core.answers import MAX_ANSWERS
from trainingkit.core.bucket_state import working_folder
from trainingkit.core.choices import match_choice
from trainingkit.core.coerce import coerce
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.section import Section
from trainingkit.core.units import parse_bytes, parse_seconds
from trainingkit.core.urls import is_url

BUDGET = "memory.budget"
AUTO_BALANCE = "auto"
"""Split batches by measured speed."""
NO_BALANCE = "off"
"""Split batches equally."""
CLUSTER_FILE = ".toml"
"""Suffix of a `trainingkit probe` file. It acts like "auto", but starts from the probed speeds."""


class RunSection(Section):
    """The `[run]` table: run folder, length, seed, device and restarts."""

    folder: Path | None = Field(
        default=None, strict=False, description="run folder, or an s3:// or gs:// URL; default: a new one below runs/"
    )
    steps: int | None = Field(default=None, ge=1, description="optimizer steps; default in `attach`: one epoch")
    epochs: float | None = Field(
        default=None, gt=0, le=1e9, description="passes over the training data; an alternative to `steps`"
    )
    seed: int = Field(default=0, ge=0, lt=2**63, description="random seed")
    threads: int | None = Field(
        default=0,
        ge=0,
        description="CPU threads per worker; 0 divides the cores, up to `OMP_NUM_THREADS`; `attach` keeps torch's",
    )
    tune: bool = Field(
        default=True,
        description="autotune codec kernels, threads and torch.compile, and cache the results; a large model's fused "
        "layers and precision may be timed regardless",
    )
    compile: Literal["auto", "on", "off"] = Field(
        default="auto",
        description="apply torch.compile to the model's blocks; 'auto' does so in a long run on GPUs, or if `tune` "
        "measures that it pays",
    )
    fused_kernels: Literal["auto", "on", "off"] = Field(
        default="auto",
        description="fused LoRA, RMSNorm, rotary embeddings, gated MLP and loss; 'auto' uses them with model.kind = "
        "'hf', unless they are unsupported, inexact or clearly slower; default in `attach`: 'off'",
    )
    device: Literal["auto", "cpu", "cuda"] = Field(
        default="auto", description="'auto' uses CUDA if every worker has a usable GPU"
    )
    deterministic: bool = Field(
        default=False,
        description="use deterministic kernels, which a bitwise exact resume on GPUs needs, and wait for late hosts",
    )
    log_every: int = Field(
        default=10,
        ge=0,
        description="steps between progress lines when there is no terminal, or fewer after 30 s; 0 hides progress",
    )
    show_choices: bool = Field(
        default=False, description="with a recipe: list the layout, exchange, batch shares and recovery at the start"
    )
    grace_s: float = Field(default=60.0, gt=0, description="seconds to finish a step and save after SIGTERM")
    restarts: int = Field(default=0, ge=0, description="maximum number of restarts after one of several workers dies")
    min_workers: int | None = Field(
        default=None, ge=1, description="on one host: fewest workers to continue with after failures; default: all"
    )

    @field_validator("folder")
    @classmethod
    def _use_working_folder(cls, folder: Path | None) -> Path | None:
        """Replace a URL with the local folder that stands for it."""
        return working_folder(folder) if folder is not None and is_url(folder) else folder


class StepSection(Section):
    """The `[step]` table: gradient accumulation, clipping and loss spikes."""

    accumulate: int = Field(
        default=1, ge=1, description="micro-batches per step; with batch.global, their least number"
    )
    clip_norm: float = Field(default=1.0, ge=0, description="clip the gradient's norm to this; 0: no limit")
    clip: Literal["norm", "adaptive"] = Field(
        default="norm",
        description="'adaptive': after 100 steps each tensor is clipped against its own running norm (AdaGC)",
    )
    spikes: Literal["keep", "undo"] = Field(
        default="keep",
        description="'undo': skip steps whose loss or gradient norm is 6 sigma and 10% above the mean of the last 128 "
        "steps, once there are 32",
    )
    rollbacks: int = Field(
        default=3,
        ge=0,
        description="with spikes = 'undo': maximum number of automatic rollbacks after consecutive spikes",
    )
    max_aborts: int = Field(default=20, ge=1, description="fail after this many consecutive aborted steps")


class MemorySection(Section):
    """The `[memory]` table: the memory limit of each rank."""

    budget: str | None = Field(
        default=None,
        description="memory limit per process or GPU, such as '6GiB'; activation checkpointing is applied to as many "
        "blocks as needed to meet it",
    )
    chunked_loss: Literal["auto", "on", "off"] = Field(
        default="auto",
        description="compute the loss without the full logits where possible; 'auto' does so for vocabularies of "
        "at least 16,384 tokens, and without fused kernels only from 2^24 logits; default in `attach`: 'off'",
    )

    @field_validator("budget")
    @classmethod
    def _validate_budget(cls, budget: str | None) -> str | None:
        if budget is not None and not _is_size(budget):
            raise ValueError("a size above 0, such as '6GiB'")
        return budget

    @property
    def budget_bytes(self) -> int | None:
        """The budget in bytes, or None without one."""
        return None if self.budget is None else parse_bytes(self.budget, field=BUDGET)


MAX_GLOBAL_BATCH = 1 << 20
DEFAULT_MICRO_BATCH = 4
"""Samples per micro-batch under `batch.global` without `batch.size`, wherever micro-batches must have one size."""
_GLOBAL_FIELD: dict[str, Any] = {
    "global": (
        int | None,
        Field(
            default=None,
            ge=1,
            le=MAX_GLOBAL_BATCH,
            description="samples per optimizer step on any number of workers; rounded to equal shares with "
            "data.per_host, and at least one per data-parallel rank with model parallelism",
        ),
    )
}
_WithGlobal = create_model("_WithGlobal", __base__=Section, **_GLOBAL_FIELD)  # A class body cannot name a keyword.


class GlobalBatchSection(_WithGlobal):
    """The `[batch]` table of a script, whose loader determines everything else."""

    @property
    def global_size(self) -> int | None:
        """The value of `global`, which Python reserves as a keyword."""
        return getattr(self, "global")


class BatchSection(GlobalBatchSection):
    """The `[batch]` table: batch size, packing and prefetching."""

    size: int = Field(
        default=8,
        ge=1,
        description="samples per worker and micro-batch, before load balancing; if `global` is set too, the most "
        "samples in a micro-batch",
    )
    packing: Literal["auto", "sort", "off"] = Field(
        default="auto",
        description="how a transformers model skips padding: 'auto' packs a micro-batch into one row if that is "
        "exact for the model, and otherwise tries 'sort', which runs samples of similar length together",
    )
    threads: PositiveInt | Literal["auto"] = Field(
        default="auto",
        description="background threads that divide a batch's samples among them; 'auto': one, and for images more "
        "while training has to wait, up to one per core",
    )
    depth: int = Field(default=4, ge=1, description="the most batches that are read ahead")

    @property
    def has_size(self) -> bool:
        """Whether `size` takes effect. If `global` is set, it does so only when given explicitly."""
        return self.global_size is None or "size" in self.model_fields_set

    @property
    def micro_size(self) -> int:
        """The micro-batch size to use where a fixed one is needed, such as in `trainingkit eval`."""
        return self.size if self.has_size else DEFAULT_MICRO_BATCH

    @model_serializer(mode="wrap")
    def _omit_unused_size(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return {key: value for key, value in dump(self).items() if key != "size" or self.has_size}


class EvalSection(Section):
    """The `[eval]` table: validation and early stopping."""

    every: int = Field(
        default=40, ge=0, description="steps between evaluations; 0: only at `first_step` and at the end"
    )
    first_step: NonNegativeInt | Literal["off"] = Field(
        default=0, description="the step after which the baseline is evaluated; 0: before training; 'off': never"
    )
    samples: NonNegativeInt | Literal["auto"] = Field(
        default=256,
        description="validation samples, evenly spread; 0: all; 'auto': as many as take about 5% of the run (more for "
        "tiny models), up to 128",
    )
    patience: int = Field(default=0, ge=0, description="stop after this many evaluations without improvement; 0: never")
    prompt: str | None = Field(
        default=None,
        description="text that a causal language model continues or answers when `train` or `resume` finishes the run",
    )
    answers: int = Field(
        default=0,
        ge=0,
        le=MAX_ANSWERS,
        description="validation prompts that the report shows with the answers before and after training, for a "
        "pretrained causal language model",
    )


class SnapshotSection(Section):
    """The `[snapshot]` table: when to save checkpoints and which ones to keep."""

    every: int | str = Field(
        default=50,
        description="steps between snapshots, a time such as '30s', or 'auto' (least lost time); 0: no periodic "
        "snapshots",
    )
    max_interval: str = Field(
        default="10min",
        description="if `every` counts steps and is not 0, also save this long after the previous snapshot; or 'off'",
    )
    keep: int = Field(default=2, ge=1, description="number of recent snapshots to keep")
    keep_best: bool = Field(default=False, description="also keep the snapshot with the lowest validation loss")
    keep_stable: bool = Field(
        default=False, description="keep a snapshot from before the decay of 'wsd', and extend the run from there"
    )
    collect: bool = Field(
        default=True,
        description="if the model spans disks, copy LoRA's snapshots to all hosts, or else the final weights to rank 0",
    )
    memory_every: int = Field(
        default=0,
        ge=0,
        description="steps between snapshots in RAM, with a copy on the next rank that shares the run folder; 0: none",
    )
    mtbf: str = Field(
        default="24h", description="with 'auto': mean time between failures, refined by observed failures"
    )
    staging: str = Field(
        default="auto",
        description="host memory per worker for writing snapshots in the background, such as '4GB'; training waits "
        "for the rest; 'auto': GPU workers share half of the available memory, and a CPU worker takes up to 64 MiB "
        "(256 MiB in an elastic run, 0 with memory.budget)",
    )

    @field_validator("staging", mode="before")
    @classmethod
    def _validate_staging(cls, staging: object) -> str:
        if match_choice(str(staging), ["auto"]):
            return "auto"
        try:
            if parse_bytes(str(staging), field="snapshot.staging") >= 0:
                return str(staging)
        except ConfigError:
            pass
        raise ValueError("'auto', 0, or a size such as '4GB'")

    @field_validator("every")
    @classmethod
    def _validate_every(cls, every: int | str) -> int | str:
        if isinstance(every, str) and not _is_time(every):  # "5m" is a time, not five million steps.
            every = coerce(every, int | Literal["auto"], name="every")
        if every == "auto" or (isinstance(every, int) and every >= 0):
            return every
        if isinstance(every, int) or not _is_time(every):
            raise ValueError("a step count of 0 or more, a time above 0 such as '30s', or 'auto'")
        return every

    @field_validator("max_interval")
    @classmethod
    def _validate_max_interval(cls, interval: str) -> str:
        if match_choice(interval, ["off"]):
            return "off"
        if not _is_time(interval):
            raise ValueError("a time above 0, such as '10min', or 'off'")
        return interval

    @field_validator("mtbf")
    @classmethod
    def _validate_mtbf(cls, mtbf: str) -> str:
        if not _is_time(mtbf):
            raise ValueError("a time above 0, such as '24h'")
        return mtbf


class JournalSection(Section):
    """The `[journal]` table: logs updates between snapshots, so that a crash loses no completed step."""

    steps: Literal["off", "squeezed"] = Field(
        default="off",
        description="'squeezed': log compressed steps and sync rounds, except with hidden steps or islands; "
        "'off': none",
    )
    fsync_s: float = Field(default=5.0, ge=0, description="seconds between fsyncs, which bounds the loss in a crash")
    queue_mb: float = Field(default=64.0, gt=0, description="write queue size in MB; training waits when it is full")


class MembershipSection(Section):
    """The `[membership]` table: how workers leave and join a run with `--hosts MIN:MAX` or `--workers MIN:MAX`."""

    on_failure: Literal["continue", "restart"] = Field(
        default="continue",
        description="in an elastic run, 'continue': surviving workers keep their state; 'restart': they restart from "
        "the last snapshot",
    )
    on_signal: Literal["auto", "leave", "stop"] = Field(
        default="auto",
        description="on SIGTERM or Ctrl-C in an elastic run, 'leave': only this host stops; 'stop': all do; 'auto': "
        "leave with --invite",
    )
    drop_slow: bool = Field(
        default=False,
        description="let an elastic run drop a host that slows it down even with as few samples as possible",
    )
    min_hosts: int = Field(
        default=0,
        ge=0,
        description="in `attach` or under another launcher: fewest hosts to continue with; 0: the hosts are fixed",
    )
    grace_s: float = Field(
        default=60.0, ge=4, description="seconds without a heartbeat before an elastic run drops a worker"
    )
    open_grace_s: float = Field(
        default=10.0, ge=4, description="replaces grace_s in an open run, unless hosts share a run folder"
    )
    start_s: float = Field(
        default=60.0, ge=0, description="seconds that MIN ready hosts wait for another one to start; 0 in an open run"
    )
    wait_s: float = Field(
        default=3600.0, gt=0, description="seconds to wait for hosts, while too few remain, before the run stops"
    )
    backlog_mb: float = Field(
        default=256.0,
        ge=0,
        description="host memory per worker for recent messages, from which a peer can catch up; 0 on a CPU with "
        "memory.budget",
    )


class ScriptSection(Section):
    """The `[script]` table: what `trainingkit train SCRIPT` may change to run a Trainer faster or in less memory."""

    unpad: bool = Field(default=True, description="for a Trainer script: skip padding tokens")
    skip_recomputation: bool = Field(
        default=True, description="for a Trainer script: turn activation checkpointing off where memory allows"
    )
    fuse: bool = Field(default=True, description="for a Trainer script: use fused layers")
    skip_slow_bf16: bool = Field(
        default=True, description="for a Trainer script: compute in fp32 on a CPU that would have to emulate bf16"
    )
    split_on_oom: bool = Field(
        default=True, description="for a Trainer script: split micro-batches after running out of memory"
    )
    int8: bool = Field(default=False, description="for a Trainer script: multiply by frozen weights in int8; not exact")
    allow_lost_state: bool = Field(
        default=False, description="for a Trainer script: continue although a variable of its loss cannot be restored"
    )


def is_adaptive_split(setting: str | Sequence[float]) -> bool:
    """Return whether this `balance` setting adapts per-rank batch sizes to measured speeds during training."""
    return isinstance(setting, str) and setting != NO_BALANCE


def read_balance(value: object) -> str | list[float]:
    """Validate and normalize the `balance` setting.

    Raises:
        ValueError: If the value is invalid. The message lists the accepted values.

    >>> read_balance([4, 4, 4, 1]), read_balance("Auto")
    ([4.0, 4.0, 4.0, 1.0], 'auto')
    """
    if isinstance(value, str):
        known = match_choice(value, (AUTO_BALANCE, NO_BALANCE))
        if known is not None:
            return str(known)
        if value.endswith(CLUSTER_FILE):
            return str(user_path(value).absolute())
    numbers = value if isinstance(value, (list, tuple)) else []
    if numbers and all(type(share) is not bool and isinstance(share, (int, float)) for share in numbers):
        shares = [float(share) for share in numbers]
        if all(0 < share < math.inf for share in shares):
            return shares
    raise ValueError(
        "'auto', 'off', a cluster file (.toml), or each rank's relative share, above 0, for example [4, 4, 4, 1]"
    )


def _is_size(text: str) -> bool:
    """Return whether `text` is a positive size in bytes."""
    try:
        return parse_bytes(text, field=BUDGET) > 0
    except ConfigError:
        return False


def _is_time(text: str) -> bool:
    """Return whether `text` is a positive duration."""
    try:
        return parse_seconds(text, field="snapshot") > 0.0
    except ConfigError:
        return False
