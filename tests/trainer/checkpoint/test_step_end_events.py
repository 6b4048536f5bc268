"""Whatever coincides with the step from which a run resumes, the run ends as if it had not been interrupted."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import trainingkit as tk
from ranks import Context, Pool
from support.small_runs import FEATURES, batches, config, digest, events, loss_fn, open_rank, samples
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import find, read_shared
from trainingkit.recovery.reading import IMPROVEMENTS
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session.session import Session

AT, EPOCH, EPOCHS = 4, 4, 3
"""The events happen at every second step, so step 4 has them all, ends an epoch, and is followed by more."""
INT4 = "all|int4(block=64)"
EVALUATING = {"evaluation", "plateau", "early stopping", "best"}
CODECS = {"local steps": f"every(4)|{INT4}", "hidden": f"hidden|{INT4}", "auto": "auto"}


class Crash(Exception):
    """Ends a run without a final snapshot."""


class Observer(tk.Callback):
    """Records steps and evaluations in its state. `happens` makes hooks draw random numbers or request a stop."""

    def __init__(self, happens: set[str]) -> None:
        self.history, self._happens = list[Any](), happens

    def on_train_start(self, kit: Any) -> None:
        self.on_checkpoint(kit, 0)

    def on_checkpoint(self, kit: Any, step: int) -> None:
        if "drawing hooks" in self._happens:
            torch.rand(1)

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        self.history.append([metrics.step, metrics.lr, metrics.skip_reason])
        if f"finish request at {metrics.step}" in self._happens:
            kit.request_stop()

    def on_eval(self, kit: Any, result: Any) -> None:
        self.history.append([result.step, result.metrics["loss"]])
        if f"finish in evaluation {result.step}" in self._happens:
            kit.request_stop()

    def state_dict(self) -> dict[str, Any]:
        return {"history": list(self.history)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.history = list(state_dict["history"])


def script(context: Context, folder: Path, happens: set[str], way: str, is_interrupted: bool) -> dict[str, Any]:
    """Train or resume a loop with the features named in `happens`, and return its final state.

    With `is_interrupted`, the run ends at step `AT`. `way` is "stop" for SIGTERM, or names what a resume after a
    crash starts from: "snapshot" or "journal".
    """
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(FEATURES, 64), nn.Dropout(0.2), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 3))
    optimizer, average = torch.optim.AdamW(model.parameters(), lr=0.01), AveragedModel(model)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=1e9)
    observer, validation = Observer(happens), DataLoader(samples(8), 4)
    codec = next((CODECS[each] for each in happens if each in CODECS), INT4 if way == "journal" else "none")
    settings = config(
        sync={"codec": codec} | ({"warmup_steps": 0} if "hidden" in happens else {}),
        snapshot={"every": AT if way == "snapshot" else 0, "keep_best": "best" in happens, "keep": 9},
        journal={"steps": "squeezed" if way == "journal" else "off"},
        step={"max_aborts": 3},
    )
    session = dataclasses.replace(open_rank(context, folder), compute="fp16" if "loss scale" in happens else "fp32")
    callbacks = [observer, tk.EarlyStopping(2 if "early stopping" in happens else 0)]
    rate: Any = plateau if happens & {"plateau", "plateau on training loss"} else None

    def evaluate() -> None:
        direction = 1 if "early stopping" in happens else -1
        kit.evaluate(validation, lambda model, batch: loss_fn(model, batch) + direction * kit.step_number)

    def crash_if_due() -> None:
        if is_interrupted and way != "stop" and kit.step_number == AT:
            kit._runtime.checkpointer.wait()
            kit._runtime.collectives.barrier()
            raise Crash

    def take_step(batch: Any) -> None:
        crash_if_due()
        step = kit.step_number + 1
        if is_interrupted and way == "stop" and step == AT - bool(happens & {"local steps", "hidden"}):
            os.kill(os.getpid(), signal.SIGTERM)
        overflows = happens & {"skipped step", "loss scale"} and step == AT
        kit.step(lambda model, batch: loss_fn(model, batch) * (torch.inf if overflows else 1.0), batch)
        if happens & EVALUATING and step % 2 == 0 and "at the end of an epoch" not in happens:
            evaluate()
        if "generation" in happens:
            torch.rand(3)
        if "average" in happens:
            average.update_parameters(model)
        if "manual rate" in happens:
            optimizer.param_groups[0]["lr"] *= 0.9

    with contextlib.suppress(Crash), Kit(session, model, optimizer, settings, rate=rate, callbacks=callbacks) as kit:
        if "average" in happens:
            kit.keep("average", average)
        if "generation" in happens:
            torch.rand(2)
        data = batches(EPOCH, rank=context.rank)
        while "own batches" in happens and kit.step_number < EPOCHS * EPOCH and not kit.finished:
            take_step(data[kit.step_number % EPOCH])
        for _ in () if "own batches" in happens else kit.epochs(EPOCHS):
            for batch in kit.batches(data):
                take_step(batch)
            if "at the end of an epoch" in happens:
                evaluate()
        crash_if_due()
    return {
        "step": kit.step_number,
        "state": digest([model.state_dict(), optimizer.state_dict(), average.state_dict(), torch.get_rng_state()]),
        "loss scale": kit._state.history.state_dict(),
        "history": observer.history,
        "best": read_shared(find(RunFolder(folder).snapshots)[0].path)[IMPROVEMENTS],
    }


ALONE = [
    "evaluation",
    "plateau",
    "plateau on training loss",
    "early stopping",
    "best, generation, average",
    "best, plateau, at the end of an epoch",
    "generation, drawing hooks",
    "manual rate",
    "skipped step",
    "loss scale",
    "finish request at 3",
    "finish request at 4",
    "evaluation, finish in evaluation 4",
]
CASES = [
    *((happens, "snapshot", 1) for happens in ALONE),
    *(pytest.param(happens, "stop", 1, marks=() if happens == "plateau" else pytest.mark.long) for happens in ALONE),
    ("best, generation", "best", 1),
    ("best, plateau, at the end of an epoch", "best", 1),
    ("plateau, own batches", "snapshot", 1),
    ("plateau, generation", "journal", 2),
    *(
        pytest.param(happens, way, 2, marks=pytest.mark.long)
        for happens, way in [
            ("early stopping, manual rate", "journal"),
            ("finish request at 4", "journal"),
            ("plateau on training loss", "journal"),
            *((f"{each}, best, plateau, generation", way) for each in CODECS for way in ("snapshot", "stop")),
        ]
    ),
]


@pytest.mark.long_variants
@pytest.mark.parametrize(("names", "way", "ranks"), CASES)
def test_a_resumed_script_equals_an_uninterrupted_one(
    pool: Pool, tmp_path: Path, names: str, way: str, ranks: int
) -> None:
    happens = set(names.split(", "))
    whole = pool.run(script, ranks, tmp_path / "whole", happens, way, False)
    assert pool.run(script, ranks, tmp_path / "cut", happens, way, True)[0]["step"] == AT
    resumed = pool.run(script, ranks, tmp_path / "cut", happens, way, False)
    assert [step for step, event, _ in events(tmp_path / "cut") if event == "resume"][:1] == [AT]
    if way == "journal":  # A replay loses the residuals, and with them the last digits of later losses.
        for each in (*whole, *resumed):
            each["history"] = [entry if len(entry) == 3 else entry[0] for entry in each["history"]]
            del each["state"]
    assert resumed == whole


def test_run_ended_by_a_finish_request_resumes_on_restart(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(script, 1, tmp_path, {"finish request at 3"}, "snapshot", False)[0]["step"] == AT
    assert pool.run(script, 1, tmp_path, set(), "snapshot", False)[0]["step"] == EPOCHS * EPOCH


def train_to(
    context: Context, folder: Path, steps: int, happens: set[str], has_room: bool = False, journal: str = "off"
) -> tuple[int, str]:
    """Train up to step `steps` unless `happens` ends the run earlier. Return the step and the model's digest."""
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(FEATURES, 64), nn.Linear(64, 64), nn.Linear(64, 3))
    optimizer, session = torch.optim.SGD(model.parameters(), lr=0.01), open_rank(context, folder)
    settings = config(run={"steps": steps}, sync={"codec": INT4}, snapshot={"every": AT}, journal={"steps": journal})
    with (
        contextlib.suppress(Crash),
        mock.patch.object(Session, "has_room_for_third_host", has_room),
        Kit(session, model, optimizer, settings, callbacks=[Observer(happens)]) as kit,
    ):
        for batch in kit.batches(batches(EPOCH, rank=context.rank)):
            if f"crash after {kit.step_number}" in happens:
                kit._runtime.checkpointer.wait()
                kit._runtime.collectives.barrier()
                raise Crash
            kit.step(loss_fn, batch)
    return kit.step_number, digest(model.state_dict())


