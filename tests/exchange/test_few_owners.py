"""The sharded exchange when only some ranks own shards: on simulated ranks, and in a synchronizer on real ones."""

from __future__ import annotations

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from island_rounds import ELEMENTS, INT4, TOPK, AllRanks, eighths
from torch import nn

from ranks import Context, Pool
from trainingkit.cluster.islands import Islands
from trainingkit.codec import Codec
from trainingkit.core.exchange_plan import SHARDED, ExchangePlan
from trainingkit.core.topology import Host, Topology
from trainingkit.exchange.messages import HEADER_BYTES
from trainingkit.sync.build import build_sync
from trainingkit.sync.gradients.residuals import sum_pending_error
from trainingkit.sync.replay import GradientDecoder
from trainingkit_lab.in_process import MemoryCommunicator

FOUR = (SHARDED, Islands.flat(4))
owner_sets = pytest.mark.parametrize("owners", [(0,), (2,), (1, 3), (0, 1, 2)], ids=str)


@owner_sets
def test_gradients_are_conserved_and_ranks_send_what_the_plan_says(owners: tuple[int, ...]) -> None:
    job, error = AllRanks(FOUR, owners), torch.zeros(ELEMENTS, dtype=torch.float64)
    for step, spec in enumerate((TOPK, INT4, TOPK, INT4)):
        inputs, before = [eighths(step, rank) for rank in range(4)], [rank.sent_bytes for rank in job.ranks]
        rounds = job.exchange(inputs, spec)
        error += torch.stack(inputs).double().mean(0) - job.agreed()
        job.commit(rounds)
    assert error.any() and torch.equal(error, job.pending())
    assert [rank.residuals.reply is not None for rank in job.ranks] == [rank in owners for rank in range(4)]
    message = len(owners) * (HEADER_BYTES + Codec(INT4).message_bytes(job.ranks[0].layout.shard))
    planned = [load.upload * message for load in ExchangePlan(Topology.flat(4), SHARDED, owners).link_loads]
    assert [rank.sent_bytes - sent for rank, sent in zip(job.ranks, before, strict=True)] == pytest.approx(planned)


@owner_sets
def test_every_rank_learns_whether_it_counted_and_whether_the_mean_is_finite(owners: tuple[int, ...]) -> None:
    inputs = [torch.ones(ELEMENTS) for _ in range(4)]
    inputs[3][-1] = float("nan")
    assert not any(each.finite for each in AllRanks(FOUR, owners).exchange(inputs, INT4))
    rounds = AllRanks(FOUR, owners).exchange(inputs, INT4, weights=[2.0, 0.0, 1.0, 0.0])
    assert [(each.finite, each.counted) for each in rounds] == [(True, True), (True, False)] * 2
    assert all(each.counted for each in AllRanks(FOUR, owners).exchange(inputs, INT4, weights=[0.0] * 4))


def test_only_the_wait_for_a_reply_is_timed_because_sends_end_in_a_buffer() -> None:
    deliver = MemoryCommunicator.send_and_receive
    with mock.patch.object(MemoryCommunicator, "send_and_receive", autospec=True, side_effect=deliver) as calls:
        (job := AllRanks(FOUR, (0,))).exchange([torch.ones(ELEMENTS) for _ in range(4)], INT4)
    timed = [(own.rank, len(received), options) for (own, _, received), options in calls.call_args_list if options]
    assert timed == [(rank, 1, {"timed_bytes": job.ranks[rank].sent_bytes}) for rank in (1, 2, 3)]


def with_fast_hosts(*fast: int) -> Topology:
    rates = [1e8 if rank in fast else 1e4 for rank in range(4)]
    return Topology(tuple(Host(f"h{r}", (r,), rates[r], rates[r], r == 0 or r in fast) for r in range(4)), hub=0)


def exchange_with_changing_owners(context: Context) -> dict:
    """Take two steps each with one owner and with two others, and decode the last step again from its messages."""
    state, error, used = {}, torch.zeros(96 * 64, dtype=torch.float64), []
    for fast in ((0,), (1, 3)):
        model = nn.Linear(64, 96, bias=False)
        ddp = nn.parallel.DistributedDataParallel(model, process_group=context.group, find_unused_parameters=True)
        sync, messages = build_sync(ddp, INT4, topology=with_fast_hosts(*fast), embeddings=True), []
        sync.load_state_dict(state)
        sync.gradients.tap = messages.append
        for step in range(2):
            messages.clear()
            generators = [torch.Generator().manual_seed(100 * len(used) + 10 * step + rank) for rank in range(4)]
            wanted = [torch.randn(96, 64, generator=each) for each in generators]
            model.zero_grad()
            (ddp(torch.eye(64)) * wanted[context.rank].T).sum().backward()
            sync.commit()
            error += (torch.stack(wanted).double().mean(0) - model.weight.grad).flatten()
        used.append(sync.describe()["owners"])
        replayed = GradientDecoder(model, sync.gradients.wire_format, 4, {})(messages)["weight"]
        assert torch.equal(replayed, model.weight.grad.flatten())
        state = sync.state_dict()
        sync.close()
        dist.barrier(context.group)
    return {"owners": used, "error": error, "state": state}


def test_residuals_and_replay_survive_a_change_of_owners(pool: Pool) -> None:
    results = pool.run(exchange_with_changing_owners, 4)
    assert all(each["owners"] == [[0], [1, 3]] for each in results)
    pending = sum_pending_error([each["state"] for each in results])["weight"]
    assert pending.abs().max() > 0.01
    torch.testing.assert_close(results[0]["error"], pending, atol=1e-5, rtol=0)
