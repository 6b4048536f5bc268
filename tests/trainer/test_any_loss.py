"""For any way of computing the loss, distributed training matches a handwritten single-process loop."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from ranks import Context, Pool
from support.small_runs import config, open_rank
from trainingkit.core.errors import StepError
from trainingkit.trainer.kit import Kit

WIDTH, STEPS, RATE = 64, 4, 0.2
CODECS = ("none", "all|fp32")
Loss = Callable[[nn.Module, nn.Module, torch.Tensor, int, int], torch.Tensor]


class Blocks(nn.Module):
    """Has three layers and two heads. The last two layers are checkpointed, and are one module if `shared`."""

    def __init__(self, *, shared: bool = False) -> None:
        super().__init__()
        torch.manual_seed(7)
        layers = [nn.Linear(WIDTH, WIDTH) for _ in range(3)]
        self.layers = nn.ModuleList([*layers[:2], layers[1]] if shared else layers)
        self.heads = nn.ModuleList(nn.Linear(WIDTH, 4) for _ in range(2))

    def forward(self, x: torch.Tensor, head: int = 0) -> torch.Tensor:
        x = self.layers[0](x).tanh()
        for layer in self.layers[1:]:
            x = (checkpoint(layer, x, use_reentrant=True) if x.requires_grad else layer(x)).tanh()
        return self.heads[head](x)


def plain(wrapped: nn.Module, bare: nn.Module, x: torch.Tensor, rank: int, step: int) -> torch.Tensor:
    """Compute a squared error with one forward pass of the wrapped model."""
    return (wrapped(x) - 1).square().mean()


def by_the_bare_model(wrapped: nn.Module, bare: nn.Module, x: torch.Tensor, rank: int, step: int) -> torch.Tensor:
    """Compute the loss with the unwrapped model, bypassing DDP's forward."""
    return (bare(x) - 1).square().mean()


def two_forwards(wrapped: nn.Module, bare: nn.Module, x: torch.Tensor, rank: int, step: int) -> torch.Tensor:
    """Compute a loss from two forward passes, one through each head."""
    return (wrapped(x) - wrapped(x.flip(0), 1)).square().mean()


def heads_that_take_turns(wrapped: nn.Module, bare: nn.Module, x: torch.Tensor, rank: int, step: int) -> torch.Tensor:
    """Compute the loss with a head that alternates by rank and step, leaving the other unused."""
    return (wrapped(x, (rank + step) % 2 if step else 0) - 1).square().mean()


def no_objects_on_one(wrapped: nn.Module, bare: nn.Module, x: torch.Tensor, rank: int, step: int) -> torch.Tensor:
    """Compute the loss, but return a constant zero on one rank in steps 0 and 2, as for a batch without targets."""
    if (rank, step) in {(1, 0), (0, 2)}:
        return torch.zeros((), requires_grad=step == 0)
    return plain(wrapped, bare, x, rank, step)


def thawing(wrapped: nn.Module, bare: nn.Module, x: torch.Tensor, rank: int, step: int) -> torch.Tensor:
    """Compute the plain loss for the case in which `freeze` changes the trainable layers between steps."""
    return plain(wrapped, bare, x, rank, step)


LOSSES: dict[str, Loss] = {
    loss.__name__: loss
    for loss in (plain, by_the_bare_model, two_forwards, heads_that_take_turns, no_objects_on_one, thawing)
}


def freeze(model: Any, name: str, step: int) -> None:
    """Freeze layer 0 before step 2 and layer 1 during step 1, in the "thawing" case only."""
    if name == "thawing":
        model.layers[0].requires_grad_(step >= 2)
        model.layers[1].requires_grad_(step != 1)


def batch(rank: int, step: int) -> torch.Tensor:
    return torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(10 * step + rank))


def train_rank(context: Context, folder: str, name: str, codec: str, shared: bool) -> dict[str, torch.Tensor]:
    model = Blocks(shared=shared)
    freeze(model, name, 0)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    settings = config(sync={"codec": codec, "timeout_s": 20.0})
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit:
        for step in range(STEPS):
            freeze(model, name, step)
            kit.step(
                lambda module, x, s=step: LOSSES[name](module, model, x, context.rank, s), batch(context.rank, step)
            )
    return {key: value.clone() for key, value in model.state_dict().items()}


def train_reference(name: str, shared: bool, ranks: int) -> dict[str, torch.Tensor]:
    """Train on the mean of all ranks' losses in one process, and return the weights."""
    model = Blocks(shared=shared)
    freeze(model, name, 0)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
    for step in range(STEPS):
        freeze(model, name, step)
        optimizer.zero_grad()
        for rank in range(ranks):
            loss = LOSSES[name](model, model, batch(rank, step), rank, step)
            if loss.requires_grad:
                (loss / ranks).backward()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.long_variants
def test_any_loss_function_matches_single_process_training(pool: Pool, tmp_path: Path, name: str, codec: str) -> None:
    for shared in (False, True) if name == "plain" else (False,):
        found = pool.run(train_rank, 2, str(tmp_path / str(shared)), name, codec, shared)
        for key, right in train_reference(name, shared, 2).items():
            assert torch.equal(found[0][key], found[1][key]), f"{key} differs between ranks"
            off = float((found[0][key] - right).abs().max())
            assert off < (1e-5 if codec == "none" else 1e-2), f"{key} is off by {off:.1e}"  # biases travel in bf16


def catch_detached_loss_error(context: Context, folder: str, codec: str) -> str:
    model = nn.Linear(4, 1)
    settings = config(run={"steps": 2}, sync={"codec": codec})
    session = open_rank(context, Path(folder))
    with (
        pytest.raises(StepError) as caught,
        Kit(session, model, torch.optim.SGD(model.parameters(), lr=RATE), settings) as kit,
    ):
        kit.step(lambda module, x: module(x).detach().mean(), torch.ones(2, 4))
    return str(caught.value)


@pytest.mark.parametrize(("ranks", "codec"), [(1, "none"), (2, "none"), (2, "all|fp32")])
def test_a_loss_without_a_gradient_on_every_rank_is_an_error(
    pool: Pool, tmp_path: Path, ranks: int, codec: str
) -> None:
    for text in pool.run(catch_detached_loss_error, ranks, str(tmp_path), codec):
        assert "The loss has no gradient" in text and "torch.no_grad()" in text
