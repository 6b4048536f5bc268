"""Packages and drivers that do not fit together are named, and a healthy run ends without stray output."""

import importlib
import os
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
import torch

from ranks.cli import COMMAND, run_cli
from support.families import tiny_checkpoint
from support.pretrained import write_chats
from trainingkit.cli import main
from trainingkit.cluster.devices import agree_device, require_working_driver
from trainingkit.core import outcome
from trainingkit.core.errors import ModelError, explain_broken_import
from trainingkit.device import gpus
from trainingkit.doctor import diagnose_hosts, inspect_host

TESTS = Path(__file__).parents[1]
TINY = ["train", str(TESTS / "trainer" / "tiny.toml"), "--set", "run.steps=2"]


def install(site, name, version, code=""):
    """Write an installed package, and return the environment that finds it."""
    metadata = site / f"{name}-{version}.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    (metadata / "top_level.txt").write_text(name)
    (site / name).mkdir()
    (site / name / "__init__.py").write_text(code)
    return {"PYTHONPATH": os.pathsep.join(filter(None, [str(site), os.environ.get("PYTHONPATH")]))}


def finetune(folder, env):
    """Fine-tune a tiny model for one step in a fresh interpreter, with `env` added to its environment."""
    inputs = ["--model", tiny_checkpoint(folder / "model", "qwen3"), "--data", write_chats(folder / "chats.jsonl", 20)]
    words = ["train", "finetune", *map(str, inputs), "--set", "run.steps=1", "--set", "eval.answers=0"]
    return run_cli(words, cwd=folder, env=env, fresh=True)


def error_of_importing(name):
    """Return a `ModelError` whose cause is the exception that importing `name` raises."""
    try:
        importlib.import_module(name)
    except Exception as cause:
        error = ModelError("The model cannot be built.", next_step="Check config.json.")
        error.__cause__ = cause
        return error


@pytest.mark.parametrize(("code", "cause"), [("import absent_part", "absent_part"), ("raise OSError('a.so')", "a.so")])
def test_a_worker_reports_the_innermost_broken_package(tmp_path, monkeypatch, code, cause):
    install(tmp_path, "outer_package", "1.0", "import inner_package")
    install(tmp_path, "inner_package", "2.0", code)
    monkeypatch.syspath_prepend(tmp_path)
    result = outcome.failed(0, 0, error_of_importing("outer_package"))
    assert result.message.startswith("The installed package inner_package 2.0 cannot be imported.")
    assert cause in result.message and result.exit_code == ModelError.exit_code


@pytest.mark.parametrize("name", ["absent_package", "users_own_file"])
def test_other_import_errors_keep_their_message(tmp_path, monkeypatch, name):
    (tmp_path / "users_own_file.py").write_text("1 / 0")
    monkeypatch.syspath_prepend(tmp_path)
    error = error_of_importing(name)
    assert explain_broken_import(error) is error


@pytest.mark.long
def test_a_stale_torchvision_is_named(tmp_path):
    done = finetune(tmp_path, install(tmp_path / "site", "torchvision", "0.23.0", "raise RuntimeError('no nms')"))
    assert "torchvision 0.23.0 cannot be imported" in done.stderr and "RuntimeError: no nms" in done.stderr
    assert done.code and "config.json" not in done.stderr


@pytest.mark.long
def test_lora_trains_beside_an_old_torchao(tmp_path):
    """`make test-oldest` runs this with a peft that raises an ImportError for such a torchao."""
    done = finetune(tmp_path, install(tmp_path / "site", "torchao", "0.3.1"))
    assert done.code == 0, done.stderr