@pytest.mark.parametrize("step", [AT - 1, AT])
def test_a_request_to_finish_at_the_end_does_not_stop_an_extended_run(pool: Pool, tmp_path: Path, step: int) -> None:
    pool.run(train_to, 1, tmp_path, AT, {f"finish request at {step}"})
    assert pool.run(train_to, 1, tmp_path, 2 * AT, set())[0][0] == 2 * AT


def test_resume_with_another_host_range_keeps_the_exchange_algorithm(pool: Pool, tmp_path: Path) -> None:
    whole = {room: pool.run(train_to, 2, tmp_path / f"whole-{room}", 2 * AT, set(), room) for room in (False, True)}
    assert whole[False] != whole[True]
    for room, expected in whole.items():
        pool.run(train_to, 2, tmp_path / f"cut-{room}", AT, set(), room)
        assert pool.run(train_to, 2, tmp_path / f"cut-{room}", 2 * AT, set(), not room) == expected


def test_enabling_the_journal_on_resume_keeps_the_exchange_algorithm(pool: Pool, tmp_path: Path) -> None:
    whole = pool.run(train_to, 2, tmp_path / "whole", AT + 2, set(), True)
    pool.run(train_to, 2, tmp_path / "cut", AT, set(), True)
    for replays in (0, 1):
        assert pool.run(train_to, 2, tmp_path / "cut", 2 * AT, {f"crash after {AT + 2}"}, True, "squeezed") == whole
        assert [event for _, event, _ in events(tmp_path / "cut")].count("replay") == replays


