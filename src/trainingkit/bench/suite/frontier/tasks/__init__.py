"""The tasks on which schemes are compared, one per file. A task's settings are part of its runs' cache keys."""

from __future__ import annotations

from abc import abstractmethod
from pathlib import Path
from typing import Any, ClassVar, Literal, Protocol

from pydantic import Field
from torch import Tensor, nn

from trainingkit.core.registry import Registry
from trainingkit.core.section import Section, check
from trainingkit.data.batch import Batch

Metric = Literal["loss", "accuracy"]


class Job(Protocol):
    """A task with its data loaded. All methods are deterministic functions of their arguments."""

    facts: dict[str, Any]

    def build(self, seed: int) -> nn.Module:
        """Create a model that has no dropout and no running statistics."""
        ...

    def batch(self, number: int, seed: int) -> Batch:
        """Return the batch at position `number`. Samples do not repeat within an epoch."""
        ...

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the mean loss of a batch as an fp32 scalar."""
        ...

    def evaluate(self, model: nn.Module) -> float:
        """Return the metric on held-out data, which is the same for every seed."""
        ...


class Task(Section):
    """Settings of a task."""

    title: ClassVar[str]
    metric: ClassVar[Metric]

    steps: int = Field(ge=1, description="steps of a run")
    batch_size: int = Field(ge=1, description="samples of one worker in one step")
    lr: float = Field(gt=0, description="peak learning rate of AdamW")
    muon_lr: float = Field(gt=0, description="peak learning rate of Muon's matrices")
    warmup_steps: int = Field(ge=0, description="linear warm-up steps before the cosine decay to zero")
    weight_decay: float = Field(ge=0, description="weight decay of matrices")
    beta2: float = Field(default=0.99, ge=0, lt=1, description="decay rate of AdamW's second moment")
    clip_norm: float = Field(default=1.0, gt=0, description="gradient clipping norm")

    @abstractmethod
    def open(self, cache: Path) -> Job:
        """Load the data, downloading it into `cache` if needed. Raise DataError if that fails."""


TASKS: Registry[Any] = Registry("frontier task", "trainingkit.bench.suite.frontier.tasks")


def task_of(name: str, steps: int | None = None) -> Task:
    """Return the named task with its defaults, optionally overriding `steps`. Raise ConfigError for invalid input."""
    return check(TASKS.get(name, field="--tasks"), {} if steps is None else {"steps": steps})