def test_an_old_driver_stops_the_launch_and_a_matching_build_is_named(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(gpus, "_driver_cuda_version", lambda: 12)
    with pytest.raises(SystemExit, match="2"):
        main(TINY)
    message = capsys.readouterr().err
    assert all(part in message for part in ("build for CUDA 12", "version 580", "--set run.device=cpu"))
    with pytest.raises(SystemExit, match="0"):
        main([*TINY, "--dry-run", "--set", "run.device=cpu"])


@pytest.fixture
def uncounted_gpu(tmp_path, monkeypatch):
    """Add the files of an NVIDIA GPU that a CPU build of PyTorch does not count, and return its device file."""
    for name in ("nvidia0", "version"):
        (tmp_path / name).touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(gpus, "DEVICE_FILES", [tmp_path / "nvidia0"])
    monkeypatch.setattr(gpus, "DRIVER_FILE", tmp_path / "version")
    monkeypatch.setattr(gpus, "_WARNINGS", [])
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    monkeypatch.setattr(torch.version, "cuda", None)
    return tmp_path / "nvidia0"


@pytest.mark.parametrize(
    ("cause", "reason", "advice"),
    [
        ("build", "no CUDA support", "pip uninstall torch"),
        ("driver", "Error 803", "reboot"),
        ("index", "CUDA_VISIBLE_DEVICES=3", "nvidia-smi"),
    ],
)
def test_train_and_doctor_report_a_gpu_that_pytorch_does_not_count(
    uncounted_gpu, monkeypatch, capsys, cause, reason, advice
):
    monkeypatch.setattr(torch.version, "cuda", None if cause == "build" else "13.0")
    if cause == "driver":
        once = ["CUDA initialization: Error 803"]
        monkeypatch.setattr(torch.cuda, "is_available", lambda: bool(once and warnings.warn(once.pop(), stacklevel=1)))
    if cause == "index":
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    with pytest.raises(SystemExit, match="2"):
        main(TINY)
    for text in (capsys.readouterr().err, str(list(diagnose_hosts([inspect_host(uncounted_gpu.parent)])))):
        assert reason in text and advice in text
    with pytest.raises(SystemExit, match="0"):
        main([*TINY, "--dry-run", "--set", "run.device=cpu"])


def test_a_stored_run_or_a_container_without_the_gpu_gets_only_a_note(uncounted_gpu):
    require_working_driver("auto", resuming=True)
    assert "no CUDA support" in agree_device("auto", None).note
    uncounted_gpu.unlink()
    require_working_driver("auto")
    assert "no access" in agree_device("auto", None).note


@pytest.mark.parametrize("visible", ["", "-1"])
def test_a_gpu_that_is_hidden_on_purpose_is_not_reported(uncounted_gpu, monkeypatch, visible):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    require_working_driver("auto")
    assert not agree_device("auto", None).note


OTHER_SYSTEM = """
import runpy, sys
sys.platform = {system!r}
sys.modules.update(dict.fromkeys(["fcntl", "termios", "resource"]))
import trainingkit
uses = ["trainingkit.train", "from trainingkit import attach", "import trainingkit.integrations.lightning"]
for use in uses:
    try:
        exec(use)
    except trainingkit.TrainingKitError as error:
        print(error)
runpy.run_module("trainingkit", run_name="__main__")
"""


@pytest.mark.parametrize(("system", "name"), [("darwin", "macOS"), ("win32", "Windows")])
def test_other_systems_get_one_message_from_commands_and_python(system, name):
    command = [sys.executable, "-c", OTHER_SYSTEM.format(system=system), "status"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and done.stdout == 3 * done.stderr.removeprefix("error: "), done.stderr
    assert all(word in done.stderr for word in (name, "only on Linux", "WSL2", "container"))


@pytest.mark.long
def test_a_run_prints_nothing_after_its_summary(tmp_path):
    with_merged_streams = ["sh", "-c", 'exec "$@" 2>&1', "sh", *COMMAND]
    done = run_cli([*TINY, "--workers", "2"], cwd=tmp_path, command=with_merged_streams, fresh=True)
    assert done.code == 0 and done.stdout.endswith("report.html\n"), done.stdout
