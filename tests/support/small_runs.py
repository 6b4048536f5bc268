"""Small `Kit` runs in one process or on pool ranks, and readers for their results."""

from __future__ import annotations

import hashlib
import os
import signal
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from ranks import Context
from support.latest_steps import latest_steps
from trainingkit.cluster.disks import Disks, detect_disks
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.rank import ALONE, Place
from trainingkit.compat.distributed import PrefixStore, default_store
from trainingkit.config.recipe import KitConfig, load_kit_config
from trainingkit.core.records import RecordWriter, StartRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session.session import Session

FEATURES = 6
assert RecordWriter


def config(**sections: Mapping[str, Any]) -> KitConfig:
    """Return settings for plain DDP with only a final snapshot, overridden by `sections`."""
    table: dict[str, Any] = {"sync": {"codec": "none"}, "snapshot": {"every": 0}, **sections}
    return load_kit_config(table)


def open_alone(folder: Path) -> Session:
    """Open a single-process session without a process group."""
    return _build_session(ALONE, None, folder)


def open_rank(context: Context, folder: Path) -> Session:
    """Open this rank's session on the pool's process group, with new control and snapshot groups.

    A folder named `disks-001` stands for separate disks: ranks 0 and 1 use its sibling `0`, rank 2 uses `1`.
    """
    if folder.name.startswith("disks-"):
        folder = folder.with_name(folder.name.removeprefix("disks-")[context.rank])
    if context.world_size == 1:
        return open_alone(folder)
    place = Place(context.rank, context.world_size, context.rank, context.world_size, "torchrun")
    return _build_session(place, context.group, folder)


def _build_session(place: Place, group: Any, folder: Path) -> Session:
    run = RunFolder(folder)
    run.create()
    groups = [dist.new_group(backend="gloo") if group is not None else None for _ in range(2)]
    attempts, keys = zip(*all_gather_json([1 + len(starts(folder, 0)), uuid.uuid4().hex], group), strict=True)
    disks = Disks.single()
    if group is not None:
        disks = detect_disks(folder, PrefixStore(keys[0], default_store()), place.rank, place.world_size)
    return Session(
        place=place,
        group=group,
        control_group=groups[0],
        snapshot_group=groups[1],
        device=torch.device("cpu"),
        compute="fp32",
        threads=1,
        run=run,
        disks=disks,
        attempt=max(attempts),
    )


def starts(folder: Path, rank: int) -> list[StartRecord]:
    """Read a rank's start records."""
    records, _ = read_records(RunFolder(folder).metrics(rank))
    return [record for record in records if isinstance(record, StartRecord)]


def losses(folder: Path, rank: int = 0) -> dict[int, float | None]:
    """Read a rank's loss by step. For a repeated step, the latest attempt counts."""
    records, bad = read_records(RunFolder(folder).metrics(rank))
    assert bad == 0
    return {record.step: record.loss for record in latest_steps(records)}


def events(folder: Path, rank: int = 0) -> list[tuple[int, str, str]]:
    """Read a rank's event records as (step, event, text) tuples."""
    records, _ = read_records(RunFolder(folder).metrics(rank))
    return [(r.step, r.event, r.text) for r in records if hasattr(r, "event")]  # type: ignore[union-attr]


class Net(nn.Module):
    """Has linear layers, BatchNorm and dropout, to exercise buffers and RNG state."""

    def __init__(self, dropout: float = 0.3, *, norm: bool = True) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.Linear(FEATURES, 16),
            nn.BatchNorm1d(16) if norm else nn.Identity(),
            nn.Tanh(),
            nn.Dropout(dropout),
            nn.Linear(16, 3),
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.body(x)


