"""An exchange on GPUs gives the weights, saved states and messages of the same exchange on CPUs, bit for bit."""

from __future__ import annotations

import gc
import math
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from ranks import Context, Pool
from support.compressed_models import INT4, TOPK, digest, gradients
from support.gpu_sync_runs import Run, device_of
from trainingkit import compress
from trainingkit.core.errors import ConfigError
from trainingkit.device import allocated_bytes
from trainingkit.sync import transport
from trainingkit.sync.auto.levels import PLAIN, Level, LevelChange, write_change
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.loop_contract import COMPRESS

DENSE_REPLIES = "stream(4, tau=3, keep=0.5, reply=1)|topk(0.125, chunk=256)|int2"
ISLANDS = [[0, 1], [2, 3]]
DILOCO = f"every(2, tau=1, outer_lr=0.7, outer_momentum=0.9, decay=0.5)|{INT4}"


def train_and_digest(context: Context, kind: str, codec: str, options: dict[str, Any]) -> tuple[str, str]:
    """Train with an unused layer, NaN on one rank and a resume. Return digests of the weights and the state."""
    with closing(Run(context, kind, codec, **options)) as run:
        run.step(0)
        run.step(1, layers=slice(1, None))
        run.backward(2, factor=math.nan if context.rank == 1 else 1.0)
        assert run.sync.local_steps or all(each.isnan().all() for each in gradients(run.model))
        run.sync.abort()
        run.step(3)
        run.sync.load_state_dict(run.sync.state_dict())
        for step in range(4, 11 if codec == "auto" or "adaptive" in options else 5):
            run.step(step)
        run.sync.settle()
        saved = [leaf for leaf in tree_leaves(run.sync.state_dict()) if isinstance(leaf, torch.Tensor)]
        assert saved and all(tensor.is_cpu and tensor.isfinite().all() for tensor in saved)
        return digest(each.cpu() for each in run.model.parameters()), digest(saved)


def check_gpu_matches_cpu(context: Context, codec: str, options: dict[str, Any]) -> str:
    if options.get("residuals") == "host" and context.rank > 0:
        options = {**options, "residuals": "device"}
    found = train_and_digest(context, "cuda", codec, options)
    assert found == train_and_digest(context, "cpu", codec, options)
    return found[0]


def case(name: str, ranks: int, codec: str, **options: Any) -> Any:
    """Return a pytest parameter set that requires `ranks` GPUs."""
    return pytest.param(ranks, codec, options, id=name, marks=pytest.mark.gpu(ranks))


@pytest.mark.parametrize(
    ("ranks", "codec", "options"),
    [
        case("gather", 2, INT4),
        case("sharded-topk", 3, TOPK, warmup_steps=1),
        case("normalised", 3, INT4, normalise=True),
        case("bf16", 2, INT4, dtype=torch.bfloat16),
        case("one-rank-on-host", 2, INT4, residuals="host"),
        case("windows", 2, INT4, residuals=transport.BUDGETED),
        case("windows-bf16-topk", 3, TOPK, dtype=torch.bfloat16, residuals=transport.BUDGETED),
        case("windows-normalised", 3, INT4, normalise=True, residuals=transport.BUDGETED),
        case("islands", 4, INT4, islands=ISLANDS),
        case("one-island-on-host", 4, INT4, islands=ISLANDS, residuals="host"),
        case("local-steps", 3, DILOCO),
        case("local-steps-on-host", 2, DILOCO, residuals="host"),
        case("local-steps-on-islands", 4, DILOCO, islands=ISLANDS),
        case("streaming", 3, "stream(3)"),
        case("sparse streaming", 2, "stream(4, tau=3, keep=0.5)|topk(0.125, chunk=256)|int2"),
    ],
)
def test_compressed_sync_matches_on_gpu_and_cpu(pool: Pool, ranks: int, codec: str, options: dict[str, Any]) -> None:
    assert len(set(pool.run(check_gpu_matches_cpu, ranks, codec, options))) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "codec", "options"),
    [
        case("three-islands", 6, INT4, islands=[*ISLANDS, [4, 5]]),
        case("adaptive", 2, INT4, normalise=True, adaptive=True),
        case("dense replies", 3, DENSE_REPLIES),
        case("dense replies between islands", 6, DENSE_REPLIES, islands=[*ISLANDS, [4, 5]]),
    ],
)
def test_compressed_sync_matches_on_gpu_and_cpu_for_larger_configurations(
    pool: Pool, ranks: int, codec: str, options: dict[str, Any]
) -> None:
    assert len(set(pool.run(check_gpu_matches_cpu, ranks, codec, options))) == 1


