"""Only weights and buffers that differ between ranks are sent. Bytes are counted by the kernel."""

import contextlib
import copy

import psutil
import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_leaves

import trainingkit as tk
from support.compressed_models import FEATURES, INT4, batch, digest, loss_of, net, wrapped
from trainingkit.core.errors import ConfigError
from trainingkit.sync.alignment import BufferBroadcast
from trainingkit.sync.gradients.step_ddp import wrap_in_ddp

LARGE = 1 << 20


def written_bytes():
    """Return the bytes that this process has written to sockets and files."""
    return psutil.Process().io_counters().write_chars


def adapter_model(seed):
    """Build a model with small layers seeded by `seed`, and a constant frozen weight and buffer of 4 MB each."""
    model = nn.Sequential(nn.BatchNorm1d(FEATURES), net(seed))
    model.base = nn.Parameter(torch.arange(LARGE).float(), requires_grad=False)
    model.register_buffer("mask", torch.ones(LARGE))
    return model


def start_and_train(context, codec, base_differs):
    """Check that setup gives all ranks rank 0's weights, then train. Return the bytes that this process wrote."""
    model = adapter_model(seed=context.rank)
    model.base[-1] += base_differs * context.rank
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    before = written_bytes()
    ddp = wrap_in_ddp(model, context.group, bucket_mb=None) if codec == "none" else wrapped(model, init_sync=False)
    with contextlib.closing(tk.compress(ddp, codec, optimizer=optimizer)) as sync:
        assert digest(model.state_dict()) == digest(adapter_model(seed=0).state_dict())
        for step in range(4):
            optimizer.zero_grad()
            loss_of(ddp, batch(step, context.rank)).backward()
            optimizer.step()
        assert sum(leaf.numel() for leaf in tree_leaves(sync.state_dict()) if torch.is_tensor(leaf)) < LARGE
        assert digest(copy.deepcopy(ddp).state_dict()) == digest(ddp.state_dict())
    return written_bytes() - before


@pytest.mark.parametrize("codec", ["none", INT4, f"every(2)|{INT4}"])
@pytest.mark.long_variants
def test_frozen_weights_are_sent_only_if_they_differ(pool, codec):
    assert pool.run(start_and_train, 2, codec, True)[0] > 4 * LARGE
    assert max(pool.run(start_and_train, 2, codec, False)) < LARGE


def check_buffer_broadcast(context):
    buffers, broadcast = {"mask": torch.ones(5000), "mean": torch.zeros(5000)}, BufferBroadcast()
    for step in range(6):
        buffers["mean"] += 1 + context.rank
        if (step, context.rank) == (4, 2):
            buffers["mask"].data[17] = 0
        broadcast(buffers, context.group)
        assert (buffers["mean"] == step + 1).all() and buffers["mask"].all()


def test_previously_constant_buffer_is_broadcast_after_a_change(pool):
    pool.run(check_buffer_broadcast, 3)


def compress_unequal_models(context):
    with pytest.raises(ConfigError) as caught:
        tk.compress(wrapped(nn.Linear(3, 4 + context.rank), init_sync=False), "none")
    return caught.value.found


def test_unequal_shapes_are_refused_on_every_rank(pool):
    expected = "weight is [4, 3] float32 on rank 0 and [5, 3] float32 on rank 1"
    assert pool.run(compress_unequal_models, 2) == [expected] * 2
