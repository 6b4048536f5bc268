"""`Kit` and `compress` place their tensors correctly when a script changes PyTorch's default device.

The "meta" device stands in for a GPU: a tensor created there by mistake has no values, so any use fails.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

from ranks import Context, Pool
from support.small_runs import Net, batches, config, digest, loss_fn, open_alone, open_rank
from trainingkit import compress
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session.session import Session


@pytest.fixture(autouse=True)
def reset_default_device() -> Iterator[None]:
    yield
    torch.set_default_device(None)


def train_attempt(session: Session, codec: str, default: str | None) -> str:
    """Train to step 2, or to step 4 on a resume, under this default device. Evaluate, and hash the model."""
    model = Net(0.3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    data = batches(4, rank=session.rank)
    torch.set_default_device(default)
    try:
        settings = config(run={"steps": 4}, sync={"codec": codec}, snapshot={"every": 1})
        with Kit(session, model, optimizer, settings) as kit:
            for batch in kit.batches(data):
                kit.step(loss_fn, batch)
                if kit.step_number == 2 and session.attempt == 1:
                    break
            kit.evaluate(data, loss_fn)
    finally:
        torch.set_default_device(None)
    return digest(model.state_dict())


def train_and_resume(context: Context, folder: str, codec: str, default: str | None) -> str:
    torch.manual_seed(5)
    train_attempt(open_rank(context, Path(folder)), codec, default)
    return train_attempt(open_rank(context, Path(folder)), codec, default)


@pytest.mark.parametrize("codec", ["none", "all|int4(block=64)", "every(2)|all|fp32"])
@pytest.mark.long_variants
def test_ranks_train_and_resume_under_another_default_device(pool: Pool, tmp_path: Path, codec: str) -> None:
    found = [pool.run(train_and_resume, 2, str(tmp_path / str(device)), codec, device) for device in (None, "meta")]
    assert found[0] == found[1] and found[0][0] == found[0][1]


def train_with_compress(context: Context, codec: str, default: str | None) -> str:
    """Take four steps with `compress` under this default device, and return a digest of the model."""
    torch.manual_seed(5)
    model = DistributedDataParallel(Net(0.3, norm=False))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    data = batches(4, rank=context.rank)
    torch.set_default_device(default)
    try:
        sync = compress(model, codec, optimizer=optimizer)
        for batch in data:
            optimizer.zero_grad()
            loss_fn(model, batch).backward()
            optimizer.step()
        sync.settle()
        state = sync.state_dict()
        sync.load_state_dict(state)
        sync.close()
    finally:
        torch.set_default_device(None)
    return digest(model.state_dict())


@pytest.mark.parametrize("codec", ["all|int4(block=64)", "every(2)|all|int4(block=64)"])
def test_compress_works_under_another_default_device(pool: Pool, codec: str) -> None:
    found = [pool.run(train_with_compress, 2, codec, device) for device in (None, "meta")]
    assert found[0] == found[1] and found[0][0] == found[0][1]


def test_single_process_trains_under_another_default_device(tmp_path: Path) -> None:
    found = []
    for default in (None, "meta"):
        torch.manual_seed(5)
        for _ in range(2):
            found.append(train_attempt(open_alone(tmp_path / str(default)), "none", default))
    assert found[:2] == found[2:]
