"""The settings of a run as immutable objects: `KitConfig` for `attach`, and `Recipe` for `trainingkit train`."""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from pydantic import Field, ValidationInfo, field_validator, model_validator

from trainingkit.config.phase import PhaseSection
from trainingkit.config.sections import (
    AUTO_BALANCE,
    BatchSection,
    EvalSection,
    GlobalBatchSection,
    JournalSection,
    MembershipSection,
    MemorySection,
    RunSection,
    ScriptSection,
    SnapshotSection,
    StepSection,
    read_balance,
)
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.core.registry import Registry
from trainingkit.core.section import Section, choose
from trainingkit.data import SOURCES
from trainingkit.data.weighted_sources import with_sources
from trainingkit.models import MODELS, ModelSection
from trainingkit.models.freezing import freeze
from trainingkit.models.lora import LoraSection, add_adapters
from trainingkit.optim import OPTIMIZERS, SCHEDULES, OptimizerSection, ScheduleSection
from trainingkit.parallel import Degrees
from trainingkit.parallel.section import ParallelSection
from trainingkit.precision.section import PrecisionSection
from trainingkit.sync.auto.extra_steps import LARGE_BATCH_TOKENS, Pretraining
from trainingkit.sync.auto.levels import MAX_EVERY
from trainingkit.sync.section import SyncSection
from trainingkit.trackers import TRACKERS
from trainingkit.upgrade.recipes import drop_retired_keys

if TYPE_CHECKING:
    from torch import nn

REGISTRIES: dict[str, Registry[Any]] = {
    "model": MODELS,
    "data": SOURCES,
    "optimizer": OPTIMIZERS,
    "schedule": SCHEDULES,
}
"""The registry in which each table's `kind` is looked up."""


@functools.cache  # One command validates its recipe several times.
def _note_retired_keys(keys: str) -> None:
    sys.stderr.write(f"Note: These settings no longer have an effect, and are ignored: {keys}.\n")


class KitConfig(Section):
    """The settings of a custom training loop that uses `attach`."""

    name: str = Field(default="run", min_length=1, description="name of the run, part of its folder")
    balance: str | list[float] = Field(
        default=AUTO_BALANCE,
        description="how to split batches across replicas: 'auto' (by measured speed), a `trainingkit probe` file "
        "(auto, starting from its speeds), 'off' (equally) or shares such as [4, 4, 4, 1]; a pipeline also splits "
        "layers",
    )
    run: RunSection = RunSection()
    step: StepSection = StepSection()
    batch: GlobalBatchSection = GlobalBatchSection()
    precision: PrecisionSection = PrecisionSection()
    memory: MemorySection = MemorySection()
    sync: SyncSection = SyncSection()
    snapshot: SnapshotSection = SnapshotSection()
    journal: JournalSection = JournalSection()
    membership: MembershipSection = MembershipSection()
    script: ScriptSection = ScriptSection()
    trackers: list[dict[str, Any]] = Field(default=[], description="experiment trackers; `kind` selects each one")

    @model_validator(mode="before")
    @classmethod
    def _ignore_retired_keys(cls, values: Any) -> Any:
        if not isinstance(values, Mapping):
            return values
        kept, retired = drop_retired_keys(values)
        if retired:
            _note_retired_keys(", ".join(retired))
        return kept

    @field_validator("trackers", mode="before")
    @classmethod
    def _validate_trackers(cls, value: object) -> list[dict[str, Any]]:
        """Accept a name in place of a table, and a single tracker in place of a list."""
        entries = value if isinstance(value, (list, tuple)) else [value]
        tables = [dict(entry) if isinstance(entry, Mapping) else {"kind": entry} for entry in entries]
        for table in tables:
            choose(TRACKERS, table, field="trackers")
        return tables

    @field_validator("name")
    @classmethod
    def _validate_name(cls, name: str) -> str:
        if "/" in name or name.startswith("."):
            raise ValueError("a name without '/' that does not start with '.'")
        return name

    @field_validator("balance", mode="before")
    @classmethod
    def _validate_balance(cls, balance: object) -> object:
        return read_balance(balance)

    @property
    def frees_gradients_early(self) -> bool:
        """Whether gradients are freed before a sync round. False for a custom loop, which may still read them."""
        return False


