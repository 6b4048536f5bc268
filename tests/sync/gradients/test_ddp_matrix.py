"""For every DDP option and model trait, compression gives the correct mean, bitwise equal on all ranks.

With an fp32 codec, the gradient matches plain DDP up to summation order, or up to one rounding for tensors sent in
bf16. With int4, the sum over steps plus the residuals matches plain DDP.
"""

from __future__ import annotations

import gc
import logging
import weakref
from typing import Any

import pytest
import torch
import torch.distributed as dist
from ddp_cells import CELLS, Cell
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from ranks import Context, Pool, RankFailed
from support.compressed_models import INT4, batch, compressed, digest, gradients, loss_of, net, train, wrapped
from trainingkit.core.errors import ConfigError, StepError
from trainingkit.sync.build import build_sync
from trainingkit.sync.parameters import compressed_names

STEPS = 4
"""At most two dense ones, and two after them."""
PAIRS = ("rebuilt buckets, views", "accumulation, rebuilt", "checkpointing, static graph")
"""Cells of which other cells have each half."""
Grads = list[dict[str, torch.Tensor]]


def run_cell(context: Context, name: str) -> dict[str, Any]:
    """Run the named DDP configuration plainly and with fp32 and int4 codecs. Return gradient errors and bytes sent."""
    cell = CELLS[name]
    plain, _ = _train(cell, context, "none")
    exact, _ = _train(cell, context, "all|fp32")
    coarse, facts = _train(cell, context, INT4)
    names = compressed_names(cell.model())
    largest = {
        n: max(float(step[n].abs().max()) for step in plain if n in step and step[n].numel())
        for n in _gradient_names(plain)
    }
    off = {n: _max_error(plain, exact, n) / max(largest[n], 1e-9) for n in largest}
    total = {
        n: (_sum_over_steps(plain, n) - _sum_over_steps(coarse, n)).abs().max() / max(largest[n], 1e-9) for n in largest
    }
    return {
        "squeezed": {n: off[n] for n in off if n in names},
        "exempt": {n: off[n] for n in off if n not in names},
        "total": {n: float(value) for n, value in total.items()},
        "same": [digest(step) for step in coarse],
        "shown": [sorted(step) for step in coarse] == [sorted(step) for step in plain],
        "bytes": facts["bytes"],
        "plain_bytes": facts["fp32_bytes"],
        "names": sorted(names),
    }


def _train(cell: Cell, context: Context, codec: str) -> tuple[Grads, dict[str, Any]]:
    model = cell.model()
    ddp = wrapped(model, **{"find_unused_parameters": False, **cell.options})
    seen: Grads = []
    sent: list[int] = []
    with compressed(ddp, codec) as sync:
        for step in range(STEPS):
            ddp.zero_grad()
            sync.begin()
            for micro in range(cell.micro_batches):
                with sync.micro_batch(last=micro == cell.micro_batches - 1):
                    cell.loss(ddp, cell.micro_batches * step + micro, context.rank).backward()
            if cell.clip:
                nn.utils.clip_grad_norm_(ddp.parameters(), 0.01)
            seen.append({n: p.grad.float().clone() for n, p in model.named_parameters() if p.grad is not None})
            sent.append(sync.commit().wire_bytes)
        facts = sync.describe()
    return seen, {"bytes": sent, "fp32_bytes": facts["fp32_bytes"]}


def _gradient_names(steps: Grads) -> list[str]:
    return sorted({name for step in steps for name, value in step.items() if value.numel()})


def _sum_over_steps(steps: Grads, name: str) -> torch.Tensor:
    return torch.stack([step[name] for step in steps if name in step]).sum(dim=0)


def _max_error(steps: Grads, others: Grads, name: str) -> float:
    return max(float((a[name] - b[name]).abs().max()) for a, b in zip(steps, others, strict=True) if name in a)


