"""Compare `sync_footprint` with live tensor storage, and check that saving memory changes no result."""

from __future__ import annotations

import contextlib
import gc
import math
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef

from ranks import Context, Pool
from ranks.polling import until
from support.compressed_models import INT4, batch, digest, gradients, loss_of, net
from support.gpu_sync_runs import Run
from trainingkit.sync import footprint
from trainingkit.sync.auto.levels import PLAIN, Level, LevelChange, write_change
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.build import build_sync
from trainingkit.sync.build_local import build_local_steps
from trainingkit.sync.contract import Sync
from trainingkit.sync.footprint import SyncedParameters, sync_footprint
from trainingkit.sync.gradients.step_ddp import StepDDP, backward, wrap_in_ddp

WIDTH, LAYERS, BUCKET_MB = 192, 12, 0.1
MATRIX = WIDTH * WIDTH
ELEMENTS = LAYERS * MATRIX
SLACK = 4096
"""Bytes for headers, flags and counters."""


class Allocations:
    """Tracks the storages that torch's factory functions create. Unlike a dispatch mode, it sees all threads."""

    def __init__(self) -> None:
        self.peak = self.fp32_peak = 0
        self._storages: list[tuple[StorageWeakRef, int, torch.dtype]] = []
        self._lock = threading.Lock()

    def live(self, dtype: torch.dtype | None = None) -> int:
        """Return the tracked bytes that are still allocated, optionally for one dtype."""
        return sum(size for storage, size, kind in self._storages if dtype in (None, kind) and not storage.expired())

    def wait_for(self, expected: int) -> None:
        """Wait until this many bytes are live. Background threads drop their references just after a step."""
        until(lambda: 0 <= self.live() - expected <= SLACK, deadline_s=30, what=f"{expected} bytes, from {self.live()}")

    def create(self, factory: Callable[..., torch.Tensor], *args: Any, **kwargs: Any) -> torch.Tensor:
        """Call a tensor factory, track the new storage and update the peaks."""
        tensor = factory(*args, **kwargs)
        with self._lock:
            kept = [each for each in self._storages if not each[0].expired()]
            self._storages = [*kept, (StorageWeakRef(tensor.untyped_storage()), tensor.nbytes, tensor.dtype)]
            self.peak, self.fp32_peak = max(self.peak, self.live()), max(self.fp32_peak, self.live(torch.float32))
        return tensor


@contextlib.contextmanager
def track_allocations() -> Iterator[Allocations]:
    """Track allocations without the garbage collector, which the trainer freezes."""
    allocations = Allocations()
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        for name in ("empty", "zeros", "ones", "empty_like", "zeros_like"):
            patch.setattr(torch, name, partial(allocations.create, getattr(torch, name)))
        patch.setattr(footprint, "RECOMPUTE_ELEMENTS", ELEMENTS)
        if gc.isenabled():
            gc.disable()
            stack.callback(gc.enable)
        yield allocations


