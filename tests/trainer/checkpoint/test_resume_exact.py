"""Resuming is bitwise exact for parameters, buffers, optimizer, schedule, generators and losses."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from crosses import crossed
from ranks import Pool
from support.small_runs import config, losses, open_alone, train, train_rank
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import find

TOTAL = 9
STOPS = [(1, 1, 1), (1, 5, 2), (2, 4, 1), (2, 7, 3), (3, 3, 2)]
"""Ranks, the step of the stop, micro-batches to a step."""


def run(pool: Pool, ranks: int, folder: Path, settings: dict[str, Any], **options: Any) -> list[dict[str, Any]]:
    """Run `train_rank` on each rank, and return the digests of their final states."""
    return pool.run(train_rank, ranks, str(folder), settings, options)


@pytest.mark.parametrize(
    ("loader", "stop"),
    crossed(
        ["shuffled", "listed", "counting"],
        STOPS,
        quick=list(zip(["counting", "shuffled", "shuffled", "listed", "counting"], STOPS, strict=True)),
    ),
)
@pytest.mark.long_variants
def test_resumed_run_matches_an_uninterrupted_run(
    pool: Pool, tmp_path: Path, loader: str, stop: tuple[int, int, int]
) -> None:
    ranks, stop_at, accumulate = stop
    settings = {"run": {"steps": TOTAL}, "step": {"accumulate": accumulate}}
    straight = run(pool, ranks, tmp_path / "straight", settings, loader=loader)
    stopped = run(pool, ranks, tmp_path / "stopped", settings, loader=loader, stop_at=stop_at, stop_rank=ranks - 1)
    assert [(one["step"], one["exit_code"]) for one in stopped] == [(stop_at, 75)] * ranks
    resumed = run(pool, ranks, tmp_path / "stopped", settings, loader=loader)
    assert resumed == straight
    for rank in range(ranks):
        expected = losses(tmp_path / "straight", rank)
        assert losses(tmp_path / "stopped", rank) == expected
        assert sorted(expected) == list(range(1, TOTAL + 1))


def test_comparison_detects_a_different_data_order(pool: Pool, tmp_path: Path) -> None:
    """This shows that the comparison in the other tests can fail."""
    settings = {"run": {"steps": TOTAL}}
    assert run(pool, 1, tmp_path / "a", settings, loader="shuffled") != run(
        pool, 1, tmp_path / "b", settings, loader="listed"
    )


def test_repeated_stops_resume_exactly(tmp_path: Path) -> None:
    settings = config(run={"steps": TOTAL})
    straight = train(open_alone(tmp_path / "straight"), settings, loader="shuffled")
    for stop_at in (2, 3, 6):
        train(open_alone(tmp_path / "stopped"), settings, loader="shuffled", stop_at=stop_at)
    assert train(open_alone(tmp_path / "stopped"), settings, loader="shuffled") == straight


def test_corrupt_snapshot_does_not_count_toward_retention(tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    snapshot = {"every": 2, "keep": 2}
    train(open_alone(tmp_path), config(run={"steps": 4}, snapshot=snapshot), loader="listed")
    shard = next((run.snapshots / "step-00000004").glob("*.safetensors"))
    raw = bytearray(shard.read_bytes())
    raw[-1] ^= 1
    shard.write_bytes(raw)
    train(open_alone(tmp_path), config(run={"steps": 5}, snapshot={**snapshot, "every": 0}), loader="listed")
    assert [(found.step, found.problem) for found in find(run.snapshots)] == [(5, None), (2, None)]


def test_resuming_a_finished_run_changes_nothing(tmp_path: Path) -> None:
    settings = config(run={"steps": 4})
    done = train(open_alone(tmp_path), settings, loader="listed")
    again = train(open_alone(tmp_path), settings, loader="listed")
    assert again == done
    assert sorted(losses(tmp_path)) == [1, 2, 3, 4]


def test_snapshot_frequency_does_not_change_results(tmp_path: Path) -> None:
    plain = train(open_alone(tmp_path / "plain"), config(run={"steps": TOTAL}), loader="shuffled")
    often = config(run={"steps": TOTAL}, snapshot={"every": 1, "keep": 2})
    assert train(open_alone(tmp_path / "often"), often, loader="shuffled") == plain


def test_ranks_hold_the_same_model(pool: Pool, tmp_path: Path) -> None:
    ended = run(pool, 2, tmp_path, {"run": {"steps": 3}}, loader="counting")
    assert ended[0]["model"] == ended[1]["model"]
    assert ended[0]["optimizer"] == ended[1]["optimizer"]
    assert losses(tmp_path, 0) != losses(tmp_path, 1)
