"""A steady step with compression encodes and decodes fp32 gradients in place, and allocates only its messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from ranks import Context, Pool
from trainingkit import compress
from trainingkit.codec.size import message_bytes
from trainingkit.exchange.messages import HEADER_BYTES
from trainingkit.exchange.queue import OrderedQueue

LARGE = 8 << 10
"""Bytes; each matrix of the model has 256 KiB, and its message a seventh of that."""


class AllocationRecorder(TorchDispatchMode):
    """Records each operation on this thread that allocates a large result."""

    def __init__(self, found: list[str]) -> None:
        super().__init__()
        self._found = found

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        known = {each.untyped_storage().data_ptr() for each in _tensor_leaves((args, kwargs))}
        for each in _tensor_leaves(result):
            storage = each.untyped_storage()
            if storage.nbytes() > LARGE and storage.data_ptr() not in known:
                self._found.append(f"{func}: {storage.nbytes()} bytes")
        return result


def _tensor_leaves(tree: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def exchange_allocations(context: Context, codec: str) -> list[str]:
    """Return the large allocations of the exchange threads in three steady steps."""
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(256, 256), nn.Linear(256, 256)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    found: list[str] = []

    def track_allocations(stage: Callable[..., None]) -> Callable[..., None]:
        def run(*args: Any) -> None:
            with AllocationRecorder(found):
                stage(*args)

        return run

    put = OrderedQueue.put

    def put_with_tracking(queue: OrderedQueue, stages: Sequence[Callable[[], None]], done: Callable[..., None]) -> None:
        put(queue, tuple(map(track_allocations, stages)), track_allocations(done))

    def train_and_list_allocations(count: int) -> list[str]:
        found.clear()
        for _ in range(count):
            optimizer.zero_grad()
            model(torch.ones(4, 256)).square().mean().backward()
            optimizer.step()
        return list(found)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(OrderedQueue, "put", put_with_tracking)
        sync = compress(model, codec)
        train_and_list_allocations(6)
        steady = train_and_list_allocations(3)
    sync.close()
    return steady


@pytest.mark.parametrize("codec", ["all|int4(block=64)"])
def test_steady_state_exchange_allocates_only_message_buffers(pool: Pool, codec: str) -> None:
    head_and_biases = 256 * 256 + 2 * 256
    message = HEADER_BYTES + message_bytes(codec, 256 * 256) + 2 * head_and_biases
    for steady in pool.run(exchange_allocations, 2, codec):
        assert steady == [f"aten.empty.memory_format: {2 * message} bytes"] * 3
