"""The workloads (`Case`) of the headline benchmark, the ways to train each (`Trial`), and the resulting recipes.

To add a case, write a function that returns its `Plan`, and list it in `PLANS`. The present cases train on the source
of Python's standard library. One trial of each method is timed, and `--part tune` trains the loss curves of all.

The optimizer is chosen on one host, between AdamW and Muon. The timed trials of all distributed methods but plain DDP
then share it and their batch size, so that they differ only in how they communicate and in their length. DDP uses the
curve of one host with the same global batch, and a larger batch stands for gradient accumulation.

The fastest rival of each case, and the fastest distributed one, have at least as many trials as TrainingKit.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from pydantic import Field

from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.core import toml
from trainingkit.core.section import Section, check

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe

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
SLOW, FAST, FREE = "10mbit", "100mbit", "unshaped"
LINKS = (SLOW, FAST)
DELAY_S = 0.02
"""The one-way delay of the shaped links."""
DATA = {"kind": "stdlib", "seq_len": 64}
DECAY_TO_ZERO = {"kind": "wsd", "warmup_share": 0.05, "decay_share": 0.8, "decay": "linear", "final": 0.0}


class Case(Section):
    """A benchmark workload: the model, the data, the number of hosts and the target loss."""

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
        from trainingkit.codec.spec import split_flags
        from trainingkit_lab.bench.contenders import sync_period

        return max(self.every, sync_period(split_flags(self.codec)[0]))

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
    """One training method and its hyperparameters (`Trial`), applied to one workload (`Case`)."""

    case: Case
    trial: Trial

    @property
    def eval_every(self) -> int:
        """The steps between evaluations. It is a multiple of the sync period, since replicas differ between syncs."""
        period = self.trial.period
        return period * max(1, round(self.trial.steps / self.case.evaluations / period))

    def with_settings(self, **changes: Any) -> Job:
        """Return a job of the same case with other settings."""
        return Job(case=self.case, trial=self.trial.with_settings(**changes))

    def for_curve(self) -> Job:
        """Return an equivalent job that has the same loss curve, so that the curve is trained only once.

        DDP is equivalent to one host with the global batch, and `compress` is equivalent to `trainingkit train`.
        """
        if self.trial.method == "compressed":
            return self.with_settings(method="ours")
        if self.trial.method not in ("plain", "ddp"):
            return self
        return self.with_settings(method="one-host", batch=self.trial.batch * self.case.hosts)

    def overrides(self) -> list[str]:
        """Return all settings as `section.key=value`. No contender saves snapshots or compiles its model."""
        from trainingkit.config.local_settings import as_overrides, flatten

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
        """Return the settings as a standalone recipe, without `extends`."""
        from trainingkit.config.recipe import Recipe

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
    """A benchmark workload, with the training methods and hyperparameters that are tried on it.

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
        """The timed run of `trainingkit train`, but with `sync.codec = "auto"`."""
        return self.ours.with_settings(codec="auto")

    @property
    def rivals(self) -> list[Job]:
        """The jobs of the selected baselines, which run in a plain PyTorch loop."""
        return [Job(case=self.case, trial=trial) for trial in self.chosen if trial.method != "ours"]

    @property
    def jobs(self) -> list[Job]:
        """One job for each training method and set of hyperparameters, whether selected or not."""
        return [Job(case=self.case, trial=trial) for trial in (*self.chosen, *self.others)]


def _adamw(lr: float) -> dict[str, Any]:
    return {"kind": "adamw", "lr": lr, "weight_decay": 0.0}


def _muon(muon_lr: float, lr: float, **more: float) -> dict[str, Any]:
    return {"kind": "muon", "muon_lr": muon_lr, "lr": lr, "momentum": 0.85, **more}


def _trial(method: Method, steps: int, batch: int, optimizer: dict[str, Any], **more: Any) -> Trial:
    return Trial(method=method, steps=steps, batch=batch, optimizer=optimizer, **more)


def _distilgpt2_case(name: str, title: str, lora_rank: int) -> Case:
    """Return a DistilGPT2 workload. Its target is 95% of one host's best loss drop (3.00 to 2.32 in 12,288 tokens)."""
    workload = {"model": {"kind": "hf", "path": "distilbert/distilgpt2"}, "data": DATA, "lora": {"rank": lora_rank}}
    return Case(
        name=name,
        title=title,
        hosts=2,
        recipe="finetune",
        workload=workload,
        target=2.35,
        eval_samples=32,
        evaluations=4,
    )


