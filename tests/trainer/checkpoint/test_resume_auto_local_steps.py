"""A run that switches to local steps and back resumes exactly from `Kit` snapshots."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Fault, Pool, RankFailed
from support.small_runs import FEATURES, config, digest, events, losses, open_rank
from trainingkit.core import decisions
from trainingkit.recovery import newest_good
from trainingkit.sync.auto.levels import PLAIN, START_CODEC, Level, LevelChange, write_change
from trainingkit.trainer.kit import Kit
from trainingkit_lab.whole_snapshots import load_new

TOTAL = 18
FOUR = Level(START_CODEC, every=4, tau=4)
COURSE = [
    LevelChange(0, Level(START_CODEC), "begin"),
    LevelChange(3, Level(START_CODEC, every=2, tau=1), "test"),
    LevelChange(6, FOUR, "test"),
    LevelChange(14, Level("all|int8(block=64)"), "test"),
]


def write_level_changes(folder: Path) -> str:
    path = folder / "changes.jsonl"
    for change in COURSE:
        write_change(path, change)
    return str(path)


def train(context: Context, folder: str, sync: dict[str, Any], steps: int = TOTAL, every: int = 0) -> dict[str, Any]:
    torch.manual_seed(1)
    model = nn.Sequential(
        nn.Linear(FEATURES, 96), nn.Tanh(), nn.Linear(96, 96), nn.Dropout(0.1), nn.Linear(96, 64), nn.Linear(64, 3)
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    rate = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.8)
    generator = torch.Generator().manual_seed(context.rank)
    data = [(x, (x.sum(dim=1) > 0).long()) for x in torch.randn(5, 4, FEATURES, generator=generator)]
    settings = config(
        run={"steps": steps}, sync={"bucket_mb": 0.02, "islands": "off", **sync}, snapshot={"every": every}
    )
    torch.manual_seed(2 + context.rank)
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings, rate=rate) as kit:
        for batch in kit.batches(data):
            kit._runtime.checkpointer._snapshots.wait()
            context.at_step(kit.step_number + 1)
            kit.step(lambda m, b: nn.functional.cross_entropy(m(b[0]), b[1]), batch)
    return {"model": digest(model.state_dict()), "optimizer": digest(optimizer.state_dict()), "step": kit.step_number}


@pytest.fixture(scope="module")
def sync(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Return sync settings that replay the schedule of level changes."""
    return {"codec": "auto", "replay": write_level_changes(tmp_path_factory.mktemp("course"))}


@pytest.fixture(scope="module")
def straight(pool: Pool, tmp_path_factory: pytest.TempPathFactory, sync: dict[str, Any]) -> tuple[Any, Path]:
    """Train without interruption, and return the ranks' results and the run folder."""
    folder = tmp_path_factory.mktemp("straight")
    return pool.run(train, 2, str(folder), sync), folder


@pytest.fixture(scope="module")
def in_flight(pool: Pool, tmp_path_factory: pytest.TempPathFactory, sync: dict[str, Any]) -> Path:
    """A run that was killed during local steps, with a snapshot of step 8. Tests resume copies of it."""
    folder = tmp_path_factory.mktemp("in_flight") / "run"
    run_and_kill(pool, folder, sync, 10, 8)
    return folder


def run_and_kill(pool: Pool, folder: Path, sync: dict[str, Any], at: int, every: int) -> None:
    """Train on two ranks with a snapshot every `every` steps, and kill both at step `at`."""
    with pytest.raises(RankFailed):
        pool.run(train, 2, str(folder), sync, TOTAL, every, faults=[Fault(r, at, "kill") for r in range(2)])


@pytest.mark.parametrize(("every", "at"), [(2, 4), (5, 6), (8, 12), (16, 18)], ids=["before", "apart", "flies", "back"])
@pytest.mark.long_variants
def test_killed_run_resumes_bitwise(
    pool: Pool, tmp_path: Path, sync: dict[str, Any], straight: tuple[Any, Path], every: int, at: int
) -> None:
    expected, folder = straight
    run_and_kill(pool, tmp_path / "killed", sync, at, every)
    assert pool.run(train, 2, str(tmp_path / "killed"), sync) == expected
    assert expected[0] == expected[1], "back at gradients replicas are one, optimizer included"
    for rank in range(2):
        assert losses(tmp_path / "killed", rank) == losses(folder, rank)


def test_local_step_snapshot_holds_the_global_model_and_gradient_residuals(in_flight: Path) -> None:
    good, _ = newest_good(in_flight / "snapshots")
    assert good is not None and good.step == 8
    found = [load_new(good.path, of=rank)[0] for rank in range(2)]
    name = "2.weight"
    assert torch.equal(found[0][f"model/{name}"].flatten(), found[0][f"sync/agreed/parameters/{name}"])
    own = [found[rank][f"rank-{rank}/sync/local/{name}"] for rank in range(2)]
    assert not torch.equal(own[0], own[1])
    assert bool(found[1][f"rank-1/sync/gradients/own/{name}"].any())


@pytest.mark.parametrize(
    ("ranks", "other"),
    [
        (3, {"codec": "auto"}),
        (1, {"codec": "auto"}),
        (2, {"codec": "auto", "max_every": 1}),
        (2, {"codec": "all|int8(block=64)"}),
        (2, {"codec": "every(3)|all|int4"}),
    ],
    ids=str,
)
@pytest.mark.long_variants
def test_snapshot_resumes_with_other_world_sizes_and_codecs(
    pool: Pool, tmp_path: Path, in_flight: Path, ranks: int, other: dict[str, Any]
) -> None:
    shutil.copytree(in_flight, tmp_path / "run")
    ended = pool.run(train, ranks, str(tmp_path / "run"), other, 24)
    assert len({one["model"] for one in ended}) == 1
    values = losses(tmp_path / "run")
    assert sorted(values) == list(range(1, 25))
    assert (values[24] or 9.0) < (values[1] or 0.0)


@pytest.mark.long
def test_a_run_of_local_steps_resumes_under_auto(pool: Pool, tmp_path: Path) -> None:
    pool.run(train, 2, str(tmp_path), {"codec": "every(3)|all|int4"}, 7, 2)
    ended = pool.run(train, 2, str(tmp_path), {"codec": "auto", "max_every": 4}, 40)
    assert ended[0]["model"] == ended[1]["model"]
    rungs = [row for row in decisions.read(tmp_path / "decisions.jsonl") if row["choice"] == "rung"]
    assert rungs[0]["value"]["codec"] == PLAIN, "the ranks are on one host"
    for row in rungs[1:]:
        told = [text for step, event, text in events(tmp_path) if event == "rung" and step == row["step"]]
        assert told and ("every" in row["value"]) == told[0].startswith("Local steps with every(")
