"""Local steps match handwritten reference loops."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.compressed_models import INT4, digest
from support.local_step_runs import adamw, agreed, local_step, local_steps, new_model, parameters, run_steps, sgd
from trainingkit.sync.gradients.plain import SingleProcess

STEPS = 6


def sync_every_step(context: Context) -> dict[str, Any]:
    """Train with `every(1)|none`, and with a reference loop that simulates all ranks."""
    model = new_model()
    optimizer = sgd(model)
    workers = [new_model() for _ in range(context.world_size)]
    optimizers = [sgd(worker) for worker in workers]
    center = parameters(workers[0])
    furthest = 0.0
    with local_steps(context, model, optimizer, "every(1)|none") as sync:
        for step in range(STEPS):
            local_step(model, optimizer, step, context.rank)
            sync.commit()
            for rank, (worker, own) in enumerate(zip(workers, optimizers, strict=True)):
                local_step(worker, own, step, rank)
            for at, *locals_ in zip(center, *(worker.parameters() for worker in workers), strict=True):
                furthest = max(furthest, outer_update(at, [each.detach() for each in locals_]))
                for each in locals_:
                    each.data.copy_(at)
    return {"model": digest(list(model.parameters())), "center": digest(center), "ulp": furthest}


def outer_update(agreed: torch.Tensor, workers: list[torch.Tensor]) -> float:
    """Subtract the mean of (agreed - worker) from `agreed` in fp32. Return the distance from averaging, in ULP.

    An ulp is of the largest number that takes part in an element.
    """
    largest = torch.stack([agreed, *workers]).abs().amax(0)
    total = agreed - workers[0]
    for worker in workers[1:]:
        total += agreed - worker
    agreed.sub_(total * (1.0 / len(workers)))
    average = torch.stack(workers).double().mean(0)
    ulp = torch.nextafter(largest, torch.tensor(torch.inf)) - largest
    return float(((agreed.double() - average).abs() / ulp.clamp_min(1e-45)).max())


@pytest.mark.parametrize("ranks", [2, 3])
def test_dense_sync_every_step_matches_a_manual_loop_bitwise(pool: Pool, ranks: int) -> None:
    """The result is also within 2 ULP of averaging the parameters."""
    ended = pool.run(sync_every_step, ranks)
    for one in ended:
        assert one["model"] == one["center"] == ended[0]["model"]
        assert one["ulp"] <= 2.0


def train_plain(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> str:
    for step in range(steps):
        local_step(model, optimizer, step, 0)
    return digest(list(model.parameters()))


def train_single_rank(context: Context) -> list[str]:
    """Return the weight digests of a plain loop and of two local-step configurations on one rank."""
    found = [train_plain(model := new_model(), adamw(model), STEPS)]
    for text in ("every(3)|none", f"every(2, delay=1)|{INT4}"):
        model = new_model()
        optimizer = adamw(model)
        with local_steps(context, model, optimizer, text) as sync:
            assert isinstance(sync, SingleProcess)
            run_steps(sync, optimizer, context, range(STEPS))
        found.append(digest(list(model.parameters())))
    return found


def test_single_worker_averaging_matches_plain_training(pool: Pool) -> None:
    plain, *others = pool.run(train_single_rank, 1)[0]
    assert others == [plain, plain]


OUTER = "outer_lr=0.7, outer_momentum=0.9, nesterov=true"


def compare_with_outer_sgd(context: Context, lag: int, nesterov: bool) -> float:
    """Return the largest difference from a reference that takes the outer step with torch.optim.SGD."""
    model = new_model()
    optimizer = sgd(model)
    workers = [new_model() for _ in range(context.world_size)]
    optimizers = [sgd(worker) for worker in workers]
    center = [nn.Parameter(p) for p in parameters(workers[0])]
    outer = torch.optim.SGD(center, lr=0.7, momentum=0.9, nesterov=nesterov)
    text = OUTER if nesterov else OUTER.replace(", nesterov=true", "")
    begun: list[list[torch.Tensor]] = []
    with local_steps(context, model, optimizer, f"every(3, tau={lag}, {text})|none") as sync:
        for step in range(11):
            local_step(model, optimizer, step, context.rank)
            sync.commit()
            for rank, (worker, own) in enumerate(zip(workers, optimizers, strict=True)):
                local_step(worker, own, step, rank)
            if begun and (step + 1 - lag) % 3 == 0:
                apply_outer_step(workers, begun, center, outer)
            if (step + 1) % 3 == 0:
                begun = [parameters(worker) for worker in workers]
            if begun and not lag and (step + 1) % 3 == 0:
                apply_outer_step(workers, begun, center, outer)
        ended = sync.state_dict()
    agreed = ended["agreed"]["parameters"].values()
    apart_by = [float((a - b.flatten()).abs().max()) for a, b in zip(agreed, center, strict=True)]
    own = workers[context.rank].parameters()
    return max(*apart_by, *(float((a - b).abs().max()) for a, b in zip(model.parameters(), own, strict=True)))


def apply_outer_step(
    workers: list[nn.Module], begun: list[list[torch.Tensor]], center: Any, outer: torch.optim.Optimizer
) -> None:
    """Step the shared weights `center` with the workers' mean update, and rebase each worker on the result."""
    for index, at in enumerate(center):
        at.grad = torch.stack([at.detach() - each[index] for each in begun]).mean(0)
    outer.step()
    for worker, before in zip(workers, begun, strict=True):
        for parameter, was, at in zip(worker.parameters(), before, center, strict=True):
            parameter.data.add_(at.detach() - was)
    begun.clear()


