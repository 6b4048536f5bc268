"""Limits on rebalancing: a memory budget, unequal prefetch depths and ranks of equal speed."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from ranks import Context, Pool
from support.balance_runs import Words
from support.small_runs import samples
from trainingkit.data.loader import Loader
from trainingkit.trainer.balance import spare_memory
from trainingkit.trainer.balance.dealer import LOADERS_DIFFER, Dealer
from trainingkit.trainer.balance.known_speeds import SpeedCache
from trainingkit.trainer.balance.split_policy import SpeedTracker

CPU = torch.device("cpu")
SAMPLE_BYTES = 4 << 20


def test_batch_growth_respects_the_memory_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """The model takes as much as one sample, and the peak as much as nine. A fifth of the free memory stays free."""
    monkeypatch.setattr(spare_memory, "peak_bytes", lambda _device: 9 * SAMPLE_BYTES)
    monkeypatch.setattr(spare_memory, "process_bytes", lambda: {"VmRSS": SAMPLE_BYTES})
    assert spare_memory.batch_growth_meter(CPU, sharing=1, budget=14 * SAMPLE_BYTES)() == pytest.approx(12 / 8)
    assert spare_memory.batch_growth_meter(CPU, sharing=1, budget=7 * SAMPLE_BYTES)() == 1


def try_balancing(context: Context, unlike: bool) -> tuple[bool, list[str]]:
    """Return whether this rank's loader supports balancing, and the run's notices."""
    said: list[str] = []
    balance = Dealer(
        "auto",
        rank=context.rank,
        ranks=context.world_size,
        by_length=False,
        notify=lambda event, text: said.append(text),
    )
    data = samples(32)
    sampler = DistributedSampler(data, context.world_size, context.rank)
    loader = DataLoader(data, batch_size=4, sampler=sampler, num_workers=1 + unlike * context.rank)
    for _ in range(2):
        found, _move = balance.wrap_loader(loader, context.group)
    return found is not loader, said


def test_unequal_prefetch_depths_disable_balancing(pool: Pool) -> None:
    assert pool.run(try_balancing, 2, False) == [(True, [])] * 2
    assert pool.run(try_balancing, 2, True) == [(False, [LOADERS_DIFFER])] * 2


def test_equal_machines_skip_computing_speeds_for_the_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(SpeedTracker, "settled_speeds", lambda self: pytest.fail("nobody keeps them"))
    balance = Dealer("auto", rank=0, ranks=2, by_length=False, speed_cache=SpeedCache(["a", "b"]))
    balance.wrap_loader(Loader(Words(), 8, 3, 0, 2, threads=0))
    for step in range(1, 30):
        assert balance.record_step(step, {}, [8.0, 0.01, 0.1, 0.1, 0.01, 0, 0, 0, 16.0] * 2 + [0, 0], left=None) is None
