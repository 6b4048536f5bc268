"""Local steps conserve updates: the shared ones change plus the residuals equals the workers' changes."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.compressed_models import INT4, TOPK, Linears, digest
from support.local_step_runs import agreed, local_steps, sgd
from trainingkit.sync.local_steps.state import apply_pending_rounds, final_model, outstanding_updates, redistribute

STEPS = 13


def make_updates(model: torch.nn.Module, step: int, rank: int) -> list[torch.Tensor]:
    """Return one step's parameter updates, as multiples of 1/8 whose sums are exact in fp32."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    return [torch.randint(-9, 10, p.shape, generator=generator) / 8.0 for p in model.parameters()]


def apply_updates(context: Context, text: str, weights: list[float], steps: int) -> dict[str, Any]:
    """Apply known updates as local steps. Return the initial weights, the summed updates and the final state."""
    model = nn.Sequential(Linears(), Linears(), Linears())
    for p in model.parameters():
        nn.init.zeros_(p)
    start = {name: p.detach().flatten().double() for name, p in model.named_parameters()}
    gone = {name: torch.zeros_like(flat) for name, flat in start.items()}
    optimizer = sgd(model)
    bits = []
    with local_steps(context, model, optimizer, text) as sync:
        sync.weight = weights[context.rank]
        for step in range(steps):
            for (name, p), move in zip(model.named_parameters(), make_updates(model, step, context.rank), strict=True):
                with torch.no_grad():
                    p.sub_(move)
                gone[name] += move.flatten().double()
            sync.commit()
            bits.append(digest(agreed(sync)) if step % 5 == 0 else "")
        state = sync.state_dict()
        stats = sync.stats()
    return {"start": start, "gone": gone, "state": state, "bits": bits, "stats": stats}


def lost_updates(ended: list[dict[str, Any]], shares: list[float]) -> dict[str, torch.Tensor]:
    """Return the workers' updates minus the shared ones update and the residuals."""
    missing = outstanding_updates([one["state"] for one in ended])
    now = ended[0]["state"]["agreed"]["parameters"]
    found = {}
    for name, start in ended[0]["start"].items():
        went = sum(share * one["gone"][name] for share, one in zip(shares, ended, strict=True))
        found[name] = went - (start - now[name].double()) - missing[name]
    return found


TEXTS = [
    f"every(3)|{INT4}",
    f"every(1)|{TOPK}",
    f"every(4, delay=1)|{INT4}",
    f"every(5, tau=2)|{TOPK}",
    f"every(4, fragments=3)|{INT4}",
    f"every(4, fragments=2, delay=1)|{TOPK}",
    "every(3)|none",
    "stream(4)",
    "stream(4, tau=3, keep=0.5)",
]


@pytest.mark.parametrize(("ranks", "text"), [*((2, text) for text in TEXTS), *((4, text) for text in TEXTS[2:4])])
@pytest.mark.long_variants
def test_local_updates_equal_global_update_plus_residuals(pool: Pool, ranks: int, text: str) -> None:
    """N is a power of two and the scales are bf16, so only the differences from the shared weights are rounded."""
    ended = pool.run(apply_updates, ranks, text, [1.0] * ranks, STEPS)
    assert all(one["bits"] == ended[0]["bits"] for one in ended), "the shared weights are the same bits on all ranks"
    for name, values in lost_updates(ended, [1 / ranks] * ranks).items():
        assert not values.any(), name
    owes = any(values.any() for values in ended[0]["state"]["update"]["own"].values())
    assert owes == ("none" not in text), "something is owed, or the test says nothing"


@pytest.mark.parametrize("weights", [[1.0, 3.0], [5.0, 0.0, 11.0]])
def test_global_update_is_the_weighted_mean(pool: Pool, weights: list[float]) -> None:
    """The codec is lossless, so there are no residuals."""
    ended = pool.run(apply_updates, len(weights), "every(4)|none", weights, 8)
    shares = [weight / sum(weights) for weight in weights]
    for name, values in lost_updates(ended, shares).items():
        assert values.abs().max() < 1e-5, name
        assert (lost_updates(ended, [1 / len(weights)] * len(weights))[name]).abs().max() > 0.1 or "head" in name


def test_residual_decay_is_measured(pool: Pool) -> None:
    """Each round discards a tenth of the residuals, and the statistics report the total magnitude."""
    text = f"every(2, decay=0.9)|{TOPK}"
    first = pool.run(apply_updates, 2, text, [1.0, 1.0], 2)
    for one in first:
        left = sum(float(values.double().abs().sum()) for values in one["state"]["update"]["own"].values())
        assert one["stats"]["decayed"] == pytest.approx(left / 0.9 * 0.1, rel=1e-4)
    assert any(values.any() for values in lost_updates(first, [0.5, 0.5]).values())
    for before, after in zip(first, pool.run(apply_updates, 2, text, [1.0, 1.0], 4), strict=True):
        assert after["stats"]["decayed"] > before["stats"]["decayed"]


@pytest.mark.parametrize(
    ("before", "after", "text"),
    [
        (2, 4, f"every(4, delay=1)|{TOPK}"),
        (3, 2, "stream(4)"),
        (4, 1, f"every(4, delay=1)|{TOPK}"),
        (4, 2, f"every(5, outer_lr=0.5)|{INT4}"),
    ],
)
def test_world_size_change_preserves_pending_updates(pool: Pool, text: str, before: int, after: int) -> None:
    """The change comes in mid-round, with residuals, unsynchronized steps and rounds in flight."""
    ended = pool.run(apply_updates, before, text, [float(rank + 1) for rank in range(before)], 7)
    states = [one["state"] for one in ended]
    new = redistribute(states, alone=after == 1)
    missing, now = (
        outstanding_updates([apply_pending_rounds(state) for state in states]),
        outstanding_updates([new] * after),
    )
    for name, values in missing.items():
        assert (now[name] - values).abs().max() < 1e-5, name
        assert not new["agreed"]["mean"] and not new["launched"]
        assert after == 1 or torch.equal(new["local"][name], new["agreed"]["parameters"][name])
    final = final_model(states)
    rate = 0.5 if "0.5" in text else 1.0
    for name, agreed_ in apply_pending_rounds(states[0])["agreed"]["parameters"].items():
        assert (final[name].double() - (agreed_.double() - rate * missing[name])).abs().max() < 1e-5
