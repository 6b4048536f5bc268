"""Calls that NCCL accepts give NCCL's documented results on an adapted Gloo group."""

import datetime
import functools
import warnings

import pytest
import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives as functional

from support.gpu_sync_runs import device_of
from support.operator_log import OperatorLog
from trainingkit.compat.distributed import count_collectives
from trainingkit.integrations.launched.nccl_adapter import adapt_to_nccl

AVG = dist.ReduceOp.AVG


def check_gathers(call, tensor, rank):
    for shape in ([12], [6, 2], [3, 2, 2]):
        out = tensor([0.0] * 12).view(shape)
        call(dist.all_gather_into_tensor, out, tensor([[0.0, 1.0], [2.0, 3.0]]) + 4 * rank)
        assert out.flatten().tolist() == list(range(12))
    for dtype in (torch.int64, torch.float8_e4m3fn):
        out = tensor([9, 9, 9]).to(dtype)
        call(dist.all_gather_into_tensor, out, tensor(rank).to(dtype))
        call(dist.broadcast, out, 1)
        assert out.float().tolist() == [0, 1, 2]
    with pytest.raises(ValueError, match="needs 3 output elements, but got 2"):
        call(dist.all_gather_into_tensor, tensor([0, 0]), tensor(0))
    outs = [tensor([9.0] * size) for size in range(3)]
    call(dist.all_gather, outs, tensor([float(rank)] * rank))
    assert [out.tolist() for out in outs] == [[], [1], [2, 2]]
    call(dist.all_to_all, outs, [tensor([10.0 * rank + peer] * rank) for peer in range(3)])
    assert [out.tolist() for out in outs] == [[], [10 + rank], [20 + rank] * 2]


def check_reductions(call, tensor, rank):
    for own, operation, expected in [
        (tensor([float(rank)]).requires_grad_(), AVG, 1.0),
        (tensor([-rank * rank]), AVG, -1),
        (tensor([49152.0]).half(), AVG, 49152.0),
        (tensor([float(rank)]), dist._make_nccl_premul_sum(0.5), 1.5),
        (tensor([rank > 0]), dist.ReduceOp.SUM, True),
    ]:
        call(dist.all_reduce, own, operation)
        assert own.view(torch.uint8).tolist() == own.new_tensor([expected]).view(torch.uint8).tolist()
    for operation, total in ((AVG, 2), (dist.ReduceOp.SUM, 6)):
        own = tensor([rank + 1.0] * 9)
        call(dist.reduce, own, 0, operation)
        assert own.tolist() == [rank + 1 if rank else total] * 9
    own = tensor([[0.0, 1.0], [2.0, 3.0], [4.0, 5.0]]) + rank
    out = tensor([0.0, 0.0])
    call(dist.reduce_scatter_tensor, out, own, AVG)
    assert out.tolist() == [2 * rank + 1, 2 * rank + 2] and own[0, 0] == rank
    out = tensor([0] * (rank + 1))
    call(dist.reduce_scatter, out, [tensor([rank + peer] * (peer + 1)) for peer in range(3)], dist.ReduceOp.MAX)
    assert out.tolist() == [2 + rank] * (rank + 1)


def check_batches(group, tensor, rank):
    out = tensor([9])
    ring = [(dist.irecv, out, (rank - 1) % 3), (dist.isend, tensor([rank]), (rank + 1) % 3)]
    for work in dist.batch_isend_irecv([dist.P2POp(*operation, group) for operation in ring]):
        work.wait()
    assert out.item() == (rank - 1) % 3
    assert functional.all_gather_tensor(tensor([[rank]]), 0, group).tolist() == [[0], [1], [2]]
    outs = [tensor([9, 9, 9]), tensor([9, 9, 9])]
    with dist._coalescing_manager(group):
        for out in outs:
            dist.all_gather_into_tensor(out, tensor(rank), group)
    with dist._coalescing_manager(group):
        for out in outs:
            dist.all_reduce(out, group=group)
    assert [out.tolist() for out in outs] == [[0, 3, 6]] * 2


def check_adapter(context, kind):
    device = device_of(context, kind)
    group = dist.new_group(backend="gloo")

    def tensor(values):
        return torch.tensor(values, device=device)

    def blocking(function, *arguments):
        function(*arguments, group=group)

    def with_future(function, *arguments):
        function(*arguments, group=group, async_op=True).get_future().wait()

    def with_timeout(function, *arguments):
        assert function(*arguments, group=group, async_op=True).wait(datetime.timedelta(minutes=1))

    with warnings.catch_warnings(action="ignore", category=FutureWarning):  # Scripts use the collectives' older names.
        with pytest.raises(RuntimeError, match="invalid tensor size"):
            blocking(dist.all_gather_into_tensor, tensor([0, 0, 0]), tensor([[1]]))
        if kind == "cuda":
            with pytest.raises(RuntimeError, match="getFuture"):
                with_future(dist.reduce_scatter_tensor, tensor([0]), tensor([0, 0, 0]))
        adapt_to_nccl(group)
        for call in (blocking, with_future, with_timeout):
            with torch.inference_mode(call is with_timeout):
                check_gathers(call, tensor, context.rank)
                check_reductions(call, tensor, context.rank)
        check_batches(group, tensor, context.rank)
    dist.barrier(group)


@pytest.mark.parametrize("kind", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_adapted_gloo_accepts_the_calls_of_nccl(pool, kind):
    try:
        pool.run(check_adapter, 3, kind)
    finally:
        pool.close()  # The adapter stays installed in its workers.


def check_single_exchange(context):
    group = dist.new_group(backend="gloo")
    ring = dist.new_group(backend="gloo")
    adapt_to_nccl(group)
    rows = torch.randn(group.size(), 50, generator=torch.Generator().manual_seed(0))
    operations = {"SUM": torch.add, "PRODUCT": torch.mul, "MIN": torch.minimum, "MAX": torch.maximum}
    for name, combine in operations.items():
        own = rows[context.rank].clone().requires_grad_()
        loss = own.square().sum()
        before = count_collectives(group)
        with OperatorLog() as log:
            dist.all_reduce(own, getattr(dist.ReduceOp, name), group)
        assert torch.equal(own, functools.reduce(combine, rows))
        assert count_collectives(group) == before + 1
        assert "c10d::allreduce_" not in log.names
        loss.backward()  # As with Gloo, the reduction has not invalidated the saved tensor.
    adapt_to_nccl(group, keeps_sum_order=True)
    totals = [rows[context.rank].clone() for _ in range(2)]
    dist.all_reduce(totals[0], group=group)
    dist.all_reduce(totals[1], group=ring)
    assert torch.equal(*totals)


@pytest.mark.long
@pytest.mark.parametrize("ranks", [2, 3])
def test_small_reduction_is_one_exchange_in_rank_order(pool, ranks):
    try:
        pool.run(check_single_exchange, ranks)
    finally:
        pool.close()
