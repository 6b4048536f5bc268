"""Optimizer states that cannot be merged disable local steps on all ranks for the whole run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from ranks import Context, Pool
from support.compressed_models import batch, digest, loss_of, net, wrapped
from support.slow_link import pretend_link
from trainingkit.core.errors import StepError
from trainingkit.sync.auto.levels import START_CODEC, Level, LevelChange, read_changes, write_change
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.build import build_sync
from trainingkit.sync.local_steps.state import outstanding_updates
from trainingkit.sync.synchronizer import Synchronizer

FOUR = Level(START_CODEC, every=4, tau=4)
STEPS = 16


class ListAdamW(torch.optim.AdamW):
    """An optimizer that keeps a list in its state on some ranks, as L-BFGS does."""

    def __init__(self, parameters: Any, *, lists: bool) -> None:
        super().__init__(parameters, lr=0.01)
        self.lists = lists

    def step(self, closure: Any = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        super().step(closure)
        first = self.param_groups[0]["params"][0]
        if self.lists:
            self.state[first].setdefault("old_steps", []).append(1.0)


def step(sync: Any, optimizer: Any, number: int, rank: int) -> None:
    optimizer.zero_grad()
    loss_of(sync.module, batch(number, rank)).backward()
    optimizer.step()
    sync.commit()


def run_steps(sync: Any, optimizer: Any, model: Any, rank: int) -> dict[str, Any]:
    """Train and close `sync`. Return each step's weight digest and whether local steps were active."""
    bits, local_steps = [], []
    for number in range(STEPS):
        step(sync, optimizer, number, rank)
        bits.append(digest(list(model.parameters())))
        local_steps.append(sync.local_steps)
    sync.close()
    return {"bits": bits, "apart": local_steps}


def train_and_replay(context: Context, folder: str, lists_on: list[int]) -> dict[str, Any]:
    """Train on a link that calls for local steps, and then replay the recorded changes."""
    path = Path(folder) / f"decisions-{context.rank}.jsonl"
    model = net()
    optimizer = ListAdamW(model.parameters(), lists=context.rank in lists_on)
    with pretend_link(context, 1e3):
        settings = AutoSettings(max_every=4, max_ratio=8.0)
        sync: Any = build_sync(wrapped(model), "auto", auto=settings, optimizer=optimizer)
        whole = run_steps(sync, optimizer, model, context.rank)
    for change in sync.policy.changes:
        write_change(path, change)
    state, changes = sync.policy.state_dict(), read_changes(path)
    model = net()
    optimizer = ListAdamW(model.parameters(), lists=context.rank in lists_on)
    sync = build_sync(wrapped(model), "auto", auto=AutoSettings(replay=path), optimizer=optimizer)
    again = run_steps(sync, optimizer, model, context.rank)
    return {"whole": whole, "again": again, "changes": changes, "state": state}


@pytest.mark.parametrize("lists_on", [[0, 1], [1], [0]], ids=["both", "one", "zero"])
@pytest.mark.long_variants
def test_auto_avoids_local_steps_with_unmergeable_optimizers(pool: Pool, lists_on: list[int], tmp_path: Path) -> None:
    """The refusal is logged once, and a replay is bitwise equal."""
    one, other = pool.run(train_and_replay, 2, str(tmp_path), lists_on)
    assert one == other
    assert not any(one["whole"]["apart"])
    _, last = one["changes"]
    assert (last.step, last.level) == (1, Level(START_CODEC))
    assert last.reason.startswith(
        "no local steps in this run, because the optimizer states could not be merged afterwards. "
    )
    assert f"(optimizer.state[0].old_steps: list on rank {lists_on[0]}" in last.reason
    assert one["again"] == one["whole"] and one["state"]["together"]


def test_auto_uses_local_steps_with_mergeable_optimizers(pool: Pool, tmp_path: Path) -> None:
    one, other = pool.run(train_and_replay, 2, str(tmp_path), [])
    assert one["whole"]["apart"] == other["whole"]["apart"] == [True] * STEPS
    assert [change.level for change in one["changes"]] == [
        Level(START_CODEC),
        Level(START_CODEC, every=4, tau=3, streams=True, keep=0.5),
    ]
    assert one["again"] == one["whole"] and not one["state"]["together"]


