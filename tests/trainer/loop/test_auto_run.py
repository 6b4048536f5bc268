"""A run with the codec "auto" records its level changes, and replaying them is bitwise exact."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.slow_link import pretend_link
from support.small_runs import FEATURES, config, digest, losses, open_rank
from trainingkit.core import decisions
from trainingkit.core.datainfo import DataInfo
from trainingkit.sync.auto.levels import START_CODEC, Level, LevelChange, write_change
from trainingkit.trainer.kit import Kit


def train(context: Context, folder: str, sync: dict[str, Any], steps: int, is_script: bool = False) -> str:
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(FEATURES, 96), nn.Tanh(), nn.Linear(96, 96), nn.Tanh(), nn.Linear(96, 3))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    x = torch.randn(4, FEATURES, generator=torch.Generator().manual_seed(context.rank))
    sync = {"bucket_mb": 0.02, "max_every": 1, **sync}
    settings = config(run={"steps": steps}, sync=sync)
    data = None if is_script else DataInfo("four samples", "custom", "0" * 64, "not stated", 4, 0)
    with (
        pretend_link(context, 2e4),
        Kit(open_rank(context, Path(folder)), model, optimizer, settings, data=data) as kit,
    ):
        for batch in kit.batches([(x, (x.sum(dim=1) > 0).long())]):
            kit.step(lambda m, b: nn.functional.cross_entropy(m(b[0]), b[1]), batch)
    return digest(model.state_dict())


def level_decisions(folder: Path) -> list[dict[str, Any]]:
    """Read the run's logged choices of compression level."""
    return [row for row in decisions.read(folder / "decisions.jsonl") if row["choice"] == "rung"]


def test_level_changes_are_recorded_and_replay_bitwise(pool: Pool, tmp_path: Path) -> None:
    first = pool.run(train, 2, str(tmp_path / "a"), {"codec": "auto"}, 40)
    assert len(set(first)) == 1
    rows = level_decisions(tmp_path / "a")
    assert [row["step"] for row in rows] == [0, 1] and rows[0]["value"]["embeddings"] and rows[0]["value"]["slow_link"]
    assert rows[1]["value"]["hidden"] and "times the speed of the fastest host alone" in rows[1]["reason"]
    assert all(row["reason"] for row in rows)
    replay = {"codec": "auto", "replay": str(tmp_path / "a" / "decisions.jsonl")}
    second = pool.run(train, 2, str(tmp_path / "b"), replay, 40)
    assert second == first
    assert losses(tmp_path / "b") == losses(tmp_path / "a")


def test_auto_does_not_select_overlapped_exchange_for_custom_loops(pool: Pool, tmp_path: Path) -> None:
    pool.run(train, 2, str(tmp_path), {"codec": "auto"}, 3, True)
    assert [bool(row["value"].get("hidden")) for row in level_decisions(tmp_path)] == [False, False]


@pytest.mark.long
def test_resumed_replay_is_bitwise_exact(pool: Pool, tmp_path: Path) -> None:
    changes = tmp_path / "changes.jsonl"
    for change in (
        LevelChange(0, Level(START_CODEC), "begin"),
        LevelChange(3, Level("none"), "test"),
        LevelChange(6, Level("all|int8(block=64)"), "test"),
    ):
        write_change(changes, change)
    replay = {"codec": "auto", "replay": str(changes)}
    whole = pool.run(train, 2, str(tmp_path / "whole"), replay, 9)
    *_, last = (pool.run(train, 2, str(tmp_path / "cut"), replay, steps) for steps in (2, 4, 7, 9))
    assert last == whole


def test_resumed_run_keeps_its_compression_level(pool: Pool, tmp_path: Path, tmp_path_factory: Any) -> None:
    pool.run(train, 2, str(tmp_path), {"codec": "auto"}, 12)
    before = level_decisions(tmp_path)
    resumed = pool.run(train, 2, str(tmp_path), {"codec": "auto"}, 14)
    assert resumed == pool.run(train, 2, str(tmp_path_factory.mktemp("whole")), {"codec": "auto"}, 14)
    text = (tmp_path / "decisions.jsonl").read_text()
    continued = [json.loads(line) for line in text.splitlines() if "rung.continued" in line]
    assert [row["step"] for row in continued] == [12]
    assert level_decisions(tmp_path) == before
