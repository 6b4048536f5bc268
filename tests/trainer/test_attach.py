"""`attach` validates the optimizer, applies only requested settings and prints where its output is."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import trainingkit as tk
from support.small_runs import Net, batches, digest, events, loss_fn, samples
from trainingkit.core.errors import ConfigError


@pytest.fixture(autouse=True)
def in_a_folder_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run the test in `tmp_path`, and restore PyTorch's thread count afterwards."""
    monkeypatch.chdir(tmp_path)
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


def train(model: Net, optimizer: Any) -> None:
    """Train for two steps with `attach`, in the folder `run`."""
    with tk.attach(model, optimizer, {"run": {"steps": 2, "folder": "run", "threads": 1}}) as kit:
        for batch in kit.batches(batches(2)):
            kit.step(loss_fn, batch)


def test_two_optimizers_are_refused_before_there_is_a_run_folder(tmp_path: Path) -> None:
    model = Net(0.0)
    halves = torch.optim.SGD(model.body[0].parameters()), torch.optim.SGD(model.body[4].parameters())
    with pytest.raises(ConfigError, match=r"trainingkit\.muon\(model\)"):
        train(model, halves)
    assert not list(tmp_path.iterdir())


def test_attach_prints_the_run_folder_and_report_path(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = Net(0.0)
    train(model, tk.muon(model))
    assert capsys.readouterr().out.splitlines()[-2:] == ["Run:  run", "Page: run/report.html"]
    assert (tmp_path / "run" / "report.html").exists()
    assert "optimizer" not in [event for _, event, _ in events(tmp_path / "run")]


def test_parameters_missing_from_the_optimizer_are_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = Net(0.0)
    train(model, torch.optim.SGD(model.body[0].parameters(), lr=0.1))
    told = [text for _, event, text in events(tmp_path / "run") if event == "optimizer"]
    assert len(told) == 1 and "4 of 6 trainable parameters" in told[0] and "body.1.weight" in told[0]
    assert told[0] in capsys.readouterr().out


def plain(*, clip_norm: float | None = None) -> str:
    """Train one epoch in plain PyTorch, and return a digest of the model, optimizer and RNG state."""
    model, optimizer, loader = make_training_objects()
    for x, y in loader:
        optimizer.zero_grad()
        (20 * torch.nn.functional.cross_entropy(model(x), y)).backward()
        if clip_norm is not None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
        optimizer.step()
    return digest([model.state_dict(), optimizer.state_dict(), torch.get_rng_state()])


def attached(config: Any) -> str:
    """Train one epoch with `attach`, and return a digest of the model, optimizer and RNG state."""
    model, optimizer, loader = make_training_objects()
    with tk.attach(model, optimizer, config) as kit:
        for batch in kit.batches(loader):
            kit.step(lambda model, xy: 20 * torch.nn.functional.cross_entropy(model(xy[0]), xy[1]), batch)
    return digest([model.state_dict(), optimizer.state_dict(), torch.get_rng_state()])


def make_training_objects() -> tuple[Net, torch.optim.Optimizer, Any]:
    """Return a seeded model with dropout and BatchNorm, its optimizer, and a shuffling loader."""
    torch.manual_seed(3)
    model = Net(0.3)
    loader = torch.utils.data.DataLoader(samples(), batch_size=8, shuffle=True)
    return model, torch.optim.AdamW(model.parameters(), lr=0.02), loader


def test_attach_without_settings_matches_the_plain_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """The result is bitwise equal, with the same RNG state and threads, even on a CPU with bf16."""
    monkeypatch.setattr("trainingkit.trainer.session.session.has_fast_bf16", lambda: True)
    torch.set_num_threads(3)
    assert attached(None) == plain()
    assert torch.get_num_threads() == 3


def test_attach_applies_a_settings_file(tmp_path: Path) -> None:
    Path("kit.toml").write_text("run.threads = 1\nstep.clip_norm = 1.0\n")
    assert attached("kit.toml") == plain(clip_norm=1.0) != plain()
    assert torch.get_num_threads() == 1