def build_replay(
    context: Context, folder: str, changes: list[LevelChange], lists_at: int
) -> tuple[Any, ListAdamW, Synchronizer]:
    """Build a model, an optimizer and a synchronizer that replays `changes`. Rank `lists_at` gets list state."""
    path = Path(folder) / f"decisions-{context.rank}.jsonl"
    path.unlink(missing_ok=True)
    for change in changes:
        write_change(path, change)
    model = net()
    optimizer = ListAdamW(model.parameters(), lists=context.rank == lists_at)
    sync = build_sync(wrapped(model), "auto", auto=AutoSettings(replay=path), optimizer=optimizer)
    assert isinstance(sync, Synchronizer)
    return model, optimizer, sync


def enter_local_steps(context: Context, folder: str) -> dict[str, Any]:
    """Replay level changes that start local steps, recorded with another optimizer."""
    changes = [
        LevelChange(0, Level(START_CODEC), "begin"),
        LevelChange(3, FOUR, "test"),
        LevelChange(8, Level(START_CODEC), "test"),
    ]
    model, optimizer, sync = build_replay(context, folder, changes, lists_at=1)
    for number in range(2):
        step(sync, optimizer, number, context.rank)
    text = ""
    try:
        step(sync, optimizer, 2, context.rank)
    except StepError as error:
        text = str(error)
    found = {"text": text, "bits": digest(list(model.parameters())), "apart": sync.local_steps}
    sync.close()
    return found


def test_unreplayable_change_is_refused_before_local_steps_start(pool: Pool, tmp_path: Path) -> None:
    one, other = pool.run(enter_local_steps, 2, str(tmp_path))
    assert one == other and not one["apart"]
    assert "optimizer.state[0].old_steps" in one["text"] and "list on rank 1" in one["text"]


def leave_local_steps(context: Context, folder: str) -> dict[str, Any]:
    """Add lists to the optimizer state during local steps, which blocks the switch back, and remove them later."""
    changes = [
        LevelChange(0, Level(START_CODEC), "begin"),
        LevelChange(2, FOUR, "test"),
        LevelChange(6, Level(START_CODEC), "test"),
    ]
    model, optimizer, sync = build_replay(context, folder, changes, lists_at=-1)
    for number in range(5):
        step(sync, optimizer, number, context.rank)
    optimizer.lists = context.rank == 1
    assert sync.local is not None
    texts, bits = [], []
    with pytest.raises(StepError) as caught:
        step(sync, optimizer, 5, context.rank)
    state = sync.state_dict()
    for _ in range(2):
        texts.append(str(caught.value))
        bits.append(digest(list(model.parameters())))
        with pytest.raises(StepError) as caught:
            sync.begin()
    optimizer.state[optimizer.param_groups[0]["params"][0]].pop("old_steps", None)
    settled = {name: p.detach().flatten().clone() for name, p in model.named_parameters()}
    sync.begin()
    now = {name: p.detach().flatten().clone() for name, p in model.named_parameters()}
    local_steps = sync.local_steps
    sync.close()
    return {"texts": texts, "bits": bits, "state": state, "settled": settled, "now": now, "apart": local_steps}


def test_retried_switch_applies_residuals_once(pool: Pool, tmp_path: Path) -> None:
    """A refused switch to gradients keeps the residuals, and the successful retry applies them."""
    ended = pool.run(leave_local_steps, 2, str(tmp_path))
    missing = outstanding_updates([one["state"] for one in ended])
    assert sum(float(values.abs().sum()) for values in missing.values()) > 0.1, "the test says something"
    for one in ended:
        assert one["texts"] == ended[0]["texts"] and one["bits"] == [ended[0]["bits"][0]] * 2 and not one["apart"]
        for name, values in missing.items():
            wanted = one["settled"][name].double() - values
            assert (one["now"][name] - wanted).abs().max() <= 2**-7 * values.abs().max() + 1e-6
