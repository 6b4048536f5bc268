"""The final sync round and `detach` never lose steps silently."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from log_lines import log_lines
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from ranks import Context, Pool
from support.compressed_models import INT4, batch, digest, loss_of
from support.local_step_runs import adamw, agreed, local_step, local_steps, new_model, run_steps, sgd

H = 3
GIVEN_UP = "A sync round was dropped on all ranks: a sum was not finite. It is repeated."


def corrupt_final_round(context: Context, text: str, steps: int) -> dict[str, Any]:
    """Corrupt a residual on rank 1 before the loop's last round."""
    model = new_model()
    optimizer = sgd(model)
    with local_steps(context, model, optimizer, text) as sync, log_lines() as heard:
        residuals = sync.local.fragments[0].buckets[0].parts[0].residuals
        begun = torch.cat([p.detach().flatten().clone() for p in model.parameters()])
        run_steps(sync, optimizer, context, range(H - 1))
        if context.rank == 1:
            residuals.own.fill_(math.inf)
        run_steps(sync, optimizer, context, range(H - 1, steps))
        own = torch.cat([p.detach().flatten().clone() for p in model.parameters()])
        moved = [sync.settle(), sync.settle()]
        end = torch.cat([p.detach().flatten() for p in model.parameters()])
        owed = sum(float(values.abs().sum()) for values in sync.state_dict()["update"]["own"].values())
        return {"moved": moved, "begun": begun, "own": own, "end": end, "heard": heard, "owed": owed}


@pytest.mark.parametrize(
    ("text", "steps"),
    [
        (f"every({H})|{INT4}", H),
        (f"every({H}, tau=1)|{INT4}", H),
        (f"every({H}, tau=1)|{INT4}", H + 1),
        (f"every({H}, delay=1)|{INT4}", H),
        (f"every({H}, delay=1)|{INT4}", H + 2),
        (f"every({H}, fragments=2)|{INT4}", H),
    ],
)
def test_dropped_final_round_is_retried(pool: Pool, text: str, steps: int) -> None:
    """The round is either in flight or just completed. The final model includes every rank's steps."""
    one, other = pool.run(corrupt_final_round, 2, text, steps)
    assert torch.equal(one["end"], other["end"])
    assert one["moved"] == [True, False]
    assert GIVEN_UP in one["heard"] and not any("not in the model" in line for line in one["heard"])
    assert not any("were dropped" in line for line in one["heard"])
    assert any(line.endswith("residuals were not finite and were dropped") for line in other["heard"])
    assert math.isfinite(other["owed"])
    went = (one["own"] + other["own"]) / 2.0 - one["begun"]
    assert (one["end"] - one["begun"] - went).norm() <= 0.2 * went.norm()


def overflow_every_retry(context: Context) -> dict[str, Any]:
    """Make the updates so large that their sum overflows in every retry."""
    model = new_model()
    optimizer = sgd(model)
    with local_steps(context, model, optimizer, "every(2)|none") as sync, log_lines() as heard:
        before = digest(agreed(sync))
        for step in range(3):
            local_step(model, optimizer, step, context.rank)
            if step == 2:
                next(model.parameters()).data.fill_(-3e38)
            sync.commit()
            before = digest(agreed(sync)) if step == 1 else before
        sync.settle()
        own = {name: p.detach().flatten() for name, p in model.named_parameters()}
        return {"kept": digest(agreed(sync)) == before == digest(own), "heard": heard}


def test_repeatedly_dropped_final_round_warns_about_lost_steps(pool: Pool) -> None:
    for one in pool.run(overflow_every_retry, 2):
        assert one["kept"]
        assert one["heard"][:2] == [GIVEN_UP] * 2
        assert one["heard"][2].startswith(
            "The last sync round was dropped 2 times, so the last 1 steps of all ranks are "
        )
        assert len(one["heard"]) == 3


def resume_after_dropped_round(context: Context) -> bool:
    """Resume from a state that was saved after a dropped round."""
    ends = []
    for cut in (False, True):
        model = new_model()
        optimizer = sgd(model)
        with local_steps(context, model, optimizer, f"every({H})|{INT4}") as sync:
            residuals = sync.local.fragments[0].buckets[0].parts[0].residuals
            if context.rank == 1:
                residuals.own.fill_(math.inf)
            run_steps(sync, optimizer, context, range(H))
            if cut:
                sync.load_state_dict(sync.state_dict())
            assert sync.settle()
        ends.append(digest(list(model.parameters())))
    return ends[0] == ends[1] != digest(list(new_model().parameters()))


def test_dropped_round_is_remembered_across_resume(pool: Pool) -> None:
    assert pool.run(resume_after_dropped_round, 2) == [True, True]


def train_and_detach(context: Context, resumes: bool) -> dict[str, Any]:
    """Detach after four steps. Report whether settling, evaluating and saving keep the newer DDP weights."""
    model = new_model()
    module = DistributedDataParallel(model)
    optimizer = adamw(model)
    sync: Any = tk.compress(module, f"every({H})|{INT4}", optimizer=optimizer)
    same = []
    for step in range(9):
        if step == 4:
            assert sync.local_steps
            sync.detach()
        if step == 6 and resumes:
            state = sync.state_dict()
            sync.close()
            sync = tk.compress(module, f"every({H})|{INT4}", optimizer=optimizer)
            sync.load_state_dict(state)
        local_step(module, optimizer, step, context.rank)
        sync.commit()
        same.append(digest(list(model.parameters())))
    now = digest(list(model.parameters()))
    with sync.global_weights():
        evaluated = digest(list(model.parameters()))
    saved = digest([sync.state_dict()["agreed"]["parameters"][name] for name, _ in model.named_parameters()])
    flat = digest([p.detach().flatten() for p in model.parameters()])
    settled = sync.settle()
    kept = [evaluated == now, saved == flat, not settled, digest(list(model.parameters())) == now]
    return {"same": same, "kept": kept, "apart": sync.local_steps, "sent": sync.stats()["steps"]}


@pytest.mark.parametrize("resumes", [False, True])
def test_detach_returns_synchronization_to_ddp(pool: Pool, resumes: bool) -> None:
    one, other = pool.run(train_and_detach, 2, resumes)
    assert [a == b for a, b in zip(one["same"], other["same"], strict=True)][4:] == [True] * 5
    for each in (one, other):
        assert each["kept"] == [True] * 4 and not each["apart"] and each["sent"] == 4


class Branched(nn.Module):
    """Has a layer that only some ranks' batches use."""

    def __init__(self) -> None:
        super().__init__()
        self.main = new_model()
        self.side = nn.Linear(48, 5)

    def forward(self, x: torch.Tensor, *, aside: bool) -> torch.Tensor:
        found = self.main(x)
        return found + self.side(x) if aside else found


def detach_with_unused_layer(context: Context) -> list[str]:
    torch.manual_seed(2)
    model = Branched()
    module = DistributedDataParallel(model, find_unused_parameters=True)
    optimizer = sgd(model)
    sync: Any = tk.compress(module, f"every({H})|{INT4}", optimizer=optimizer)
    seen = []
    for step in range(6):
        if step == 3:
            sync.detach()
        optimizer.zero_grad()
        x = batch(step, context.rank)
        loss_of(lambda y, aside=step < 3: module(y, aside=aside), x).backward()  # pyright: ignore[reportArgumentType]
        optimizer.step()
        seen.append(digest(list(model.parameters())))
    sync.close()
    return seen


def test_ddp_handles_layers_that_become_unused_after_detach(pool: Pool) -> None:
    one, other = pool.run(detach_with_unused_layer, 2)
    assert one[2:] == other[2:]