class Recipe(KitConfig):
    """The settings of `trainingkit train`. Each table with a `kind` is validated by its registry entry."""

    workers: int = Field(
        default=2,
        ge=1,
        description="worker processes on this host, when there is no outer launcher; if you do not set it, `train` "
        "uses one per GPU, unless the recipe fixes a layout, shares or islands",
    )
    gpus_per_worker: int | None = Field(
        default=None,
        ge=1,
        description="GPUs over which each worker on this host splits a frozen base; by default, a run with several "
        "hosts takes as many as the base needs",
    )
    model: dict[str, Any] = Field(description="the model to train; `kind` selects how it is built or loaded")
    data: dict[str, Any] = Field(description="the training and validation data; `kind` selects the source")
    optimizer: dict[str, Any] = Field(default={"kind": "adamw"}, description="the optimizer and its hyperparameters")
    schedule: dict[str, Any] = Field(default={"kind": "cosine"}, description="the learning-rate schedule")
    lora: LoraSection = LoraSection(rank=0)
    parallel: ParallelSection = ParallelSection()
    batch: BatchSection = BatchSection()  # pyright: ignore[reportIncompatibleVariableOverride] - sections are frozen
    eval: EvalSection = EvalSection()
    phase: PhaseSection = PhaseSection()

    @field_validator(*REGISTRIES)
    @classmethod
    def _normalize_kind(cls, table: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        """Normalize the spelling of `kind`, and apply the default optimizer and schedule."""
        assert info.field_name is not None
        default = cls.model_fields[info.field_name].default
        table = {**(default if isinstance(default, dict) else {}), **table}
        known = REGISTRIES[info.field_name].find(str(table.get("kind")))
        return table if known is None else {**table, "kind": known}

    @field_validator("data")
    @classmethod
    def _split_paths(cls, table: dict[str, Any]) -> dict[str, Any]:
        """Expand a list in `data.path` into `path` and `extra_paths`, or into `sources` if its items have weights."""
        table = with_sources(table)
        paths = table.get("path")
        if not isinstance(paths, list) or not paths:
            return table
        table = {key: value for key, value in table.items() if key != "extra_paths"}
        return table | {"path": paths[0]} | ({"extra_paths": paths[1:]} if paths[1:] else {})

    @field_validator("script")
    @classmethod
    def _refuse_script_settings(cls, script: ScriptSection) -> ScriptSection:
        if script.model_dump() != ScriptSection().model_dump():
            raise ValueError("no such settings in a recipe, because they apply only to `trainingkit train SCRIPT`")
        return script

    @field_validator("parallel", mode="before")
    @classmethod
    def _expand_auto(cls, value: Any) -> Any:
        """Expand the shorthand `parallel = "auto"` into a table."""
        if isinstance(value, str) and value.strip().lower() == "auto":
            return {"auto": True}
        return value

    def degrees(self, ranks: int) -> Degrees:
        """Return the mesh dimensions for `ranks` ranks. Raises ConfigError if no mesh fits."""
        if self.batch.global_size is None and not self.has_flexible_stages:
            self.parallel.check_batch(self.batch.size)
        return self.parallel.degrees(ranks)

    def samples_per_step(self, replicas: int) -> int:
        """Return the global batch size on this many data-parallel ranks.

        It is `batch.global` if that is set. With `data.per_host`, all ranks need the same number of samples.
        """
        wanted = self.batch.global_size
        if wanted is None:
            return self.batch.size * self.step.accumulate * replicas
        if wanted % replicas and self.data_section().per_host:
            return self.with_mesh_batches(replicas).samples_per_step(replicas)
        return wanted

    @property
    def has_flexible_stages(self) -> bool:
        """Whether a pipeline accepts batches of any size and length, and chooses its micro-batches for each."""
        is_packed = self.batch.packing != "off" and self.model.get("kind") == "hf"
        return is_packed and self.parallel.pipeline > 1

    def with_any_replicas(self) -> Recipe:
        """Return the recipe without `parallel.replicate`, which applies only to the start of an elastic run."""
        return self.model_copy(update={"parallel": self.parallel.model_copy(update={"replicate": None})})

    def with_mesh_batches(self, replicas: int) -> Recipe:
        """Like `with_equal_batches`, but prefer large batches to gradient accumulation if `has_flexible_stages`."""
        if self.batch.global_size is None or self.batch.has_size or not self.has_flexible_stages:
            return self.with_equal_batches(replicas)
        samples = max(1, round(self.batch.global_size / replicas))
        wanted = 16 * self.parallel.pipeline  # More samples need larger receive buffers, and save little idle time.
        sizes = (each for each in range(1, max(1, samples // self.step.accumulate) + 1) if samples % each == 0)
        size = min(sizes, key=lambda each: max(each / wanted / 2, wanted / each))
        return self.with_batch_size(size, accumulate=samples // size)

    def with_equal_batches(self, replicas: int) -> Recipe:
        """Replace `batch.global` with the nearest `batch.size` and `step.accumulate` for `replicas` ranks."""
        if self.batch.global_size is None:
            return self
        unit = self.parallel.micro_batches if self.parallel.pipeline > 1 else 1  # A pipeline divides each batch.
        if self.has_flexible_stages and self.batch.has_size:
            unit = 1
        units = max(1, round(self.batch.global_size / (replicas * unit)))
        most = max(1, min(self.batch.micro_size // unit, units // self.step.accumulate))
        size = next(each for each in range(most, 0, -1) if units % each == 0)
        return self.with_batch_size(size * unit, accumulate=units // size)

    def with_batch_size(self, size: int, *, accumulate: int) -> Recipe:
        """Return the recipe with these micro-batches per rank, and without `batch.global`."""
        batch = self.batch.model_copy(update={"global": None, "size": size})
        return self.model_copy(update={"batch": batch, "step": self.step.model_copy(update={"accumulate": accumulate})})

    def with_layout(self, settings: dict[str, Any]) -> Recipe:
        """Return the recipe with these `[parallel]` settings in place of "auto"."""
        section = ParallelSection.model_validate(self.parallel.model_dump() | settings | {"auto": False})
        return self.model_copy(update={"parallel": section})

    def with_worker_per_gpu(self) -> Recipe:
        """Return the recipe with a worker for each GPU that it uses on this host."""
        return self.model_copy(update={"workers": self.workers * (self.gpus_per_worker or 1), "gpus_per_worker": None})

    @property
    def splits_over_gpus(self) -> bool:
        """Whether each worker on this host splits the frozen base over several GPUs."""
        return (self.gpus_per_worker or 1) > 1

    @property
    def leaves_layout_open(self) -> bool:
        """Whether the layout can be chosen automatically, because no mesh or per-rank setting is specified."""
        is_per_rank = not isinstance(self.balance, str) or not isinstance(self.sync.islands, str)
        return not (self.parallel.spreads or self.parallel.replicate or is_per_rank)

    @property
    def frees_gradients_early(self) -> bool:
        """Whether gradients are freed before a sync round, to lower its peak memory. True if a budget is set."""
        return self.memory.budget is not None

    @property
    def freezes_weights(self) -> bool:
        """Whether LoRA or `model.freeze` keeps some of the initial weights unchanged."""
        return bool(self.lora.rank or self.model.get("freeze"))

    @property
    def quantization(self) -> str | None:
        """The 4-bit format of the frozen base model, if any."""
        return getattr(self.model_section(), "quantization", None)

    def build_model(self, info: DataInfo, *, weights: bool = True, deferred: bool = False) -> nn.Module:
        """Build the model, then apply `model.freeze` and `[lora]`.

        Args:
            info: Describes the data, which determines the vocabulary, task head and labels.
            weights: Whether to load pretrained weights. Pass False if only the architecture is needed.
            deferred: Whether matrices may stay unallocated until the model is prepared; see `models.deferred`.
        """
        section = self.model_section()
        if deferred:
            model = section.build_deferred(info, weights=weights)
        else:
            model = (section if weights else section.without_weights()).build(info)
        if section.freeze:
            freeze(model, section.freeze)
        if self.lora.rank:
            add_adapters(model, self.lora)
        section.prepare_experts(model, self.run.steps)
        if info.has_soft_labels and self.model["kind"] == "hf":
            from trainingkit.models.soft_labels import accept_soft_labels

            accept_soft_labels(model)
        return model

    @property
    def averages_weights(self) -> bool:
        """Whether the run ends with a moving average of its weights.

        Raises:
            ConfigError: If that is asked for with 8-bit states, whose rounding would spoil the average.
        """
        has_small_states = self.optimizer.get("states") == "8bit"
        wanted = self.schedule_section().average_weights
        if wanted and has_small_states:
            raise ConfigError(
                "Averaged weights need an optimizer with fp32 states.",
                field="schedule.average_weights",
                found="true, with optimizer.states = '8bit'",
                next_step="Remove one of the two settings.",
            )
        if wanted is None:
            return getattr(self.data_section(), "augment", None) == "photos" and not has_small_states
        return wanted

    def total_steps(self, info: DataInfo, replicas: int) -> int:
        """Return `run.steps`, or the steps that `replicas` data-parallel replicas need for `run.epochs`."""
        if self.run.epochs is None:
            assert self.run.steps is not None
            return self.run.steps
        samples = max(1, round(self.run.epochs * info.train_samples))
        return math.ceil(samples / self.samples_per_step(replicas))

    def describe_pretraining(self, replicas: int) -> Pretraining | None:
        """Return the pretraining facts that the "auto" codec uses, or None for a pretrained or custom Python model."""
        if self.model["kind"] == "python" or self.model_section().is_pretrained():
            return None
        uses_muon = self.optimizer["kind"] == "muon"
        # A snapshot applies an update early, which would move adaptive clipping's limits in the middle of a period.
        max_period = 1 if self.step.clip == "adaptive" else self.sync.max_period or MAX_EVERY
        data = self.data_section()
        step_tokens = (self.batch.global_size or 0) * data.window_len if hasattr(data, "seq_len") else 0
        has_large_batch = step_tokens >= LARGE_BATCH_TOKENS
        return Pretraining(replicas, uses_muon, self.run.steps, max_period, has_large_batch)

    def model_section(self) -> ModelSection:
        """Return the validated `[model]` table."""
        return choose(MODELS, self.model, field="model")

    def data_section(self) -> Any:
        """Return the validated `[data]` table."""
        return choose(SOURCES, self.data, field="data")

    def optimizer_section(self) -> OptimizerSection:
        """Return the validated `[optimizer]` table."""
        return choose(OPTIMIZERS, self.optimizer, field="optimizer")

    def schedule_section(self) -> ScheduleSection:
        """Return the validated `[schedule]` table."""
        return choose(SCHEDULES, self.schedule, field="schedule")
