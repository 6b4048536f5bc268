"""Train a tiny model from a recipe and compare it with one process of plain PyTorch."""

from __future__ import annotations

import functools
import json
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from parallel import tiny_models
from parallel.mesh_runs import model_of
from ranks.cli import Finished, run_cli

LR = 0.1
LENGTHS = (1, 3, 4, 6, 8, 12, 20, 24)
"""The first row has no label left after the causal shift."""


def seeded(build: Callable[[], nn.Module]) -> Callable[[], nn.Module]:
    """Wrap a model factory so that every call returns the same initial weights."""

    def model() -> nn.Module:
        torch.manual_seed(1)
        return build()

    return model


def _mixtral(**more: Any) -> nn.Module:
    from transformers import MixtralConfig, MixtralForCausalLM

    sizes = {**tiny_models._decoder(), "num_key_value_heads": 2, "num_local_experts": 4, "initializer_range": 0.2}
    return MixtralForCausalLM(MixtralConfig(**sizes, **more))


def _build_with_lora(build: Callable[[], nn.Module], targets: list[str]) -> nn.Module:
    from peft import LoraConfig, inject_adapter_in_model

    return inject_adapter_in_model(LoraConfig(r=2, target_modules=targets, init_lora_weights=False), build())


class Drifting(nn.Module):
    """A block that replaces its buffer in every training pass, and reports an auxiliary loss."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(8, 8)
        self.register_buffer("shift", torch.zeros(8))
        self.penalty = torch.zeros(())

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        scores = self.linear(hidden) + self.shift
        self.penalty = scores.square().mean()
        if self.training:
            self.shift = self.shift + 0.3
        return scores.tanh()


class DriftingNet(nn.Module):
    """Predicts tokens with two `Drifting` blocks, and adds their auxiliary losses to its own."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(50, 8)
        self.blocks: Any = nn.Sequential(Drifting(), Drifting())
        self.head = nn.Linear(8, 50)

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        loss = nn.functional.cross_entropy(self.head(self.blocks(self.embed(input_ids))).mT, labels)
        return {"loss": loss + sum(block.penalty for block in self.blocks)}


llama = seeded(tiny_models.llama)
tied = seeded(tiny_models.tied)
mixtral = seeded(_mixtral)
balanced = seeded(functools.partial(_mixtral, output_router_logits=True, router_aux_loss_coef=0.5))
drifting = seeded(DriftingNet)
lora = seeded(functools.partial(_build_with_lora, tiny_models.tied, ["q_proj", "o_proj", "up_proj", "down_proj"]))


def watched() -> nn.Module:
    """Return a Llama that logs the dtype of one matmul per block and training pass to the working directory."""

    def log(layer: nn.Module, _args: Any, output: torch.Tensor) -> None:
        if layer.training:
            with Path("matmuls.txt").open("a") as file:
                file.write(f"{output.dtype}\n")

    model: Any = llama()
    for block in model.model.layers:
        block.mlp.up_proj.register_forward_hook(log)
    return model


def watched_tie() -> nn.Module:
    """Return a tied Llama that saves this rank's embedding to the working directory in every evaluation."""
    model: Any = seeded(functools.partial(tiny_models.llama, tie_word_embeddings=True, vocab_size=1001))()
    weight = model.lm_head.weight

    def save(module: nn.Module, _args: Any) -> None:
        if not module.training:
            torch.save(weight.detach().clone(), f"embedding-{torch.distributed.get_rank()}.pt")

    model.register_forward_pre_hook(save)
    return model


def matmuls(folder: Path) -> Counter[str]:
    """Count the matmuls that the `watched` model logged, by dtype."""
    return Counter((folder / "matmuls.txt").read_text().split())


def padded() -> tuple[list[Any], list[Any]]:
    """Return training and validation samples whose labels are masked beyond the lengths in `LENGTHS`."""
    tokens = torch.randint(3, 50, (len(LENGTHS), max(LENGTHS)), generator=torch.Generator().manual_seed(2))
    padding = torch.arange(max(LENGTHS)) >= torch.tensor(LENGTHS)[:, None]
    samples = [
        {"input_ids": row, "labels": row.masked_fill(mask, -100)} for row, mask in zip(tokens, padding, strict=True)
    ]
    return samples, samples[-1:]  # one sample, so that some ranks have nothing to evaluate


def identical() -> tuple[list[Any], list[Any]]:
    """Return equal rows, whose auxiliary loss is the same for a batch and for each micro-batch."""
    row = padded()[1]
    return row * len(LENGTHS), row


def recipe(folder: Path, model: str, data: str, settings: dict[str, Any], *, workers: int) -> dict[str, Any]:
    """Return the settings for two steps of SGD in `folder / "run"`, each on all samples."""
    per_sample = settings.get("parallel.tensor", 1) * settings.get("parallel.pipeline", 1)
    per_sample *= settings.get("parallel.context", 1)
    usual = {"model.kind": "python", "model.ref": f"{__file__}:{model}", "workers": workers, "balance": "off"}
    usual |= {"data.kind": "python", "data.ref": f"{__file__}:{data}", "schedule.kind": "constant"}
    usual |= {"optimizer.kind": "sgd", "optimizer.lr": LR, "optimizer.momentum": 0.5, "optimizer.weight_decay": 0.0}
    usual |= {"step.clip_norm": 0.0, "precision.compute": "fp32", "sync.codec": "none", "eval.every": 0}
    usual |= {"run.folder": str(folder / "run"), "run.steps": 2, "run.threads": 1, "run.tune": False}
    return usual | {"batch.size": len(LENGTHS) * per_sample // workers} | settings


def write_recipe(folder: Path, model: str, data: str, settings: dict[str, Any], *, workers: int) -> Path:
    """Write `recipe` into `folder`, and return the file."""
    table = recipe(folder, model, data, settings, workers=workers)
    (folder / "recipe.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items()))
    return folder / "recipe.toml"


def train(folder: Path, model: str, data: str, settings: dict[str, Any], *, workers: int = 2) -> Finished:
    """Run `recipe` from the command line."""
    return command(folder, "train", write_recipe(folder, model, data, settings, workers=workers).name)


def command(folder: Path, *words: str) -> Finished:
    """Run a CLI command in `folder`, and check that it succeeds."""
    done = run_cli(list(words), cwd=folder, deadline_s=110)
    assert done.code == 0, done.stderr + "".join(log.read_text()[-1200:] for log in folder.glob("run/logs/*"))
    return done


def plain(model: str, data: str, steps: int) -> nn.Module:
    """Return the model after training in plain PyTorch."""
    network, batch = globals()[model]().train(), torch.utils.data.default_collate(globals()[data]()[0])
    optimizer = torch.optim.SGD(network.parameters(), lr=LR, momentum=0.5)
    for _ in range(steps):
        optimizer.zero_grad()
        network(**batch)["loss"].backward()
        optimizer.step()
    return network


def validation_loss(model: nn.Module) -> float:
    return model.eval()(**torch.utils.data.default_collate(padded()[1]))["loss"].item()


def update_error(folder: Path, model: str, data: str, steps: int = 2) -> float:
    """Return the largest error of a trained matrix in the newest snapshot, relative to its update."""
    saved, start = model_of(folder / "run"), globals()[model]().state_dict()
    trained = {name: p.detach() for name, p in plain(model, data, steps).named_parameters() if p.requires_grad}
    return max(
        float((saved[f"model/{name}"] - value).norm() / (value - start[name]).norm())
        for name, value in trained.items()
        if value.dim() > 1
    )