def make_model_and_optimizer(dtype: torch.dtype = torch.float32) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))).to(dtype)
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def step(sync: Sync, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()
    sync.begin()
    backward(sync.module, torch.stack([each.square().sum() for each in sync.module.parameters()]).sum())
    optimizer.step()
    sync.commit()


def collect_tensors(state: Any, path: str = "") -> dict[str, torch.Tensor]:
    """Return the tensors of a nested state, keyed by path."""
    if isinstance(state, torch.Tensor):
        return {path: state}
    items = state.items() if isinstance(state, dict) else enumerate(state) if isinstance(state, list | tuple) else ()
    return {name: each for key, value in items for name, each in collect_tensors(value, f"{path}/{key}").items()}


def check_footprint(context: Context, codec: str, dtype: torch.dtype, normalise: bool) -> None:
    """Check bounds that hold under any thread schedule.

    The state and the buffers that every schedule needs already exceed the lower bound. The upper bounds cover all
    buckets in flight, one bucket's temporaries per stage, and one finished collective on each of Gloo's threads.
    """
    model, optimizer = make_model_and_optimizer(dtype)
    if codec.startswith("every"):
        build = partial(build_local_steps, model, optimizer, codec, group=context.group, bucket_mb=BUCKET_MB)
    else:
        build = partial(build_sync, wrap_in_ddp(model, context.group, bucket_mb=BUCKET_MB, kind=StepDDP), codec)
    with track_allocations() as allocations, contextlib.closing(build(embeddings=True, normalise=normalise)) as sync:
        sizes = SyncedParameters(ELEMENTS, 0, MATRIX, dtype.itemsize)
        expected = sync_footprint(codec, sizes, context.world_size, normalise=normalise, bucket_mb=BUCKET_MB)
        allocations.peak = allocations.fp32_peak = 0
        step(sync, optimizer)
        allocations.wait_for(expected.state)
        step(sync, optimizer)
        assert sum(each.nbytes for each in collect_tensors(sync.state_views()).values()) == expected.saved
        assert allocations.fp32_peak <= expected.state + expected.working + SLACK
        assert 0.75 * expected.peak <= allocations.peak <= expected.peak + SLACK
        sync.settle()
        allocations.wait_for(expected.state)
        views, again, copies = (collect_tensors(get()) for get in (sync.state_views, sync.state_views, sync.state_dict))
        assert digest(views) == digest(copies)
        assert all(views[name].data_ptr() == again[name].data_ptr() != copies[name].data_ptr() for name in views)


@pytest.mark.parametrize(
    ("codec", "ranks", "dtype", "normalise"),
    [
        ("none", 2, torch.float32, False),
        (INT4, 2, torch.float32, False),
        (INT4, 2, torch.bfloat16, False),
        (INT4, 3, torch.float32, True),
        ("every(2)", 2, torch.float32, False),
        ("every(2, tau=1, outer_momentum=0.5)", 3, torch.bfloat16, False),
    ],
)
def test_footprint_matches_live_storage(
    pool: Pool, codec: str, ranks: int, dtype: torch.dtype, normalise: bool
) -> None:
    pool.run(check_footprint, ranks, codec, dtype, normalise)


def check_switching(context: Context) -> None:
    """Check the allocated bytes per parameter as the run switches between int4, local steps and no compression."""
    path = context.tmp / f"decisions-{context.rank}.jsonl"
    for start, level in ((0, Level(INT4)), (2, Level(INT4, every=2, tau=1)), (4, Level(INT4)), (5, Level(PLAIN))):
        write_change(path, LevelChange(start, level, "test"))
    model, optimizer = make_model_and_optimizer()
    ddp = wrap_in_ddp(model, context.group, bucket_mb=BUCKET_MB, kind=StepDDP)
    sync = build_sync(ddp, "auto", auto=AutoSettings(replay=path), optimizer=optimizer, embeddings=True)
    with track_allocations() as allocations, contextlib.closing(sync):
        for bytes_per_parameter in (8, 12, 12, 4, 8, 0):
            step(sync, optimizer)
            allocations.wait_for(bytes_per_parameter * ELEMENTS)


def test_switching_frees_the_previous_mode(pool: Pool) -> None:
    pool.run(check_switching, 2)


def check_islands(context: Context) -> None:
    """Check that an exchange between two islands keeps 8 bytes per parameter allocated."""
    model, optimizer = make_model_and_optimizer()
    sync = build_sync(
        wrap_in_ddp(model, context.group, bucket_mb=BUCKET_MB, kind=StepDDP), INT4, islands=[[0, 1], [2, 3]]
    )
    with track_allocations() as allocations, contextlib.closing(sync):
        step(sync, optimizer)
        allocations.wait_for(8 * ELEMENTS)


def test_islands_hold_only_residuals_between_steps(pool: Pool) -> None:
    pool.run(check_islands, 4)


def run_non_finite_rounds(
    context: Context, kind: str, dtype: torch.dtype, threshold: float
) -> list[tuple[str, int, int]]:
    """Return each round's state digest, bytes and event count. Rank 1 has one NaN update and one Inf residual."""
    history = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(footprint, "RECOMPUTE_ELEMENTS", threshold)
        with contextlib.closing(Run(context, kind, "every(1, outer_momentum=0.5, decay=0.9)", dtype=dtype)) as run:
            for number in range(5):
                if (context.rank, number) == (1, 3):
                    run.sync.local.fragments[0].buckets[-1].parts[0].residuals.own[:1].fill_(math.inf)
                stats = run.step(number, factor=math.nan if (context.rank, number) == (1, 1) else 1.0)
                history.append((digest(collect_tensors(run.sync.state_dict())), stats.wire_bytes, len(stats.events)))
    return history


@pytest.mark.parametrize(
    ("kind", "ranks", "dtype"),
    [
        ("cpu", 2, torch.float32),
        ("cpu", 3, torch.bfloat16),
        pytest.param("cuda", 2, torch.float32, marks=pytest.mark.gpu(2)),
    ],
)
def test_sync_rounds_match_with_recomputed_and_stored_updates(
    pool: Pool, kind: str, ranks: int, dtype: torch.dtype
) -> None:
    recomputed = pool.run(run_non_finite_rounds, ranks, kind, dtype, 0)
    assert recomputed == pool.run(run_non_finite_rounds, ranks, kind, dtype, math.inf)
    assert [events for _, _, events in recomputed[1]] == [0, 1, 0, 1, 0]


def accumulate(context: Context, bucket_views: bool) -> tuple[list[str], float]:
    """Accumulate gradients for two steps. Return their digests, and their total storage relative to the model's."""
    model = net()
    ddp = wrap_in_ddp(model, context.group, bucket_mb=0.05, kind=StepDDP, bucket_views=bucket_views)
    assert not gradients(model)
    means, seen = [], []
    for last_layers in (model, nn.Sequential(*list(model.children())[:4])):
        model.zero_grad()
        for number in range(2):
            with ddp.no_sync():
                backward(ddp, loss_of(model, batch(number, context.rank)))
            seen += gradients(model)
        backward(ddp, last_layers(batch(2, context.rank)).square().mean())
        seen += gradients(model)
        means.append(digest(gradients(model)))
    storages = {each.untyped_storage().data_ptr(): each.untyped_storage().nbytes() for each in seen}
    return means, sum(storages.values()) / sum(each.nbytes for each in model.parameters())


@pytest.mark.parametrize("ranks", [2, 3])
def test_accumulating_gradients_in_the_buckets_is_bitwise_exact(pool: Pool, ranks: int) -> None:
    assert pool.run(accumulate, ranks, True) == [(means, 1.0) for means, _ in pool.run(accumulate, ranks, False)]
