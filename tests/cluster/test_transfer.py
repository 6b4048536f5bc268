"""Digests, and chunked transfers between real ranks."""

import pytest
import torch

from trainingkit.cluster import transfer
from trainingkit.cluster.groups import GROUP_SOCKETS, new_group
from trainingkit.cluster.transfer import send_bytes, send_tensors, tensor_digest


def make_mixed_tensors(rank):
    torch.manual_seed(rank)
    return [
        torch.nn.Parameter(torch.randn(300, 401)),
        torch.randn(7, 5).bfloat16().t(),
        torch.empty(0, 3),
        torch.tensor(rank),
        torch.rand(33) < 0.5,
        torch.randn(4, 4)[:1, 1],
        torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last),
    ]


def send_from_rank_1(context, receivers):
    tensors = make_mixed_tensors(context.rank)
    send_tensors(tensors, context.group, source=1, receivers=receivers)
    data = bytes(range(251)) * 999 if context.rank == 1 else None
    assert send_bytes(b"", context.group) == b""
    return tensors, send_bytes(data, context.group, source=1, receivers=receivers)


@pytest.mark.parametrize(("receivers", "origins"), [(None, [1, 1, 1]), ([2], [0, 1, 1]), ([], [0, 1, 2])])
def test_only_receivers_get_the_data(pool, receivers, origins):
    for (tensors, data), origin in zip(pool.run(send_from_rank_1, 3, receivers), origins, strict=True):
        torch.testing.assert_close(tensors, make_mixed_tensors(origin), rtol=0, atol=0)
        assert data == (bytes(range(251)) * 999 if origin == 1 else b"")


def send_in_an_elastic_run(context):
    group = new_group(range(3), 60)
    tensors = make_mixed_tensors(context.rank)
    GROUP_SOCKETS.reset()
    try:
        send_tensors(tensors, group, source=1, receivers=[2])
    finally:
        GROUP_SOCKETS.reset(enabled=False)
    return tensors


def test_an_interruptible_transfer_reaches_only_its_receiver(pool):
    expected = [make_mixed_tensors(origin) for origin in (0, 1, 1)]
    torch.testing.assert_close(pool.run(send_in_an_elastic_run, 3), expected, rtol=0, atol=0)


def test_digest_depends_on_bits_shape_and_dtype_but_not_on_strides():
    for tensor in make_mixed_tensors(0):
        assert tensor_digest(tensor) == tensor_digest(tensor.clone(memory_format=torch.contiguous_format))
    zeros = torch.zeros(6)
    variants = [zeros, zeros.view(2, 3), zeros.int(), -zeros, *(torch.eye(6) * 1e-30)]
    assert len({tensor_digest(tensor) for tensor in variants}) == len(variants)


def test_progress_lines_show_transferred_bytes(monkeypatch, capsys):
    monkeypatch.setattr(transfer, "SHOW_AFTER_S", 0.0)
    with transfer.transfer_progress("Sending [weights]", 4_000_000) as show:
        show(1_000_000)
        show(4_000_000)
    first, last = capsys.readouterr().out.splitlines()
    assert first.startswith("Sending [weights]: 1 MB of 4 MB, about ")
    assert last == "Sending [weights]: 4 MB of 4 MB"
