"""The settings of a workload (`Case`) and of one way to train it (`Trial`), and the recipe that they amount to."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from pydantic import Field

from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.codec.spec import split_flags
from trainingkit.config.local_settings import as_overrides, flatten
from trainingkit.config.recipe import Recipe
from trainingkit.core import toml
from trainingkit.core.section import Section, check
from trainingkit.sync.every import parse_every, takes_local_steps

Method = Literal["ours", "one-host", "plain", "ddp", "powersgd", "local-sgd", "compressed"]
LABELS: dict[Method, str] = {
    "ours": "TrainingKit",
    "one-host": "One host alone",
    "local-sgd": "Local SGD in bf16",
    "powersgd": "PowerSGD",
    "ddp": "DDP in bf16",
    "plain": "Plain DDP",
    "compressed": "DDP with compress()",
}
STOCK: tuple[Method, ...] = ("one-host", "local-sgd", "powersgd", "ddp", "plain")
"""The rivals. "compressed" differs from "ddp" only by `trainingkit.compress`, and "ours" is `trainingkit train`."""
DECAY_TO_ZERO = {"kind": "wsd", "warmup_share": 0.05, "decay_share": 0.8, "decay": "linear", "final": 0.0}


class Case(Section):
    """A workload: what is trained on how many hosts, and to which loss."""

    name: str = Field(min_length=1)
    title: str = Field(description="one line for tables and charts")
    hosts: int = Field(ge=2)
    recipe: str = Field(description="the bundled recipe that is launched, with a trial's settings as overrides")
    workload: dict[str, Any] = Field(description="the recipe tables that all trials share: model, data, lora")
    target: float | None = Field(default=None, description="the validation loss to reach; default: one host's last")
    eval_samples: int = Field(ge=1)
    evaluations: int = Field(ge=1, description="approximate number of evaluations after the initial one")
    ngram_samples: int = Field(default=0, ge=0, description="training samples of the n-gram baseline; 0: none")


class Trial(Section):
    """A training method with one set of hyperparameters."""

    method: Method
    steps: int = Field(ge=1, description="length of the learning-rate schedule")
    batch: int = Field(ge=1, description="samples per step and host")
    optimizer: dict[str, Any] = Field(description="the recipe's [optimizer] table")
    schedule: dict[str, Any] = Field(default=DECAY_TO_ZERO, description="the recipe's [schedule] table")
    codec: str = Field(default="none", description="codec string for the methods 'ours' and 'compressed'")
    rank: int = Field(default=0, ge=0, description="rank of PowerSGD's low-rank approximation")
    every: int = Field(default=1, ge=1, description="steps between two rounds of local SGD")
    outer_momentum: float = Field(default=0.0, ge=0, lt=1, description="momentum of local SGD's outer optimizer")

    @property
    def period(self) -> int:
        """The number of steps between two exchanges."""
        codec, _ = split_flags(self.codec)
        return parse_every(codec).every.steps if takes_local_steps(codec) else self.every

    def with_settings(self, **changes: Any) -> Trial:
        """Return a copy with other settings."""
        return check(Trial, self.model_dump() | changes)

    def describe(self) -> str:
        """Summarize the settings other than the length and the batch size."""
        optimizer = ", ".join(f"{key}={value}" for key, value in self.optimizer.items() if key != "kind")
        parts = {
            self.codec: self.codec != "none",
            f"rank {self.rank}": self.rank,
            f"every {self.every}": self.every > 1,
            f"outer momentum {self.outer_momentum}": self.outer_momentum,
            f"{self.optimizer['kind']}({optimizer})": True,
            f"{self.schedule['kind']} schedule": self.schedule != DECAY_TO_ZERO,
        }
        return ", ".join(text for text, shown in parts.items() if shown)


class Job(Section):
    """A trial of a case."""

    case: Case
    trial: Trial

    @property
    def eval_every(self) -> int:
        """The steps between two evaluations: whole sync rounds, because there is no global model in between."""
        period = self.trial.period
        return period * max(1, round(self.trial.steps / self.case.evaluations / period))

    def for_curve(self) -> Job:
        """Return the job that gives this one's loss curve.

        DDP computes what one host does with the global batch, and `compress` what `trainingkit train` does.
        """
        if self.trial.method == "compressed":
            return Job(case=self.case, trial=self.trial.with_settings(method="ours"))
        if self.trial.method not in ("plain", "ddp"):
            return self
        return Job(
            case=self.case, trial=self.trial.with_settings(method="one-host", batch=self.trial.batch * self.case.hosts)
        )

    def overrides(self) -> list[str]:
        """Return all settings as `section.key=value`. No contender saves snapshots or compiles its model."""
        trial, fast_bf16 = self.trial, has_fast_bf16()
        form = {"ns_form": "iterated" if fast_bf16 else "gram"} if trial.optimizer["kind"] == "muon" else {}
        tables = {
            "balance": "off",
            "run": {"steps": trial.steps, "tune": False, "threads": 1, "device": "cpu"},
            "batch": {"size": trial.batch},
            "optimizer": trial.optimizer | form,
            "schedule": trial.schedule,
            "sync": {"codec": trial.codec, "islands": "off"},
            "precision": {"compute": "bf16" if fast_bf16 else "fp32"},
            "eval": {"every": self.eval_every, "samples": self.case.eval_samples},
            "snapshot": {"every": 0, "keep_best": False},
        }
        return as_overrides(flatten(self.case.workload | tables))

    def recipe(self) -> Recipe:
        """Return the settings as a recipe that extends no other."""
        return check(Recipe, toml.apply_overrides({}, self.overrides()), options=True)

    def with_local_model(self) -> Job:
        """Download a pretrained model and refer to its folder, because the lab's hosts cannot reach the Hub."""
        section = self.recipe().model_section()
        section.download()
        folder = section.pretrained_folder()
        if folder is None:
            return self
        workload = self.case.workload | {"model": self.case.workload["model"] | {"path": str(folder)}}
        return Job(case=self.case.model_copy(update={"workload": workload}), trial=self.trial)


@dataclass(frozen=True)
class Plan:
    """A case with its trials.

    Attributes:
        chosen: The trials that are timed. Exactly one is "ours".
        others: The remaining trials of the tuning.
        tuned: Whether `chosen` was selected by comparing all trials.
    """

    case: Case
    chosen: Sequence[Trial]
    others: Sequence[Trial] = ()
    tuned: bool = True

    @property
    def ours(self) -> Job:
        """The timed run of `trainingkit train`."""
        return next(Job(case=self.case, trial=trial) for trial in self.chosen if trial.method == "ours")

    @property
    def auto(self) -> Job:
        """The same run with `sync.codec = "auto"`."""
        return Job(case=self.case, trial=self.ours.trial.with_settings(codec="auto"))

    @property
    def rivals(self) -> list[Job]:
        """The chosen trials that run in a plain PyTorch loop."""
        return [Job(case=self.case, trial=trial) for trial in self.chosen if trial.method != "ours"]

    @property
    def jobs(self) -> list[Job]:
        """All trials."""
        return [Job(case=self.case, trial=trial) for trial in (*self.chosen, *self.others)]
