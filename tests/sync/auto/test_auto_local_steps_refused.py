"""Optimizers that could never become one again keep ranks from going apart, on all alike and for the whole run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from test_auto_local_steps import ApartPlant, load

from ranks import Context, Pool
from support.compressed_models import batch, digest, loss_of, net, wrapped
from trainingkit.core.errors import StepError
from trainingkit.sync.auto.controller import LOCAL_STEPS_MARGIN, REQUESTED_LOCAL_STEPS_MARGIN, Controller
from trainingkit.sync.auto.forecast import SLACK, forecast, pick_least_lossy
from trainingkit.sync.auto.levels import START_CODEC, Level, LevelChange, read_changes, released_levels, write_change
from trainingkit.sync.auto.measurement import Measurement
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.build import build_sync
from trainingkit.sync.local_steps.state import outstanding_updates
from trainingkit.sync.local_steps.switching import SwitchingSync

TWO, FOUR = Level(START_CODEC, every=2, tau=1), Level(START_CODEC, every=4, tau=4)
OFFERED = Level(START_CODEC, every=4, tau=1)
INT3 = Level("all|int3(block=64)", normalise=True)
STEPS = 16


class Listed(torch.optim.AdamW):
    """Keeps a list of what it was, as L-BFGS does; on some ranks."""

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


def walked(sync: Any, optimizer: Any, model: Any, rank: int) -> dict[str, Any]:
    bits, local_steps = [], []
    for number in range(STEPS):
        step(sync, optimizer, number, rank)
        bits.append(digest(list(model.parameters())))
        local_steps.append(sync.local_steps)
    sync.close()
    return {"bits": bits, "apart": local_steps}


def wanted(context: Context, folder: str, lists_on: list[int], before: str) -> dict[str, Any]:
    """The controller wants to go apart at steps 7 and 12; then the changes that it wrote down are repeated."""
    path = Path(folder) / f"decisions-{context.rank}.jsonl"
    path.unlink(missing_ok=True)
    model = net()
    optimizer = Listed(model.parameters(), lists=context.rank in lists_on)
    sync: Any = build_sync(wrapped(model), "auto", auto=AutoSettings(max_every=4), optimizer=optimizer)
    policy, controller = sync.gradients.policy, sync.gradients.policy._controller
    names = [str(level) for level in controller.levels]
    course = {2: before, 7: str(OFFERED), 12: str(TWO)}

    def observe(number: int, seen: Any) -> Any:
        target = names.index(course.get(number, str(controller.level)))
        open_ = target != controller.index and controller._is_allowed(target)
        return controller._change(number, target, "as the script says") if open_ else None

    controller.observe = observe
    write_change(path, policy.changes[0])
    policy.on_change = lambda change: write_change(path, change)
    whole = walked(sync, optimizer, model, context.rank)
    state, changes = policy.state_dict(), read_changes(path)
    model = net()
    optimizer = Listed(model.parameters(), lists=context.rank in lists_on)
    sync = build_sync(wrapped(model), "auto", auto=AutoSettings(replay=path), optimizer=optimizer)
    again = walked(sync, optimizer, model, context.rank)
    return {"whole": whole, "again": again, "changes": changes, "state": state["controller"]}


@pytest.mark.parametrize(
    ("lists_on", "before"), [([0, 1], START_CODEC), ([1], str(INT3)), ([0], str(INT3))], ids=["both", "one", "zero"]
)
@pytest.mark.long_variants
def test_auto_stays_with_gradients_where_there_is_no_way_back(
    pool: Pool, lists_on: list[int], before: str, tmp_path: Path
) -> None:
    """It is asked once, written down once, and a replay comes to the same bits."""
    one, other = pool.run(wanted, 2, str(tmp_path), lists_on, before)
    assert one == other
    assert not any(one["whole"]["apart"])
    last = one["changes"][-1]
    assert (last.step, str(last.level)) == (7, before)
    assert last.reason.startswith(
        "no local steps in this run, because the optimizer states could not be merged afterwards. "
    )
    assert f"(optimizer.state[0].old_steps: list on rank {lists_on[0]}" in last.reason
    assert [change.step for change in one["changes"]] == ([0, 7] if before == START_CODEC else [0, 2, 7])
    assert one["again"] == one["whole"]
    assert one["state"]["together"] and one["state"]["rung"] == before


def test_auto_goes_where_there_is_a_way_back(pool: Pool, tmp_path: Path) -> None:
    one, other = pool.run(wanted, 2, str(tmp_path), [], START_CODEC)
    assert one["whole"]["apart"] == other["whole"]["apart"] == [number + 1 >= 7 for number in range(STEPS)]
    assert [str(change.level) for change in one["changes"]] == [START_CODEC, str(OFFERED), str(TWO)]
    assert not one["state"]["together"]


def repeated(
    context: Context, folder: str, changes: list[LevelChange], lists_at: int
) -> tuple[Any, Listed, SwitchingSync]:
    path = Path(folder) / f"decisions-{context.rank}.jsonl"
    path.unlink(missing_ok=True)
    for change in changes:
        write_change(path, change)
    model = net()
    optimizer = Listed(model.parameters(), lists=context.rank == lists_at)
    sync = build_sync(wrapped(model), "auto", auto=AutoSettings(replay=path), optimizer=optimizer)
    assert isinstance(sync, SwitchingSync)
    return model, optimizer, sync


def out(context: Context, folder: str) -> dict[str, Any]:
    """Moves of a run with another optimizer lead apart."""
    changes = [
        LevelChange(0, Level(START_CODEC), "begin"),
        LevelChange(3, FOUR, "test"),
        LevelChange(8, Level(START_CODEC), "test"),
    ]
    model, optimizer, sync = repeated(context, folder, changes, lists_at=1)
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


def test_moves_that_cannot_be_repeated_are_refused_before_ranks_part(pool: Pool, tmp_path: Path) -> None:
    one, other = pool.run(out, 2, str(tmp_path))
    assert one == other and not one["apart"]
    assert "optimizer.state[0].old_steps" in one["text"] and "list on rank 1" in one["text"]


def back(context: Context, folder: str) -> dict[str, Any]:
    """Lists come up while ranks take local steps, so that the way back is barred; later they are gone."""
    changes = [
        LevelChange(0, Level(START_CODEC), "begin"),
        LevelChange(2, FOUR, "test"),
        LevelChange(6, Level(START_CODEC), "test"),
    ]
    model, optimizer, sync = repeated(context, folder, changes, lists_at=-1)
    for number in range(5):
        step(sync, optimizer, number, context.rank)
    optimizer.lists = context.rank == 1
    assert sync.rounds is not None
    texts, bits = [], []
    with pytest.raises(StepError) as caught:
        step(sync, optimizer, 5, context.rank)
    state = sync.rounds.state_dict()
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


def test_who_tries_again_pays_once(pool: Pool, tmp_path: Path) -> None:
    """A way back that was refused leaves the model settled and everything owed; the one that is free pays it."""
    ended = pool.run(back, 2, str(tmp_path))
    missing = outstanding_updates([one["state"] for one in ended])
    assert sum(float(values.abs().sum()) for values in missing.values()) > 0.1, "the test says something"
    for one in ended:
        assert one["texts"] == ended[0]["texts"] and one["bits"] == [ended[0]["bits"][0]] * 2 and not one["apart"]
        for name, values in missing.items():
            wanted = one["settled"][name].double() - values
            assert (one["now"][name] - wanted).abs().max() <= 2**-7 * values.abs().max() + 1e-6


class Refused(ApartPlant):
    """A job whose optimizer cannot go apart."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.refused = 0
        observe = self.controller.observe

        def asked(step: int, seen: Measurement) -> LevelChange | None:
            change = observe(step, seen)
            if change is None or not change.level.local_steps:
                return change
            self.refused += 1
            return self.controller.forbid_local_steps(step, "no way back")

        self.controller.observe = asked  # pyright: ignore[reportAttributeAccessIssue]


