"""Local steps keep ranks aligned in scripts that skip steps, load weights or run unequal loops."""

from __future__ import annotations

import copy
import io
from typing import Any

import pytest
import torch
from log_lines import log_lines
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from ranks import Context, Pool
from support.compressed_models import INT4, batch, digest, loss_of
from support.local_step_runs import new_model, sgd

H = 3


def toggle_grad_sync(context: Context, options: dict[str, Any], leave: bool) -> dict[str, Any]:
    """Accumulate with `require_backward_grad_sync`, as nanoGPT does, and count the buckets that DDP reduces."""
    model = new_model()
    ddp = DistributedDataParallel(model, **options)
    seen = []

    def counting_allreduce_hook(group, bucket):
        seen.append(bucket.index())
        return allreduce_hook(group, bucket)

    ddp.register_comm_hook(None, counting_allreduce_hook)
    optimizer = sgd(model)
    sync: Any = tk.compress(ddp, f"every({H})|{INT4}", optimizer=optimizer)
    same = []
    for step in range(3 * H):
        if leave and step == 2 * H:
            sync.detach()
            assert not seen
        for part in range(2):
            ddp.require_backward_grad_sync = part == 1
            loss_of(ddp, batch(10 * step + part, context.rank)).backward()
        optimizer.step()
        optimizer.zero_grad()
        same.append(digest(list(model.parameters())))
    sync.close()
    return {"bits": same, "exchanged": len(seen)}


UNUSED = {"find_unused_parameters": True}


@pytest.mark.parametrize(
    ("options", "leave"), [({}, False), ({"static_graph": True}, False), ({}, True), (UNUSED, True)]
)
def test_gradients_stay_local_regardless_of_the_ddp_sync_flag(pool: Pool, options: dict[str, Any], leave: bool) -> None:
    ended = pool.run(toggle_grad_sync, 2, options, leave)
    same = [a == b for a, b in zip(*(one["bits"] for one in ended), strict=True)]
    assert same == [False, False, True] * 2 + [leave, leave, True]
    assert (ended[0]["exchanged"] > 0) == leave


def run_unequal_loops(context: Context, case: str, text: str) -> dict[str, Any]:
    """Take thirty steps, in which rank 1 skips a step or has fewer batches, depending on the case."""
    model = new_model(seed=1 + context.rank)
    optimizer = sgd(model)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**14, enabled=case.startswith("scaler"))
    sync: Any = tk.compress(model, text, optimizer=optimizer)
    odd = context.rank == 1
    for step in range(8 if odd and case == "fewer" else 10 * H):
        left_out = odd and step == {"scaler at the end": 10 * H - 1, "scaler at first": 0}.get(case, 4)
        if left_out and case == "batch":
            continue
        loss = loss_of(model, batch(step, context.rank))
        if left_out and case == "loss":
            continue
        if left_out and case.startswith("scaler"):
            loss = loss * 1e38
        optimizer.zero_grad(set_to_none=case != "zeros")
        scaler.scale(loss).backward()
        if left_out and case in ("gradients", "zeros"):
            continue
        scaler.step(optimizer)
        scaler.update()
    stats = dict(sync.stats())
    if case in ("fewer", "batch"):
        sync.settle()
        assert not sync.settle()
    with sync.global_weights():
        bits = digest(list(model.parameters()))
    sync.close()
    return {"steps": stats["steps"], "bits": bits, "finite": all(bool(p.isfinite().all()) for p in model.parameters())}


CASES = ["scaler", "scaler at first", "scaler at the end", "gradients", "zeros", "loss", "batch", "fewer"]


@pytest.mark.parametrize("case", CASES)
@pytest.mark.long_variants
def test_ranks_stay_aligned_when_one_skips_steps(pool: Pool, case: str) -> None:
    """Skipped steps are detected automatically, and a rank with fewer batches waits in `settle`."""
    one, other = pool.run(run_unequal_loops, 2, case, f"every({H})|{INT4}")
    assert one["bits"] == other["bits"] and one["finite"]
    assert other["steps"] == {"batch": 10 * H - 1, "fewer": 8}.get(case, 10 * H)


