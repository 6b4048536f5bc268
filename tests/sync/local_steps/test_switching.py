"""Switching between gradient exchange and local steps keeps ranks equal, loses no update and is reproducible."""

from __future__ import annotations

import copy
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest
import torch

from ranks import Context, Pool
from support.compressed_models import batch, digest, loss_of, net, wrapped
from support.slow_link import pretend_link
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.levels import PLAIN, START_CODEC, Level, LevelChange, read_changes, write_change
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.build import build_sync
from trainingkit.sync.synchronizer import Synchronizer

STEPS = 30
TWO, FOUR = Level(START_CODEC, every=2, tau=1), Level(START_CODEC, every=4, tau=4)
COURSE = [
    LevelChange(0, Level(START_CODEC), "begin"),
    LevelChange(3, TWO, "test"),
    LevelChange(8, FOUR, "test"),
    LevelChange(18, Level(PLAIN), "test"),
    LevelChange(20, Level("all|int3(block=64)", normalise=True), "test"),
    LevelChange(24, FOUR, "test"),
]


def build_replay(context: Context, changes: list[LevelChange], folder: str) -> tuple[Any, Any, Synchronizer]:
    """Build a model, an optimizer and a synchronizer that replays the given level changes."""
    path = Path(folder) / f"decisions-{context.rank}.jsonl"
    path.unlink(missing_ok=True)
    for change in changes:
        write_change(path, change)
    model = net()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    sync = build_sync(wrapped(model), "auto", auto=AutoSettings(replay=path), optimizer=optimizer)
    assert isinstance(sync, Synchronizer)
    return model, optimizer, sync


def step(model: Any, optimizer: Any, sync: Any, number: int, rank: int, *, uneven: float = 1.0) -> None:
    sync.weight = 1.0 + uneven * rank
    optimizer.zero_grad()
    loss_of(sync.module, batch(number, rank)).backward()
    optimizer.step()
    sync.commit()


def replay_levels(context: Context, changes: list[LevelChange], folder: str) -> dict[str, Any]:
    """Train through the level changes. Return per-step model and optimizer digests, modes and bytes sent."""
    model, optimizer, sync = build_replay(context, changes, folder)
    models, optimizers, local_steps, sent = [], [], [], []
    for number in range(STEPS):
        step(model, optimizer, sync, number, context.rank)
        with sync.global_weights():
            models.append(digest(list(model.parameters())))
        own = [value for entry in optimizer.state_dict()["state"].values() for value in entry.values()]
        optimizers.append(digest(own))
        local_steps.append(sync.local_steps)
        sent.append(sync.stats()["sent_bytes"])
    sync.settle()
    models.append(digest(list(model.parameters())))
    sync.close()
    return {"models": models, "optimizers": optimizers, "apart": local_steps, "sent": sent}


@pytest.mark.parametrize("ranks", [pytest.param(2, marks=pytest.mark.slow), 3])
def test_mode_switches_keep_ranks_equal_and_are_reproducible(pool: Pool, ranks: int, tmp_path: Path) -> None:
    ended = pool.run(replay_levels, ranks, COURSE, str(tmp_path))
    assert all(one["models"] == ended[0]["models"] for one in ended), "the shared weights are equal"
    for number in range(STEPS):
        local_steps = 3 <= number + 1 < 18 or number + 1 >= 24
        assert ended[0]["apart"][number] == local_steps
        assert local_steps or len({one["optimizers"][number] for one in ended}) == 1, "replicas have one optimizer"
    assert ended[0]["optimizers"][9] != ended[1]["optimizers"][9], "where ranks take local steps each has its own"
    assert ended[0]["sent"][2] == ended[0]["sent"][3], "a step between two rounds sends nothing"
    again = pool.run(replay_levels, ranks, COURSE, str(tmp_path))
    for key in ("models", "optimizers", "apart"):
        assert [one[key] for one in again] == [one[key] for one in ended]


CUTS = (2, 3, 6, 9, 13, 18, 27)
"""In each of the modes, with a round on its way, and where one mode has just begun."""


def train_with_resumes(context: Context, folder: str, cuts: Collection[int]) -> list[str]:
    """Return a digest of this rank's model after each step. At each cut, rebuild everything from the state."""
    model, optimizer, sync = build_replay(context, COURSE, folder)
    digests = []
    for number in range(STEPS):
        if number in cuts:
            state = sync.state_dict()
            parameters = {name: values.clone() for name, values in model.state_dict().items()}
            moments = copy.deepcopy(optimizer.state_dict())
            sync.close()
            model, optimizer, sync = build_replay(context, COURSE, folder)
            model.load_state_dict(parameters)
            optimizer.load_state_dict(moments)
            sync.load_state_dict(state)
        step(model, optimizer, sync, number, context.rank)
        digests.append(digest(list(model.parameters())))
    sync.close()
    return digests