class Interrupter(tk.Callback):
    """Sends SIGTERM before step `AT` if `way` is "stop", or crashes after that step if it is "snapshot"."""

    def __init__(self, way: str | None) -> None:
        self._way = way

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        if self._way == "stop" and metrics.step == AT - 1:
            os.kill(os.getpid(), signal.SIGTERM)
        if self._way == "snapshot" and metrics.step == AT + 1:
            kit._runtime.checkpointer.wait()
            raise Crash


def recipe(context: Context, folder: Path, way: str | None) -> tuple[list[Any], Any]:
    """Train the tiny recipe with an `Interrupter`. Return the history, the saved improvements and the RNG digest."""
    settings = ["run.steps=6", "run.tune=false", "run.log_every=0", "eval.every=2", "snapshot.keep_best=true"]
    observer, path = Observer({"drawing hooks"}), Path(__file__).parents[1] / "tiny.toml"
    with contextlib.suppress(Crash):
        tk.Trainer(path, settings, run=RunFolder(folder), callbacks=[observer, Interrupter(way)]).fit()
    shared = read_shared(find(RunFolder(folder).snapshots)[0].path)
    return observer.history, (shared[IMPROVEMENTS], digest(torch.get_rng_state()))


@pytest.mark.long
def test_a_resumed_recipe_equals_an_uninterrupted_one(pool: Pool, tmp_path: Path) -> None:
    whole = pool.run(recipe, 1, tmp_path / "whole", None)
    for way in ("snapshot", "stop"):
        assert pool.run(recipe, 1, tmp_path / way, way) != whole
        assert pool.run(recipe, 1, tmp_path / way, None) == whole
