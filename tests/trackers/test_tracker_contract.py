"""Every registered tracker stores a resumed run's metrics in one run of its real library, offline."""

import json
import sys
from pathlib import Path

import pytest
import tracked_script

from ranks.cli import run_cli
from trainingkit.config.recipe import load_kit_config
from trainingkit.core.errors import ConfigError
from trainingkit.trackers import TRACKERS


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", TRACKERS.names())
def test_metrics_are_read_back_from_one_run(kind, tmp_path):
    offline = {
        "HOME": str(tmp_path),
        "WANDB_MODE": "offline",
        "WANDB_ERROR_REPORTING": "false",
        "WANDB_X_DISABLE_STATS": "true",
        "MLFLOW_TRACKING_URI": f"sqlite:///{tmp_path}/mlflow.db",
        "MLFLOW_DISABLE_TELEMETRY": "true",
    }
    ended = run_cli(
        [kind], command=(sys.executable, tracked_script.__file__), cwd=tmp_path, env=offline, deadline_s=280
    )
    assert ended.code == 0, ended.stdout + ended.stderr
    result = json.loads((tmp_path / "result.json").read_text())
    expected = sorted(result["expected"])
    stored = sorted(row for row in result["stored"] if row[0] in ("train/loss", "eval/loss", "custom"))
    assert len(result["runs"]) == 1 and len(expected) == 12
    assert [row[:2] for row in stored] == [row[:2] for row in expected], ended.stdout
    assert [row[2] for row in stored] == pytest.approx([row[2] for row in expected], rel=1e-6)


def test_a_failing_tracker_is_reported_and_training_finishes(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("run").mkdir()
    Path("run/tensorboard").write_text("a file in place of the log folder")
    assert tracked_script.train("tensorboard", 2)[-1][:2] == ("eval/loss", 2)
    assert "The tensorboard tracker failed" in capsys.readouterr().out


def test_the_printed_tensorboard_command_names_the_folder_with_the_events(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    tracked_script.train("tensorboard", 1)
    folder = capsys.readouterr().out.partition("tensorboard --logdir ")[2].splitlines()[0]
    assert list(Path(folder).glob("events.out.tfevents.*"))


def test_a_missing_package_is_reported(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "wandb", None)
    tracked_script.train("wandb", 1)
    assert "pip install wandb" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("table", "advice"), [({"kind": "tensorbord"}, "tensorboard"), ({"kind": "wandb", "projekt": "x"}, "project")]
)
def test_misspelled_tracker_setting_gets_a_suggestion(table, advice):
    with pytest.raises(ConfigError, match=f"Did you mean '{advice}'"):
        load_kit_config({"trackers": [table]})


@pytest.mark.parametrize("value", ["tensorboard", ["tensorboard"], {"kind": "tensorboard"}])
def test_tracker_shorthand_expands_to_the_full_config(value):
    assert load_kit_config({"trackers": value}).trackers == [{"kind": "tensorboard"}]
