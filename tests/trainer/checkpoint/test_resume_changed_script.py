"""Changes to a script or its data on resume are refused if unsafe, and reported otherwise."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import trainingkit as tk
from support.small_runs import Net, batches, digest, events, loss_fn
from trainingkit.config.recipe import load_recipe
from trainingkit.core import decisions, toml
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.trainer import Trainer

INT4, INT8 = "all|int4(block=64)", "all|int8(block=64)"
TINY = Path(__file__).parents[1] / "tiny.toml"


@pytest.fixture(autouse=True)
def restore_thread_count() -> Iterator[None]:
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


def script(folder: Path, steps: int, *, kind: Any = torch.optim.AdamW, **sections: dict[str, Any]) -> Net:
    """Train or resume with `attach` up to step `steps`, and return the model."""
    torch.manual_seed(1)
    model = Net(0.0)
    table: dict[str, dict[str, Any]] = {"run": {}, "sync": {"codec": INT4}, "snapshot": {"every": 0}, **sections}
    table["run"] = {"steps": steps, "folder": str(folder), "threads": 1, **table["run"]}
    with tk.attach(model, kind(model.parameters(), lr=0.01), table) as kit:
        for batch in kit.batches(batches(7)):
            kit.step(loss_fn, batch)
    return model


def change_events(folder: Path) -> list[str]:
    return [text for _, event, text in events(folder) if event == "changed"]


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam])
def test_another_optimizer_is_refused(tmp_path: Path, kind: Any) -> None:
    script(tmp_path, 3)
    with pytest.raises(CheckpointError, match="The optimizer class differs from the one in the snapshot") as caught:
        script(tmp_path, 6, kind=kind)
    error = caught.value
    assert (error.field, error.found, error.expected) == ("optimizer", kind.__name__, "AdamW")
    assert error.next_step == "Build the loop with AdamW again, or begin a new run in another folder."
    assert digest(script(tmp_path, 6).state_dict()) == digest(script(tmp_path.with_name("straight"), 6).state_dict())


def test_optimizer_class_may_move_to_another_module(tmp_path: Path) -> None:
    """The class is defined by the user's script."""
    script(tmp_path, 3)
    moved = script(tmp_path, 6, kind=type("AdamW", (torch.optim.AdamW,), {}))
    assert [at for at, event, _ in events(tmp_path) if event == "resume"] == [3]
    assert digest(moved.state_dict()) == digest(script(tmp_path.with_name("straight"), 6).state_dict())


def test_changed_script_settings_are_reported_once_and_recorded(tmp_path: Path) -> None:
    script(tmp_path, 3)
    assert change_events(tmp_path) == []
    other = {"sync": {"codec": INT8}, "step": {"accumulate": 2, "clip_norm": 0.5}}
    script(tmp_path, 5, **other)
    said = change_events(tmp_path)
    assert [text.partition(" (")[0] for text in said] == [
        "Changed: run.steps: 3 -> 5",
        "Changed: step.accumulate: 1 -> 2",
        "Changed: step.clip_norm: 0.0 -> 0.5",
        f"Changed: sync.codec: {INT4} -> {INT8}",
    ]
    assert said[-1].endswith("(gradients are compressed and exchanged differently from here on)")
    kept = {row["choice"]: (row["step"], row["value"]) for row in decisions.read(RunFolder(tmp_path).decisions)}
    assert kept["sync.codec"] == (3, INT8) and kept["step.clip_norm"] == (3, 0.5)
    assert toml.load(RunFolder(tmp_path).recipe)["sync"]["codec"] == INT8
    script(tmp_path, 5, **other)
    assert change_events(tmp_path) == said, "the second time nothing has changed"


def test_resume_refuses_a_changed_seed(tmp_path: Path) -> None:
    script(tmp_path, 3)
    before = RunFolder(tmp_path).recipe.read_bytes()
    with pytest.raises(ConfigError, match="This setting cannot change when a run is resumed") as caught:
        script(tmp_path, 6, run={"seed": 9}, sync={"codec": INT8})
    error = caught.value
    assert (error.field, error.found, error.expected) == ("run.seed", "9", "0, as the run began")
    assert error.next_step == "Leave it as it was, or start a new run: name another run.folder, and set run.seed there."
    assert RunFolder(tmp_path).recipe.read_bytes() == before and change_events(tmp_path) == []


def test_moved_or_older_run_folder_reports_no_changes(tmp_path: Path) -> None:
    script(tmp_path / "old", 3)
    run = RunFolder((tmp_path / "old").rename(tmp_path / "new"))
    _, _, text = run.recipe.read_text().partition("\n")
    assert "join_s" in text
    lines = [line for line in text.splitlines() if not line.startswith("join_s")]
    run.recipe.write_text("\n".join([*lines, "[gone]", "setting = 3"]))
    script(run.root, 3)
    assert change_events(run.root) == []


@pytest.mark.parametrize("edited", [True, False])
def test_changed_data_of_equal_length_is_reported(tmp_path: Path, edited: bool) -> None:
    data, run = tmp_path / "text.txt", RunFolder(tmp_path / "run")
    data.write_text("".join(f"line {number} of words\n" for number in range(1000, 1400)))
    sets = [f"data={{kind='text', path='{data}', seq_len=32}}", "batch.size=2", "run.threads=1"]
    Trainer(load_recipe(str(TINY), [*sets, "run.steps=2"]), run=run).fit()
    if edited:
        data.write_text(data.read_text().replace("words", "w0rds"))
    Trainer(load_recipe(str(TINY), [*sets, "run.steps=3"]), run=run).fit()
    said = [text for _, event, text in events(run.root) if event == "data"]
    assert len(said) == edited
    if edited:
        assert said[0].startswith("The data have changed since the snapshot: found SHA-256 ")