@pytest.mark.parametrize(
    "text",
    [f"every({H}, tau=2)|none", f"every({H}, fragments=3)|none", f"every({H}, delay=1)|none", f"stream({H})|none"],
)
def test_settle_synchronizes_ranks_with_unequal_step_counts_and_pending_rounds(pool: Pool, text: str) -> None:
    one, other = pool.run(run_unequal_loops, 2, "fewer", text)
    assert one["bits"] == other["bits"] and one["finite"]


def load_checkpoint(context: Context, case: str, text: str) -> dict[str, Any]:
    """Load weights before or during training, on rank 0 or on all ranks, depending on the case."""
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
    sync: Any = tk.compress(model, text, optimizer=optimizer)
    at = 0 if case == "at first" else H + 1
    wanted: dict[str, torch.Tensor] = {}
    for step in range(3 * H + 1):
        if step == at:
            other = new_model(seed=7 + (case == "other heads") * context.rank)
            wanted = {name: value.clone() for name, value in other.state_dict().items()}
            if case == "averages":
                for parameter, value in zip(model.parameters(), wanted.values(), strict=True):
                    parameter.data.copy_(value)
            elif case != "on one rank" or context.rank == 0:
                model.load_state_dict(wanted)
                assert digest(model.state_dict()) == digest(wanted)
        optimizer.zero_grad()
        loss_of(model, batch(step, context.rank)).backward()
        optimizer.step()
    sync.settle()
    far = max(float((value - wanted[name]).abs().max()) for name, value in model.state_dict().items())
    sync.close()
    return {"bits": digest(model.state_dict()), "far": far}


LOADS = ["at first", "later", "averages", "on one rank", "other heads"]
TOPK = "topk(density=0.05, chunk=4096)|int4"


@pytest.mark.parametrize(
    ("case", "text"),
    [
        *((case, f"every({H})|{TOPK}") for case in LOADS),
        ("later", f"every({H}, delay=1, outer_momentum=0.9)|{TOPK}"),
        ("later", f"stream({H})"),
    ],
)
def test_loaded_weights_take_effect_on_all_ranks(pool: Pool, case: str, text: str) -> None:
    """If ranks load different weights, those of the lowest rank win."""
    one, other = pool.run(load_checkpoint, 2, case, text)
    assert one["bits"] == other["bits"]
    assert one["far"] < 1e-3


class OptimizerWrapper(torch.optim.Optimizer):
    """Wraps an optimizer without calling `Optimizer.__init__`, as Accelerate's wrapper does."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer


def save_mid_round(context: Context) -> dict[str, Any]:
    """Save and reload a model between two rounds, with a doubly wrapped optimizer. Return digests and warnings."""
    model = torch.nn.Sequential(new_model(), torch.nn.Linear(5, 5), torch.nn.Linear(5, 5))
    model[2].weight = model[1].weight
    ddp = DistributedDataParallel(model)
    optimizer = sgd(model)
    with log_lines() as heard:
        sync: Any = tk.compress(ddp, f"every({H})|{INT4}", optimizer=OptimizerWrapper(OptimizerWrapper(optimizer)))
        for step in range(H + 1):
            optimizer.zero_grad()
            loss_of(ddp, batch(step, context.rank)).backward()
            optimizer.step()
    with sync.global_weights():
        wanted = digest([p.clone() for p in model.parameters()])
    saved = ddp.state_dict()
    assert saved["module.1.weight"] is saved["module.2.weight"], "tied parameters stay one tensor"
    twin = copy.deepcopy(model)
    file = io.BytesIO()
    torch.save(model, file)
    own = digest(list(model.parameters()))
    assert digest(twin.state_dict()) == digest(dict(model.named_parameters(remove_duplicate=False)))
    model.load_state_dict({name.removeprefix("module."): value for name, value in saved.items()})
    given = digest(list(model.parameters()))
    sync.settle()
    settled = digest(list(model.parameters()))
    sync.close()
    return {"wanted": wanted, "given": given, "own": own, "settled": settled, "heard": heard}


def test_state_dicts_hold_the_global_model(pool: Pool) -> None:
    one, other = pool.run(save_mid_round, 2)
    assert one["own"] != other["own"]
    assert one["given"] == other["given"] == one["wanted"] == other["wanted"]
    assert one["settled"] == other["settled"]
    assert sum("take local steps" in line for line in one["heard"]) == 1
    assert not any("take local steps" in line for line in other["heard"])
