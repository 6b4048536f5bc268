"""Batch shares respect a real memory limit, and a DataLoader repeats a step that ran out of memory."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from ranks import Context, Pool
from support.balance_runs import SIZE, Words, allocating_loss, little_memory, loss_of, mean_losses
from support.clocks import ManualTime, shifted_step_clock
from support.small_runs import config, open_rank
from trainingkit.cluster.machine import CGROUP_ROOT, OWN_CGROUPS
from trainingkit.data.loader import Loader
from trainingkit.trainer.kit import Kit

SAMPLE_BYTES = 32 << 20
"""Large compared with everything else that a worker allocates during the run."""
ROOM = 14
"""Samples for which the limited rank has memory."""


class Items(Words, Dataset[dict[str, Any]]):
    """Exposes `Words` as a map-style PyTorch dataset."""

    def __getitem__(self, index: int) -> dict[str, Any]:
        return self.sample(index)


def train_dataloader(context: Context, folder: str, balance: Any, workers: int, limited: bool) -> list[int]:
    """Train for two epochs of 100 samples in global batches of 16. Return this rank's batch sizes."""
    multiprocessing.set_forkserver_preload([__name__])  # Each loader worker would otherwise import PyTorch again.
    torch.manual_seed(1)
    model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 16))
    settings = config(step={"accumulate": 2}, balance=balance)
    sampler = DistributedSampler(Items(), context.world_size, context.rank, seed=4)
    loader = DataLoader(Items(), batch_size=2 * SIZE, sampler=sampler, num_workers=workers)
    sizes = []
    memory = little_memory() if limited and context.rank == 1 else contextlib.nullcontext()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit, memory:
        for _ in kit.epochs(2):
            for batch in kit.batches(loader):
                sizes.append(len(batch["labels"]))
                kit.step(partial(allocating_loss, backward=False), batch)
    return sizes


@pytest.mark.parametrize("workers", [0, 2])
def test_dataloader_repeats_the_step_after_out_of_memory(pool: Pool, tmp_path: Path, workers: int) -> None:
    """Rank 1 has memory for six samples. Batches that were prefetched with the old shares are discarded."""
    pool.run(train_dataloader, 2, str(tmp_path / "roomy"), "off", 0, False)
    first, second = pool.run(train_dataloader, 2, str(tmp_path / "tight"), "auto", workers, True)
    assert first[:4] == [8, 8, 12, 12] and second[:4] == [8, 8, 4, 4]
    assert len(first) == len(second) == 2 + 2 * 7
    assert mean_losses(tmp_path / "tight", 2) == pytest.approx(mean_losses(tmp_path / "roomy", 2), rel=1e-6)


def parent_of_groups() -> Path | None:
    """Return a cgroup under which this process may set memory limits, or None."""
    for line in OWN_CGROUPS.read_text(encoding="ascii").splitlines():
        _, names, path = line.split(":", 2)
        home = (CGROUP_ROOT / "memory" if names else CGROUP_ROOT) / path.strip("/")
        handed = home / "cgroup.subtree_control"
        if names == "memory" or (not names and handed.exists() and "memory" in handed.read_text()):
            return home if os.access(home, os.W_OK) and home.is_dir() else None
    return None


def read(folder: Path, *names: str) -> int:
    """Read the first of these files that exists."""
    return int(next(folder / name for name in names if (folder / name).exists()).read_text())


@contextlib.contextmanager
def limited_group(room_bytes: int) -> Iterator[Path]:
    """Limit this process's memory growth with a cgroup, which counts how often the limit is reached."""
    parent = parent_of_groups()
    assert parent is not None
    folder = parent / f"trainingkit-test-{os.getpid()}"
    folder.mkdir()
    try:
        (folder / "cgroup.procs").write_text(str(os.getpid()))
        used = read(folder, "memory.usage_in_bytes", "memory.current")
        limit = "memory.max" if (folder / "memory.max").exists() else "memory.limit_in_bytes"
        (folder / limit).write_text(str(used + room_bytes))
        yield folder
    finally:
        (parent / "cgroup.procs").write_text(str(os.getpid()))
        folder.rmdir()


def limit_hits(folder: Path) -> int:
    """Return how often a cgroup has reached its memory limit."""
    if (folder / "memory.failcnt").exists():
        return read(folder, "memory.failcnt")
    return int(dict(line.split() for line in (folder / "memory.events").read_text().splitlines())["max"])


def train_with_memory_limit(context: Context, folder: str) -> dict[str, Any]:
    """Train while rank 0 is much faster than rank 1, but has memory for only 14 of the 16 samples."""
    clock = ManualTime()

    def timed_allocating_loss(model: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        _held = torch.ones(len(batch["labels"]) * SAMPLE_BYTES, dtype=torch.uint8) if context.rank == 0 else None
        clock.sleep(len(batch["labels"]) * (1 + 60 * context.rank))
        return loss_of(model, batch)

    model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 16))
    balance: Any = "auto"
    settings = config(run={"steps": 200}, balance=balance)
    group = limited_group(ROOM * SAMPLE_BYTES) if context.rank == 0 else contextlib.nullcontext()
    with (
        shifted_step_clock(clock.monotonic),
        group as limit,
        Kit(open_rank(context, Path(folder)), model, torch.optim.SGD(model.parameters(), lr=0.3), settings) as kit,
    ):
        loader, seen = Loader(Words(), 2 * SIZE, 3, kit.rank, kit.world_size, threads=0), set[int]()
        for batch in kit.batches(loader):
            seen.add(len(batch["labels"]))
            kit.step(timed_allocating_loss, batch)
            if kit.step_number == 16:
                break
        return {"seen": seen, "refused": limit_hits(limit) if limit is not None else 0}


@pytest.mark.skipif(parent_of_groups() is None, reason="needs the right to limit memory by cgroups")
@pytest.mark.long
def test_no_new_share_exceeds_a_real_memory_limit(pool: Pool, tmp_path: Path) -> None:
    """By speed alone rank 0 would take fifteen of sixteen samples."""
    pool.close()  # Used workers could serve samples from free heap, which the new group does not count.
    first, second = pool.run(train_with_memory_limit, 2, str(tmp_path))
    assert first["refused"] == 0
    assert 8 < max(first["seen"]) <= ROOM and min(second["seen"]) >= 16 - ROOM