@pytest.mark.parametrize("name", [pytest.param(n, marks=[pytest.mark.slow] if n in PAIRS else []) for n in CELLS])
@pytest.mark.long_variants
def test_every_ddp_configuration_matches_plain_gradients(pool: Pool, name: str) -> None:
    cell = CELLS[name]
    ended = pool.run(run_cell, 3, name)
    for one in ended:
        assert one["shown"], "the same parameters have gradients as with plain DDP"
        assert max(one["squeezed"].values(), default=0.0) <= cell.rtol
        assert max(one["exempt"].values(), default=0.0) <= max(cell.rtol, 2.0**-6), "bf16, and what was owed of it"
        assert one["same"] == ended[0]["same"], "same bits on all ranks, in every step"
        assert bool(one["names"]) == cell.squeezes
        dense, later = one["bytes"][: cell.dense_steps], one["bytes"][cell.dense_steps :]
        assert len(later) == STEPS - cell.dense_steps and len(set(later)) == 1, "fixed sizes"
        if cell.squeezes:
            assert later[0] < 0.62 * one["plain_bytes"]
            assert all(sent > later[0] for sent in dense)
    if not cell.clip:
        lost = max(ended[0]["total"].values())
        assert lost <= 1.0, "over all steps, int4 is off by what is owed: less than one step's largest gradient"


def static_graph_with_accumulation(context: Context, codec: str) -> list[str]:
    """Accumulate with `static_graph`, which allows `no_sync` only after the first backward pass."""
    ddp = wrapped(net(), static_graph=True, find_unused_parameters=False)
    seen = []
    with compressed(ddp, codec) as sync:
        for step in range(STEPS):
            ddp.zero_grad()
            for micro in range(2 if step else 1):
                with sync.micro_batch(last=micro == 1 or not step):
                    loss_of(ddp, batch(2 * step + micro, context.rank)).backward()
            sync.commit()
            seen.append(digest(gradients(ddp)))
    return seen


def test_static_graph_with_accumulation_keeps_reducing(pool: Pool) -> None:
    """PyTorch issue 187732: reduction stopped silently from the second iteration on."""
    ended = pool.run(static_graph_with_accumulation, 3, INT4)
    assert ended == [ended[0]] * 3
    assert len(set(ended[0])) == STEPS


def commit_without_exchange(context: Context) -> str:
    """Commit a step that has no final micro-batch, and return the error message."""
    ddp = wrapped(net())
    with compressed(ddp) as sync:
        train(ddp, context, range(1))
        sync.begin()
        with sync.micro_batch(last=False):
            loss_of(ddp, batch(1, context.rank)).backward()
        try:
            sync.commit()
        except StepError as error:
            return str(error)
    return ""


def test_step_without_an_exchange_is_refused(pool: Pool) -> None:
    for told in pool.run(commit_without_exchange, 2):
        assert told.startswith("No gradient was exchanged since the last step.")
        assert "the very first backward must not be under no_sync" in told


def train_default_ddp(context: Context) -> tuple[list[str], int]:
    """Train across DDP's default bucket rebuild. Return the log messages and the synchronizer's step count."""
    said: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: said.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("trainingkit").addHandler(handler)
    ddp = DistributedDataParallel(net(), bucket_cap_mb=0.05)
    with compressed(ddp) as sync:
        train(ddp, context, range(5))
        steps = sync.stats()["steps"]
    logging.getLogger("trainingkit").removeHandler(handler)
    return said, steps


def test_unmodified_loop_is_compressed_after_the_bucket_rebuild(pool: Pool) -> None:
    assert pool.run(train_default_ddp, 3) == [([], 5)] * 3


def compare_interleaved_training(context: Context) -> bool:
    """Return whether two compressed models train the same when interleaved as when run one after the other."""

    def train_both_models(together: bool) -> list[list[str]]:
        models = [wrapped(net(seed)) for seed in (1, 2)]
        seen: list[list[str]] = [[], []]
        if together:
            with compressed(models[0]), compressed(models[1], "topk(density=0.05, chunk=4096)|int4", warmup_steps=1):
                for step in range(4):
                    for index, model in enumerate(models):
                        seen[index] += train(model, context, range(step, step + 1))
            return seen
        with compressed(models[0]):
            seen[0] = train(models[0], context, range(4))
        with compressed(models[1], "topk(density=0.05, chunk=4096)|int4", warmup_steps=1):
            seen[1] = train(models[1], context, range(4))
        return seen

    return train_both_models(True) == train_both_models(False)


def test_two_models_can_be_compressed_in_one_process(pool: Pool) -> None:
    assert pool.run(compare_interleaved_training, 3) == [True] * 3


def is_model_collected(context: Context) -> bool:
    """Return whether a compressed model is garbage collected, although DDP's native reducer references its hook."""
    ddp = wrapped(net())
    with compressed(ddp):
        train(ddp, context, range(3))
    left = weakref.ref(ddp)
    del ddp
    gc.collect()
    return left() is None