def loss_fn(model: Any, batch: Any) -> torch.Tensor:
    """Cross-entropy of a (features, label) batch."""
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def samples(count: int = 48, seed: int = 5) -> torch.utils.data.TensorDataset:
    """Return a deterministic dataset of points in three classes."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(count, FEATURES, generator=generator)
    return torch.utils.data.TensorDataset(x, (x.sum(dim=1) > 0).long() + (x[:, 0] > 1).long())


def batches(count: int, size: int = 4, *, rank: int = 0) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Return a list of batches that differ by rank."""
    generator = torch.Generator().manual_seed(100 + rank)
    made = []
    for _ in range(count):
        x = torch.randn(size, FEATURES, generator=generator)
        made.append((x, (x.sum(dim=1) > 0).long()))
    return made


def shuffled(rank: int, world_size: int) -> Iterable[Any]:
    """Return a DataLoader over this rank's share of the data, shuffled by the global generator."""
    data = samples()
    part = torch.utils.data.Subset(data, range(rank, len(data), world_size))
    return torch.utils.data.DataLoader(part, batch_size=4, shuffle=True, drop_last=True)


def listed(rank: int, world_size: int) -> Iterable[Any]:
    """Return a plain list of seven batches to use as a loader."""
    return batches(7, rank=rank)


class Counting:
    """An endless, stateful loader whose batches depend on their index."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.number = 0

    def __iter__(self) -> Iterator[Any]:
        while True:
            self.number += 1
            yield batches(1, rank=1000 * self.rank + self.number)[0]

    def state_dict(self) -> dict[str, Any]:
        return {"number": self.number}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.number = state_dict["number"]


def counting(rank: int, world_size: int) -> Iterable[Any]:
    """Return a `Counting` loader."""
    return Counting(rank)


LOADERS: dict[str, Callable[[int, int], Iterable[Any]]] = {
    "shuffled": shuffled,
    "listed": listed,
    "counting": counting,
}


def digest(value: Any) -> str:
    """Hash nested dicts, lists, tensors and plain values, for bitwise comparison."""
    found = hashlib.sha256()
    _update_hash(found, value)
    return found.hexdigest()


def _update_hash(found: Any, value: Any) -> None:
    if isinstance(value, torch.Tensor):
        found.update(str(value.dtype).encode() + value.detach().contiguous().numpy().tobytes())
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            found.update(str(key).encode())
            _update_hash(found, value[key])
    elif isinstance(value, (list, tuple)) and not {int, float, str}.issuperset(map(type, value)):
        for item in value:
            _update_hash(found, item)
    else:
        found.update(repr(value).encode())


def train(
    session: Session,
    settings: KitConfig,
    *,
    loader: str,
    stop_at: int | None = None,
    stop_rank: int = 0,
    dropout: float = 0.3,
    norm: bool = True,
) -> dict[str, Any]:
    """Train `Net` with AdamW and StepLR. `stop_rank` sends itself SIGTERM in step `stop_at`.

    Returns:
        Hashes of the model with its buffers, of the optimizer, of the schedule and of torch's generator; the step.
    """
    torch.manual_seed(1)
    model = Net(dropout, norm=norm)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    rate = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.5)
    torch.manual_seed(2 + session.rank)
    with Kit(session, model, optimizer, settings, rate=rate) as kit:
        for batch in kit.batches(LOADERS[loader](session.rank, session.world_size)):
            if kit.step_number + 1 == stop_at and session.rank == stop_rank and kit._runtime.engine.between_steps:
                os.kill(os.getpid(), signal.SIGTERM)
            kit.step(loss_fn, batch)
    return {
        "model": digest(model.state_dict()),
        "optimizer": digest(optimizer.state_dict()),
        "rate": digest(rate.state_dict()),
        "random": digest(torch.get_rng_state()),
        "step": kit.step_number,
        "exit_code": kit.exit_code,
    }


def train_rank(context: Context, folder: str, settings: dict[str, Any], options: dict[str, Any]) -> dict[str, Any]:
    """Open this rank's session, and run `train` in it."""
    return train(open_rank(context, Path(folder)), config(**settings), **options)