def _scratch_plan() -> Plan:
    sizes = {"layers": 4, "hidden": 128, "feed_forward": 352, "heads": 4, "kv_heads": 4}
    case = Case(
        name="scratch",
        title="0.84M byte decoder from scratch, 4 hosts",
        hosts=4,
        recipe="default",
        workload={"model": {"kind": "llama", **sizes, "tie_embeddings": True}, "data": DATA},
        target=1.55,
        eval_samples=256,
        evaluations=8,
        ngram_samples=6144,
    )
    muon, small_batch, adamw = _muon(0.03, 0.006), _muon(0.02, 0.006), _adamw(0.004)
    in_blocks, outer = _muon(0.03, 0.006, ns_steps=4, block_rows=64), "outer_momentum=0.5, nesterov=true"
    chosen = [
        _trial("ours", 168, 16, muon, codec=f"every(8, {outer}, embeddings=true)|all|int4"),
        _trial("one-host", 256, 32, small_batch),
        _trial("local-sgd", 176, 16, muon, every=16, outer_momentum=0.5),
        _trial("powersgd", 192, 16, muon, rank=16),
        _trial("ddp", 160, 16, muon),
        _trial("compressed", 160, 16, muon, codec="all|int4+embeddings"),
        _trial("plain", 192, 16, adamw),
    ]
    others = [
        _trial("one-host", 160, 64, muon),
        _trial("one-host", 192, 64, adamw),
        _trial("ours", 288, 8, in_blocks, codec="every(8, embeddings=true)|all|int2"),
        _trial("ours", 224, 8, in_blocks, codec=f"every(8, {outer}, embeddings=true)|all|int2"),
        _trial("ours", 224, 8, in_blocks, codec="every(4, tau=2, outer_lr=1.5, embeddings=true)|all|int2"),
        _trial("ours", 208, 8, small_batch, codec="all|int2+normalise+embeddings"),
        _trial("ours", 208, 8, small_batch, codec="all|int4+embeddings"),
        _trial("ours", 128, 16, muon, codec="all|int4+embeddings"),
        _trial("local-sgd", 160, 16, muon, every=8, outer_momentum=0.5),
        _trial("local-sgd", 144, 16, muon, every=8, outer_momentum=0.5),
        _trial("local-sgd", 144, 16, muon, every=8, outer_momentum=0.7),
        _trial("local-sgd", 160, 16, muon, every=8),
        _trial("local-sgd", 192, 16, muon, every=8, outer_momentum=0.5),
        _trial("local-sgd", 128, 16, muon, every=4, outer_momentum=0.5),
    ]
    return Plan(case, chosen, others)


def _full_finetune_plan() -> Plan:
    """Plan full fine-tuning. Local SGD is omitted: one 164 MB sync at 10 Mbit/s outlasts a whole single-host run."""
    adamw, low_rank = _adamw(3e-4), "lowrank(16)|int4+embeddings"
    chosen = [
        _trial("ours", 32, 4, adamw, codec="every(8, embeddings=true)|topk(0.05)|int4"),
        _trial("one-host", 48, 4, _adamw(2e-4)),
        _trial("powersgd", 32, 4, adamw, rank=4),
        _trial("ddp", 28, 4, adamw),
        _trial("compressed", 28, 4, adamw, codec=low_rank),
        _trial("plain", 28, 4, adamw),
    ]
    others = [
        _trial("one-host", 48, 4, _adamw(4e-4)),
        _trial("one-host", 24, 8, adamw),
        _trial("one-host", 24, 8, _muon(2e-3, 2e-4, weight_decay=0.0)),
        _trial("ours", 32, 4, adamw, codec="every(16, embeddings=true)|topk(0.05)|int4"),
        _trial("ours", 28, 4, adamw, codec=low_rank),
        _trial("ours", 28, 4, _adamw(2e-4), codec=low_rank),
        _trial("powersgd", 28, 4, adamw, rank=8),
        _trial("powersgd", 36, 4, adamw, rank=2),
        _trial("powersgd", 28, 4, _adamw(4e-4), rank=4),
    ]
    return Plan(_distilgpt2_case("full", "distilgpt2, all weights, 2 hosts", lora_rank=0), chosen, others)


def _lora_plan() -> Plan:
    adamw = _adamw(4e-3)
    chosen = [
        _trial("ours", 28, 4, adamw, codec="every(4)|all|int4"),
        _trial("one-host", 24, 8, adamw),
        _trial("local-sgd", 28, 4, adamw, every=4),
        _trial("powersgd", 32, 4, adamw, rank=1),
        _trial("ddp", 24, 4, adamw),
        _trial("compressed", 28, 4, adamw, codec="all|int4"),
        _trial("plain", 24, 4, adamw),
    ]
    others = [
        _trial("one-host", 48, 4, _adamw(2e-3)),
        _trial("one-host", 48, 4, _muon(0.005, 2e-3, weight_decay=0.0)),
        _trial("ours", 24, 4, adamw, codec="all|int4"),
        _trial("local-sgd", 24, 4, adamw, every=4),
        _trial("powersgd", 28, 4, adamw, rank=2),
    ]
    return Plan(_distilgpt2_case("lora", "distilgpt2 with LoRA, 2 hosts", lora_rank=8), chosen, others)


PLANS = {plan.case.name: plan for plan in (_scratch_plan(), _full_finetune_plan(), _lora_plan())}