def best_of_gradients(plant: ApartPlant) -> Level:
    allowed = [level for level in released_levels(1) if level.ratio <= 10.0]
    times = [forecast(plant.window, plant.link, load(level)).step_s for level in allowed]
    return allowed[pick_least_lossy(times, slack=SLACK)]


@pytest.mark.parametrize(
    ("mbit", "worth"),
    [
        (10.0, LOCAL_STEPS_MARGIN),
        (25.0, LOCAL_STEPS_MARGIN),
        (25.0, REQUESTED_LOCAL_STEPS_MARGIN),
        (60.0, REQUESTED_LOCAL_STEPS_MARGIN),
    ],
)
def test_the_controller_asks_once_and_goes_on_among_gradients(mbit: float, worth: float) -> None:
    plant = Refused(mbit, worth=worth)
    plant.run(100)
    assert plant.refused == 1 and not any(change.level.local_steps for change in plant.changes)
    assert plant.controller.settled and plant.controller.level == best_of_gradients(plant), plant.changes
    plant.loss = 300.0
    plant.run(6)
    assert plant.refused == 1 and not plant.controller.level.local_steps


def at(level: Level, **state: Any) -> Controller:
    controller = Controller(released_levels(4), shared=1.0, max_ratio=10.0, min_density=0.05)
    controller.load_state_dict({"rung": str(level), "lifted": True, "steady": 300, **state})
    return controller


def spiked(controller: Controller) -> LevelChange | None:
    """The change after a loss that has jumped."""
    losses = [3.0] * 30 + [300.0]
    return [controller.observe(number, Measurement(loss=loss, committed=1.0)) for number, loss in enumerate(losses)][-1]


def test_a_guard_steps_back_to_another_gradient_level_and_not_to_local_steps() -> None:
    coarse = next(level for level in released_levels(1) if level.density == 0.05)
    for controller in (at(coarse), at(coarse, together=True)):
        change = spiked(controller)
        assert change is not None and change.level == Level("all|int2(block=256)", normalise=True)
