"""`precision.compute = "auto"` changes layer formats identically on all ranks and across a resume."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from ranks import Context, Pool
from support.small_runs import batches, config, digest, loss_fn, open_alone, open_rank
from trainingkit import attach
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.precision.build import build_compute
from trainingkit.precision.section import PrecisionSection
from trainingkit.trainer.kit import Kit

AUTO = {"compute": "auto", "emulate": True}
HUGE = 3e5


class OutlierNet(nn.Module):
    """Has three hidden layers. While `outlier` is set, one input channel of the second is huge."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(6, 16), nn.Linear(16, 16)
        self.third, self.fourth, self.head = nn.Linear(16, 16), nn.Linear(16, 16), nn.Linear(16, 3)
        self.outlier = False

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.second(self.first(x).tanh()).tanh()
        if self.outlier:
            x = x * torch.tensor([HUGE] + [1.0] * 15)
        return self.head(self.fourth(self.third(x).tanh()).tanh())


def train(session: Any, steps: int, outlier_at: int, **sections: Any) -> tuple[Kit, str]:
    """Train with an outlier channel from step `outlier_at`. Return the chosen formats and a digest of the weights."""
    torch.manual_seed(1)
    model = OutlierNet()
    with torch.no_grad():
        model.third.weight[:, 0] = 0.0
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-9)
    with Kit(session, model, optimizer, config(run={"steps": steps}, **sections)) as kit:
        for batch in kit.batches(batches(20, rank=session.rank)):
            model.outlier = kit.step_number + 1 >= outlier_at
            kit.step(loss_fn, batch)
        found = kit._state.compute.formats()
    return found, digest(model.state_dict())


def train_with_outlier(context: Context, folder: str) -> Any:
    """Train with an outlier channel on rank 1 only."""
    never = 99 if context.rank == 0 else 5
    return train(open_rank(context, Path(folder)), 8, never, precision=AUTO, sync={"codec": "all|int4(block=64)"})


def test_outlier_raises_the_layer_precision_on_all_ranks(pool: Pool, tmp_path: Path) -> None:
    one, other = pool.run(train_with_outlier, 2, str(tmp_path))
    assert one == other
    assert one[0] == {"second": "fp8", "third": "bf16", "fourth": "fp8"}
    rows = [row for row in decisions.read(RunFolder(tmp_path).decisions) if row["choice"].startswith("format of")]
    assert [(row["step"], row["choice"], row["value"]) for row in rows] == [
        (2, "format of second", "fp8"),
        (2, "format of third", "fp8"),
        (2, "format of fourth", "fp8"),
        (8, "format of third", "bf16"),
    ]
    assert "signal to noise" in rows[-1]["reason"]


def test_auto_precision_works_with_gradient_accumulation(tmp_path: Path) -> None:
    found, _ = train(open_alone(tmp_path), 4, 99, precision=AUTO, step={"accumulate": 2})
    assert set(found.values()) == {"fp8"}, "layers that bear it have come down"


def test_auto_precision_resumes_bitwise(tmp_path: Path) -> None:
    whole = train(open_alone(tmp_path / "whole"), 9, 5, precision=AUTO)
    train(open_alone(tmp_path / "cut"), 5, 5, precision=AUTO)
    assert train(open_alone(tmp_path / "cut"), 9, 5, precision=AUTO) == whole


def test_new_run_can_start_from_saved_formats(tmp_path: Path) -> None:
    found, _ = train(open_alone(tmp_path / "one"), 8, 5, precision=AUTO)
    path = RunFolder(tmp_path / "one").formats
    assert json.loads(path.read_text())["formats"] == found
    again, _ = train(open_alone(tmp_path / "two"), 1, 1, precision=AUTO | {"policy": str(path)})
    assert again == found
    for text, words in (
        ("[", "invalid JSON"),
        ("{}", "without formats"),
        ('{"version": 9, "formats": {}}', "version 9"),
    ):
        path.write_text(text)
        with pytest.raises(ConfigError, match=words):
            build_precision(OutlierNet(), policy=str(path))


def test_auto_precision_works_with_attach(tmp_path: Path) -> None:
    model = OutlierNet()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with attach(model, optimizer, {"run": {"folder": str(tmp_path / "run"), "steps": 2}, "precision": AUTO}) as kit:
        for batch in kit.batches(batches(4)):
            kit.step(loss_fn, batch)
    assert json.loads((tmp_path / "run/precision.json").read_text())["formats"]["second"] == "fp8"


def build_precision(model: nn.Module, usual: str = "fp32", **section: Any) -> Any:
    settings = PrecisionSection(**(AUTO | section))
    return build_compute(settings, usual, torch.device("cpu"), model, max_reduce=list, gather=lambda offer: [offer])


def test_policy_is_disabled_on_a_device_with_one_fast_format() -> None:
    model = OutlierNet()
    compute = build_precision(model, emulate=False)
    assert compute.policy is None
    assert compute.state_dict() == {}
    assert not any("forward" in module.__dict__ for module in model.modules())


@pytest.mark.parametrize("reentrant", [True, False])
def test_auto_precision_handles_checkpointed_frozen_and_shared_layers(reentrant: bool) -> None:
    torch.manual_seed(0)
    layers = nn.ModuleList(nn.Linear(8, 8) for _ in range(4))
    layers.append(layers[1])  # runs twice
    layers.append(nn.Linear(8, 2))
    layers[2].requires_grad_(False)
    compute = build_precision(layers)
    twins = []
    for recompute in (False, True):
        layers.zero_grad()
        x = torch.randn(5, 8, generator=torch.Generator().manual_seed(3), requires_grad=True)
        with compute.forward():
            for layer in layers:
                x = checkpoint(layer, x, use_reentrant=reentrant) if recompute else layer(x)
        x.square().sum().backward()
        twins.append([parameter.grad for parameter in layers.parameters() if parameter.requires_grad])
        compute.after_step(1.0, committed=True)
    assert set(compute.formats().values()) == {"fp8"}
    assert all(map(torch.equal, *twins, strict=False))


def test_model_without_linear_layers_gets_no_formats() -> None:
    model = nn.Sequential(nn.Conv1d(1, 2, 3), nn.Flatten())
    compute = build_precision(model)
    with compute.forward():
        model(torch.ones(1, 1, 8)).sum().backward()
    assert compute.after_step(1.0, committed=True) == []
    assert compute.formats() == {}
