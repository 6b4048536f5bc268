"""The options of `bench streaming`, the names of its tasks and rivals, and the outcome of a run."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, NamedTuple, Self

from pydantic import Field, model_validator

from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit.sync.section import SyncSection
from trainingkit_lab.bench.benchmark import Settings, one_of

DDP = "ddp"
SHORT_DDP = "ddp-75%"
POWERSGD = "powersgd"
RIVALS = (DDP, SHORT_DDP, POWERSGD)
SHORT_SHARE = 0.75
CHAT = "chat"
FULL_CHAT = "chat-full"
TRAINER_TASKS = (CHAT, FULL_CHAT)
CHAT_BATCH = 8
SHUFFLED_TASKS = ("diffusion", "convnet", "contrastive", "wide", "lstm", "field", "towers", "lora", "gpt", "finetune")
PRETRAIN = "pretrain"
MUON = "muon"
FINETUNING_TASKS = ("lora", "finetune", *TRAINER_TASKS)
"""The tasks that start from pretrained weights."""
SPLIT_TASKS = ("classes", "languages")
"""Each rank of these tasks has another kind of data, so streaming should end."""
LAUNCHED_TASKS = (*SHUFFLED_TASKS, PRETRAIN, MUON, *SPLIT_TASKS)


class Outcome(NamedTuple):
    """The metric of a run's saved weights, and the step at which streaming ended, if it ended early."""

    metric: float
    ended_at: int | None = None


class StreamingSettings(Settings):
    """The options of `bench streaming`."""

    tasks: tuple[Annotated[str, one_of((*LAUNCHED_TASKS, *TRAINER_TASKS))], ...] = SHUFFLED_TASKS
    """The tasks. The chat tasks use a Trainer script, and need --data: `chat` trains LoRA, `chat-full` all weights.
    `pretrain` is `gpt` with 2,000 steps, and `muon` is the same with Muon."""
    method: list[str] | None = None
    """A codec to compare with DDP, or `powersgd` for PyTorch's hook with rank 8. May be repeated. Default: the level
    of "auto" for 0.25 bits per value and step, which more than two hosts spend on their replies."""
    hosts: int = Field(default=2, ge=2, le=64)
    """Number of simulated hosts, which are CPU ranks on this machine. One --json file can hold several numbers."""
    seeds: int = Field(default=3, ge=1)
    """Number of seeds, starting at seed 0."""
    lr_scale: float = Field(default=1.0, gt=0)
    """Multiplies the learning rates."""
    model: str = "EleutherAI/pythia-14m"
    """For the chat tasks: a causal language model on the Hub or in a folder."""
    data: Path | None = None
    """For the chat tasks: a JSON Lines file with at least 200 chats under the key `messages`."""

    @model_validator(mode="after")
    def _check_combination(self) -> Self:
        for codec in set(self.method or ()) - set(RIVALS):
            check(SyncSection, {"codec": codec})
        if self.hosts > 2 and not set(self.tasks).isdisjoint(SPLIT_TASKS):
            problem = "The tasks `classes` and `languages` have data for only two hosts."
            raise ConfigError(problem, field="--hosts", found=self.hosts, next_step="Remove --hosts, or these tasks.")
        if set(self.tasks).isdisjoint(TRAINER_TASKS):
            self.refuse_unused(dict.fromkeys(("model", "data"), "needs --tasks chat"))
        elif self.data is None:
            raise ConfigError("A chat task needs a file of chats.", field="--data", next_step="Name that file.")
        elif POWERSGD in (self.method or ()):
            raise ConfigError("A chat task cannot use PowerSGD.", field="--method", next_step="Remove one of them.")
        return self