def check_islands_with_stored_state(context: Context, room_for_rows: bool) -> str:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transport, "unreserved_bytes", lambda _: 400_000 if room_for_rows else 0)
        with closing(Run(context, "cuda", INT4, islands=ISLANDS)) as run:
            assert ("runs on the CPU" in "".join(run.step(0).events)) != room_for_rows
        return check_gpu_matches_cpu(context, INT4, {"islands": ISLANDS, "normalise": True})


@pytest.mark.gpu(4, simulated=True)
@pytest.mark.parametrize("room_for_rows", [True, False])
def test_islands_compute_on_the_gpu_unless_their_rows_do_not_fit(pool: Pool, room_for_rows: bool) -> None:
    assert len(set(pool.run(check_islands_with_stored_state, 4, room_for_rows))) == 1


def load_on_one_rank(context: Context, kind: str) -> list[str]:
    """Replace a weight between a script's local steps. Return digests of its state dict after each step."""
    digests = []
    with closing(Run(context, kind, DILOCO, contract=COMPRESS)) as run:
        run.sync.follow_script(dist.new_group(backend="gloo"))
        for step in range(5):
            if (step, context.rank) == (1, 1):
                run.model.get_parameter("0.weight").data.fill_(100.0)
            run.step(step)
            digests.append(digest(each.cpu() for each in run.model.state_dict().values()))
        run.sync.settle()
        assert run.model.get_parameter("0.weight").min() > 90.0
    return digests


@pytest.mark.gpu(2)
def test_loading_weights_on_one_rank_gives_equal_results_on_gpu_and_cpu(pool: Pool) -> None:
    assert pool.run(load_on_one_rank, 2, "cuda") == pool.run(load_on_one_rank, 2, "cpu")


@pytest.mark.gpu(2)
def test_compression_level_changes_match_on_gpu_and_cpu(pool: Pool, tmp_path: Any) -> None:
    levels = {0: Level(PLAIN), 1: Level(INT4), 4: Level(INT4, every=2, tau=1), 7: Level(PLAIN), 9: Level(INT4)}
    for step, level in levels.items():
        write_change(tmp_path / "levels", LevelChange(step, level, ""))
    assert len(set(pool.run(check_gpu_matches_cpu, 2, "auto", {"auto": AutoSettings(replay=tmp_path / "levels")}))) == 1


def check_message_replay(context: Context) -> None:
    """Check that a GPU step's recorded messages reproduce its gradients on both the GPU and the CPU."""
    with closing(Run(context, "cuda", INT4)) as run, closing(Run(context, "cpu", INT4)) as on_cpu:
        recorded = []
        run.sync.gradients.tap = lambda messages: recorded.append(replace(messages, rows=messages.rows.clone()))
        run.step(0)
        for sync in (run.sync, on_cpu.sync):
            means = sync.gradients.replay_gradients(recorded)
            assert digest(means[name].cpu() for name, _ in run.model.named_parameters()) == digest(
                each.cpu() for each in gradients(run.model)
            )


@pytest.mark.gpu(2)
def test_recorded_messages_replay_on_both_devices(pool: Pool) -> None:
    pool.run(check_message_replay, 2)


def train_with_low_gpu_memory(context: Context, codec: str) -> tuple[float, list[str]]:
    """Return the GPU bytes per parameter and the notices. Rank 0 is told that its GPU is nearly full."""
    with pytest.MonkeyPatch.context() as patch:
        if context.rank == 0:
            patch.setattr(transport, "unreserved_bytes", lambda _device: 500_000)
        gc.collect()
        device = device_of(context, "cuda")
        before = allocated_bytes(device)
        with closing(Run(context, "cuda", codec)) as run:
            notices = [text for step in range(2) for text in run.step(step).events]
            return (allocated_bytes(device) - before) / sum(p.numel() for p in run.model.parameters()), notices


@pytest.mark.gpu(2)
@pytest.mark.parametrize("codec", [INT4, f"every(2)|{INT4}"])
def test_state_moves_to_the_host_when_memory_is_short(pool: Pool, codec: str) -> None:
    (short, notices), (roomy, no_notices) = pool.run(train_with_low_gpu_memory, 2, codec)
    assert short < 13, "only weights, gradients and DDP's buckets"
    assert roomy > short + 8
    assert notices == no_notices == []


def test_unknown_residual_location_is_refused() -> None:
    with pytest.raises(ConfigError, match="Unknown location for the residuals"):
        compress(torch.nn.Linear(2, 2), residuals="gpu")