@pytest.mark.long
def test_resume_across_mode_switches_is_bitwise_exact(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(train_with_resumes, 2, str(tmp_path), CUTS) == pool.run(train_with_resumes, 2, str(tmp_path), ())


def switch_to_gradients(context: Context, folder: str) -> dict[str, Any]:
    """Take one local step and switch back to gradients. Return the models and moments before and after."""
    model, optimizer, sync = build_replay(
        context, [LevelChange(0, Level(START_CODEC), "begin"), LevelChange(2, FOUR, "test")], folder
    )
    for number in range(2):
        step(model, optimizer, sync, number, context.rank, uneven=0.0)
    found: dict[str, Any] = {"begin": [parameter.detach().clone() for parameter in model.parameters()]}
    step(model, optimizer, sync, 2, context.rank, uneven=0.0)
    for when in ("own", "agreed"):
        found[when] = [parameter.detach().clone() for parameter in model.parameters()]
        found[f"{when}_moments"] = [entry["exp_avg_sq"].clone() for entry in optimizer.state.values()]
        found[f"{when}_steps"] = [float(entry["step"]) for entry in optimizer.state.values()]
        if when == "own":
            optimizer.state[next(iter(model.parameters()))]["step"] += context.rank
            sync.detach()
    sync.close()
    return found


def test_switching_back_to_gradients_keeps_all_local_updates(pool: Pool, tmp_path: Path) -> None:
    """The last round is sent in int4 and its residuals in bf16, so only bf16 rounding is lost."""
    one, other = pool.run(switch_to_gradients, 2, str(tmp_path))
    for number, begin in enumerate(one["begin"]):
        assert torch.equal(one["agreed"][number], other["agreed"][number])
        mean = (one["own"][number] + other["own"][number]) / 2.0
        assert (one["agreed"][number] - mean).abs().max() <= 4e-3 * (mean - begin).abs().max()
    for mine, theirs, agreed in zip(one["own_moments"], other["own_moments"], one["agreed_moments"], strict=True):
        torch.testing.assert_close(agreed, (mine + theirs) / 2, rtol=2**-7, atol=0.0)
    assert one["agreed_steps"] == other["agreed_steps"] == one["own_steps"], "counters are rank 0's"


def train_auto_on_slow_link(context: Context, embeddings: bool) -> dict[str, Any]:
    """Return the level changes, a digest of the shared weights and the timing measurements."""
    model = net()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with pretend_link(context, 1e3) as measured:
        settings = AutoSettings(max_every=4, max_ratio=8.0)
        sync: Any = build_sync(wrapped(model), "auto", auto=settings, optimizer=optimizer, embeddings=embeddings)
        by_step = {}
        for number in range(18):
            step(model, optimizer, sync, number, context.rank)
            if measured:
                by_step[number + 1] = measured.pop()
    with sync.global_weights():
        bits = digest(list(model.parameters()))
    sync.close()
    return {"changes": sync.policy.changes, "bits": bits, "measured": by_step}


@pytest.mark.parametrize("streams", [False, True])
def test_policy_gets_timings_once_per_sync_round_after_warmup(pool: Pool, streams: bool) -> None:
    one, other = pool.run(train_auto_on_slow_link, 2, streams)
    assert (one["changes"], one["bits"]) == (other["changes"], other["bits"])
    assert [(change.step, change.level.every) for change in one["changes"]] == [(0, 1), (1, 4)]
    timed = {step: seen for step, seen in one["measured"].items() if seen.window_s > 0}
    assert list(timed) == ([1, 2, 3, 4, 5, 6, 9, 12, 15, 18] if streams else [1, 2, 3, 4, 5, 6, 9, 13, 17])
    assert all(seen.tokens == 1.0 for seen in timed.values()) and any(
        timed[step].rate > 0.0 for step in timed if step > 15
    )


def test_mode_switches_round_trip(tmp_path: Path) -> None:
    path = tmp_path / "decisions.jsonl"
    for change in COURSE:
        write_change(path, change)
    assert read_changes(path) == COURSE


def replay_without_optimizer(context: Context, folder: str) -> str:
    """Return the error from replaying a switch to local steps without passing the optimizer."""
    path = Path(folder) / f"decisions-{context.rank}.jsonl"
    write_change(path, COURSE[0])
    write_change(path, COURSE[1])
    try:
        build_sync(wrapped(net()), "auto", auto=AutoSettings(replay=path))
    except ConfigError as error:
        return str(error)
    return ""


def test_replaying_local_steps_requires_the_optimizer(pool: Pool, tmp_path: Path) -> None:
    text = pool.run(replay_without_optimizer, 2, str(tmp_path))[0]
    assert "sync.replay" in text and str(TWO) in text and "next step" in text