@pytest.mark.parametrize(
    ("ranks", "nesterov", "lag"), [(1, True, 0), (1, False, 3), (2, True, 0), (2, False, 2), (3, True, 3)]
)
def test_outer_step_matches_torch_sgd(pool: Pool, ranks: int, nesterov: bool, lag: int) -> None:
    """Covers one or more workers, and both immediate and delayed rounds."""
    assert max(pool.run(compare_with_outer_sgd, ranks, lag, nesterov)) < 1e-6


def block_exchange(context: Context, text: str, free: int) -> list[float]:
    """Block every rank's exchange from step 3 until `free` more steps have finished."""
    model = new_model()
    optimizer = sgd(model)
    gate = threading.Event()
    waited = []
    with local_steps(context, model, optimizer, text) as sync:
        assert sync.local._wire is not None
        put = sync.local._wire.queue.put
        sync.local._wire.queue.put = (
            lambda stages, done: put(  # type: ignore[method-assign]
                [lambda: gate.wait() and stages[0](), *stages[1:]], done
            )
        )
        for step in range(3 + free):
            local_step(model, optimizer, step, context.rank)
            waited.append(sync.commit().waited_s)
        gate.set()
        run_steps(sync, optimizer, context, range(3 + free, 12))
        assert sync.stats()["rounds"] >= 3
    return waited


@pytest.mark.parametrize(("text", "free"), [(f"every(3, delay=1)|{INT4}", 2), (f"every(3, tau=2)|{INT4}", 1)])
def test_no_step_waits_for_a_delayed_round(pool: Pool, text: str, free: int) -> None:
    """The exchange is blocked, so a step that waited for it would hang."""
    for waited in pool.run(block_exchange, 2, text, free):
        assert waited == [0.0] * (3 + free)


def run_bf16_rounds(context: Context) -> dict[str, Any]:
    """Run two rounds in which the models change, and two in which they do not."""
    model = new_model().to(torch.bfloat16)
    generator = torch.Generator().manual_seed(context.rank)
    seen = []
    with local_steps(context, model, sgd(model), "every(1)|none") as sync:
        for step in range(4):
            for p in model.parameters():
                p.data.add_(torch.randn(p.shape, generator=generator), alpha=0.1 if step < 2 else 0.0)
            sync.commit()
            seen.append(digest(agreed(sync)))
        finer = any(not torch.equal(v, v.bfloat16().float()) for v in agreed(sync).values())
    return {"seen": seen, "model": digest(list(model.parameters())), "finer": finer}


def test_global_model_of_bf16_workers_is_fp32(pool: Pool) -> None:
    """Rounding the shared weights to bf16 is not an update, so an unchanged worker sends zeros."""
    ended = pool.run(run_bf16_rounds, 2)
    assert ended[0] == ended[1] and ended[0]["finer"]
    moved, more, *still = ended[0]["seen"]
    assert moved != more and still == [more, more]


def adopt_weights(context: Context) -> list[bool]:
    """Adopt identical local weights, as DDP produces, as the shared weights."""
    model = new_model()
    optimizer = sgd(model)
    with local_steps(context, model, optimizer, f"every(2)|{INT4}") as sync:
        run_steps(sync, optimizer, context, range(3))
        moved = [sync.settle(), sync.settle()]
        for p in model.parameters():
            p.data.add_(1.0)
        sync.local.adopt()
        same = all(torch.equal(v, p.flatten()) for v, p in zip(agreed(sync).values(), model.parameters(), strict=True))
        run_steps(sync, optimizer, context, range(4, 8))
    return [*moved, same, digest(list(model.parameters())) == digest(list_global_weights(sync, model))]


def list_global_weights(sync: Any, model: nn.Module) -> list[torch.Tensor]:
    found = agreed(sync)
    return [found[name] for name, _ in model.named_parameters()]


def test_identical_local_weights_become_the_global_model(pool: Pool) -> None:
    assert pool.run(adopt_weights, 2) == [[True, False, True, False]] * 2