def test_deleted_model_frees_its_memory_and_groups(pool: Pool) -> None:
    assert pool.run(is_model_collected, 2) == [True] * 2


def train_in_two_groups(context: Context) -> list[str]:
    """Train two pairs of ranks independently, each with DDP over its own process group."""
    pairs = [dist.new_group(ranks, backend="gloo") for ranks in ([0, 1], [2, 3])]
    ddp = wrapped(net(), process_group=pairs[context.rank // 2])
    with compressed(ddp) as sync:
        assert sync.describe()["exchange"] == "gather"
        return train(ddp, context, range(3))


def test_compression_works_on_a_process_subgroup(pool: Pool) -> None:
    ended = pool.run(train_in_two_groups, 4)
    assert ended[0] == ended[1] and ended[2] == ended[3] and ended[0] != ended[2]


def setup_error(context: Context, what: str) -> str:
    """Build a synchronizer with the named invalid setup, and return the error message."""
    models = {
        "not DDP": net,
        "sparse": lambda: DistributedDataParallel(nn.Sequential(nn.Embedding(9, 4, sparse=True), nn.Linear(4, 2))),
        "float64": lambda: DistributedDataParallel(net().double()),
        "twice": lambda: wrapped(net()),
        "codec": lambda: wrapped(net()),
    }
    model = models[what]()
    try:
        if what == "twice":
            with compressed(model):
                build_sync(model, INT4)
        build_sync(model, "all|int5" if what == "codec" else INT4)
    except ConfigError as error:
        return str(error)
    return "not refused"


@pytest.mark.parametrize(
    ("what", "texts"),
    [
        (
            "not DDP",
            ["Only a model in DistributedDataParallel can be compressed", "found:     Sequential", "Wrap it first"],
        ),
        ("sparse", ["Sparse gradients cannot be compressed", "found:     0", "Build the embedding with sparse=False"]),
        (
            "float64",
            [
                "this dtype cannot be compressed",
                "0.weight (float64), 0.bias (float64), 1.weight (float64) and",
                "model.float()",
            ],
        ),
        ("twice", ["DDP rejected the communication hook", "each accepts only one hook"]),
        ("codec", ["There is no quantizer called 'int5'", "Did you mean 'int"]),
    ],
)
def test_unsupported_models_are_refused_at_setup(pool: Pool, what: str, texts: list[str]) -> None:
    for told in pool.run(setup_error, 2, what):
        for text in texts:
            assert text in told


def train_compiled(context: Context) -> dict[str, Any]:
    """Train a compiled model. Return gradient digests, the residuals' names and the original parameter names."""
    torch._dynamo.reset()
    model = net()
    eager: Any = torch.compile(model, backend="eager")
    ddp = DistributedDataParallel(eager, find_unused_parameters=True)
    with compressed(ddp) as sync:
        seen = train(ddp, context, range(3))
        names = sorted(sync.state_dict()["own"])
    assert compressed_names(ddp.module) == compressed_names(model)
    return {"seen": seen, "names": names, "plain": sorted(name for name, _ in model.named_parameters())}


def test_a_compiled_model_keeps_its_names(pool: Pool) -> None:
    ended = pool.run(train_compiled, 2)
    assert ended[0] == ended[1]
    assert ended[0]["names"] == ended[0]["plain"]


def train_with_join(context: Context) -> list[str]:
    """Train on unequal numbers of batches under DDP's `join`, in which finished ranks contribute zeros."""
    ddp = wrapped(net(), find_unused_parameters=False)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    with compressed(ddp) as sync:
        with ddp.join():
            for step in range(3 + context.rank):
                optimizer.zero_grad()
                loss_of(ddp, batch(step, context.rank)).backward()
                optimizer.step()
        return [digest(list(ddp.parameters())), str(sync.stats()["steps"])]


def test_ddp_join_handles_uneven_inputs(pool: Pool) -> None:
    ended = pool.run(train_with_join, 3)
    assert ended == [ended[0]] * 3
    assert ended[0][1] == "5"


def test_invalid_codec_fails_the_rank_with_its_cause(pool: Pool) -> None:
    with pytest.raises(RankFailed, match="There is no quantizer"):
        pool.run(_build_with_invalid_codec, 2)


def _build_with_invalid_codec(context: Context) -> None:
    build_sync(wrapped(net()), "all|int5")
