"""State registered with `kit.keep`, such as averaged weights, resumes exactly."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from ranks import Context, Pool
from support.small_runs import Net, batches, config, digest, events, loss_fn, open_alone, open_rank
from trainingkit.core.errors import ConfigError
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session.session import Session


class SimulatedKill(Exception):
    """Ends a script without a final snapshot, as a kill would."""


class Average:
    """Holds averaged weights as a list of tensors beside plain values, without being a module."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.parameters = list(model.parameters())
        self.shadow = [parameter.detach().clone() for parameter in self.parameters]
        self.updates = 0

    def update_parameters(self, _model: torch.nn.Module) -> None:
        self.updates += 1
        for mean, parameter in zip(self.shadow, self.parameters, strict=True):
            mean.lerp_(parameter.detach(), 0.1)

    def state_dict(self) -> dict[str, Any]:
        return {"decay": 0.9, "updates": self.updates, "shadow": self.shadow, "collected": None}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.updates, self.shadow = state_dict["updates"], state_dict["shadow"]


AVERAGES = {
    "module": lambda model: AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9), use_buffers=True),
    "object": Average,
}


def train_averaged(session: Session, kind: str, *, walked: bool, dies_at: int | None = None, **sections: Any) -> str:
    """Train for eight steps with weight averaging and a snapshot every third step. Return the average's digest."""
    torch.manual_seed(3)
    model = Net(0.0)
    average = AVERAGES[kind](model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    settings = config(run={"steps": 8}, snapshot={"every": 3}, **sections)
    with Kit(session, model, optimizer, settings) as kit:
        kit.keep("average", average)
        data = batches(8, rank=session.rank)
        for batch in (
            kit.batches(data) if walked else iter(lambda: None if kit.finished else data[kit.step_number], None)
        ):
            if kit.step_number == dies_at:
                kit._runtime.checkpointer.wait()  # or its thread would write into the folder of the resumed run
                raise SimulatedKill
            kit.step(loss_fn, batch)
            average.update_parameters(model)
    return digest(average.state_dict())


@pytest.mark.parametrize(("kind", "walked"), [("module", True), ("object", True), ("object", False)])
def test_averaged_weights_resume_after_a_kill(tmp_path: Path, kind: str, walked: bool) -> None:
    right = train_averaged(open_alone(tmp_path / "whole"), kind, walked=walked)
    with pytest.raises(SimulatedKill):
        train_averaged(open_alone(tmp_path / "cut"), kind, walked=walked, dies_at=7)
    assert train_averaged(open_alone(tmp_path / "cut"), kind, walked=walked) == right
    assert not [path for path in (tmp_path / "cut").rglob("*") if path.suffix in (".pt", ".pkl", ".distcp")]


def average_on_rank_0(context: Context, folder: str, dies_at: int | None) -> str | None:
    """Train with averaged weights registered only on rank 0, as many scripts do."""
    torch.manual_seed(3)
    model = Net(0.0)
    average = Average(model)
    settings = config(run={"steps": 5}, snapshot={"every": 2})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with contextlib.suppress(SimulatedKill), Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit:
        if context.rank == 0:
            kit.keep("average", average)
        for batch in kit.batches(batches(5, rank=context.rank)):
            kit.step(loss_fn, batch)
            torch.distributed.barrier(group=context.group)
            average.update_parameters(model)
            if kit.step_number == dies_at:
                raise SimulatedKill
    return digest(average.state_dict()) if context.rank == 0 else None


def test_extra_state_can_exist_on_one_rank_only(pool: Pool, tmp_path: Path) -> None:
    right = pool.run(average_on_rank_0, 2, str(tmp_path / "whole"), None)
    pool.run(average_on_rank_0, 2, str(tmp_path / "cut"), 3)
    assert pool.run(average_on_rank_0, 2, str(tmp_path / "cut"), None) == right


def test_unserializable_state_is_refused_immediately(tmp_path: Path) -> None:
    model = Net(0.0)
    with Kit(open_alone(tmp_path), model, torch.optim.SGD(model.parameters(), lr=0.1), config(run={"steps": 1})) as kit:
        for thing in (Average(model).shadow, torch.optim.lr_scheduler.LambdaLR):
            with pytest.raises(ConfigError, match="cannot be saved in a snapshot"):
                kit.keep("thing", thing)  # type: ignore[arg-type]
    assert not [event for event in events(tmp_path) if event[1] == "error"]
