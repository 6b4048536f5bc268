"""Limits on rebalancing: a memory budget, unequal prefetch depths and ranks of equal speed."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from ranks import Context, Pool
from support.balance_runs import Words
from support.small_runs import samples
from support.tensor_meter import TensorMeter
from trainingkit.data.loader import Loader
from trainingkit.trainer.balance.balancer import BUDGET_WARMUP_STEPS, LOADERS_DIFFER, LoadBalancer, MemoryHeadroom
from trainingkit.trainer.balance.known_speeds import SpeedCache
from trainingkit.trainer.balance.split_policy import BatchSplitPolicy

CPU = torch.device("cpu")
SAMPLE_BYTES = 4 << 20


def test_max_batch_size_respects_the_memory_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """The rank holds eight samples and its budget allows twelve. A fifth of the headroom stays free."""
    meter, module = TensorMeter(), MemoryHeadroom.__module__
    monkeypatch.setattr(f"{module}.peak_bytes", meter.peak_bytes)
    monkeypatch.setattr(f"{module}.process_bytes", lambda: {"VmRSS": meter.live_bytes()})
    memory = MemoryHeadroom(CPU, budget=13 * SAMPLE_BYTES)
    with meter:
        _model = torch.ones(SAMPLE_BYTES, dtype=torch.uint8)
        memory.begin()
        held = torch.ones(8 * SAMPLE_BYTES, dtype=torch.uint8)
    most = [memory.max_batch_size(8) for _ in range(BUDGET_WARMUP_STEPS + 1)]
    assert most == [*[8] * BUDGET_WARMUP_STEPS, 11]
    del held
    meter.reset_peak()  # as a budget does between two looks
    assert memory.max_batch_size(8) == most[-1]


def test_memory_estimate_survives_a_membership_change(monkeypatch: pytest.MonkeyPatch) -> None:
    meter, module = TensorMeter(), MemoryHeadroom.__module__
    monkeypatch.setattr(f"{module}.peak_bytes", meter.peak_bytes)
    monkeypatch.setattr(f"{module}.reset_peak", meter.reset_peak)
    monkeypatch.setattr(f"{module}.process_bytes", lambda: {"VmRSS": meter.live_bytes()})
    old, new = (MemoryHeadroom(CPU, budget=13 * SAMPLE_BYTES) for _ in range(2))
    with meter:
        _model = torch.ones(SAMPLE_BYTES, dtype=torch.uint8)
        old.begin()
        torch.ones(8 * SAMPLE_BYTES, dtype=torch.uint8)
    old.max_batch_size(8)
    LoadBalancer("auto", rank=0, ranks=2, memory=new).take_over(LoadBalancer("auto", rank=0, ranks=3, memory=old))
    new.begin()
    assert [new.max_batch_size(4) for _ in range(BUDGET_WARMUP_STEPS + 1)][-1] == 11


def try_balancing(context: Context, unlike: bool) -> tuple[bool, list[str]]:
    """Return whether this rank's loader supports balancing, and the run's notices."""
    said: list[str] = []
    balance = LoadBalancer(
        "auto", rank=context.rank, ranks=context.world_size, notify=lambda event, text: said.append(text)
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
    monkeypatch.setattr(BatchSplitPolicy, "settled_speeds", lambda self: pytest.fail("nobody keeps them"))
    balance = LoadBalancer("auto", rank=0, ranks=2, speed_cache=SpeedCache(["a", "b"], ""))
    balance.wrap_loader(Loader(Words(), 8, 3, 0, 2, threads=0))
    for step in range(1, 30):
        assert balance.record_step(step, {}, [8.0, 0.01, 0.1, 0.1, 0.01, 16.0] * 2, left=None) is None
