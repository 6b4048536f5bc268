"""Versions that rule out a feature, or that are untested, are named before training."""

import dataclasses
import os
import re
import sys
import tomllib
from pathlib import Path
from types import ModuleType

import pytest
import torch
import transformers

from ranks.cli import run_cli
from trainingkit.cli.train import run_launcher
from trainingkit.compat import trainer as private
from trainingkit.compat import versions
from trainingkit.config.compatibility import allows_layout, check_compatibility
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ConfigError
from trainingkit.doctor import diagnose_hosts, inspect_host
from trainingkit.integrations.patching import wrapped
from trainingkit.integrations.unchanged.libraries import check_libraries, check_private_names

ROOT = Path(__file__).parents[2]


@pytest.fixture
def pretend(tmp_path, monkeypatch):
    """Return a function that gives installed packages other version numbers."""

    def install(**packages):
        for name, version in packages.items():
            (tmp_path / f"{name}-{version}.dist-info").mkdir()
            (tmp_path / f"{name}-{version}.dist-info/METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
        monkeypatch.setattr(sys, "path", [os.fspath(tmp_path), *sys.path])
        versions.installed_version.cache_clear()

    yield install
    versions.installed_version.cache_clear()


def test_the_manual_states_the_floors_and_the_pinned_versions():
    page = (ROOT / "docs/reference/versions.md").read_text()
    rows = {name: rest for name, *rest in re.findall(r"(?m)^\| ([\w-]+) \| ([\d.]+) \| ([\d.]+) \|(.*)\|$", page)}
    floors = " ".join(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    pins = (ROOT / "constraints.txt").read_text().replace("_", "-")
    for name, (oldest, pinned, _) in rows.items():
        assert f"\n{name}=={pinned}." in pins
        assert f"{name}>={oldest}" in floors or f"{name}>=" not in floors
    assert all(rows[name][1] == tested for name, tested in versions.NEWEST_TESTED.items())
    assert all(each.minimum in rows[each.package][2] for each in versions.REQUIREMENTS)


def test_a_layout_that_needs_a_newer_library_is_refused_and_not_planned(pretend):
    recipe = load_recipe("default", ["workers=2"])
    assert allows_layout(recipe, {"tensor": 2})
    pretend(transformers="5.6.0")
    assert not allows_layout(recipe, {"tensor": 2})
    with pytest.raises(ConfigError, match=r"parallelism needs transformers [\d.]+ or newer"):
        check_compatibility(load_recipe("default", ["workers=2", "parallel.tensor=2"]), world_size=2)
    check_compatibility(load_recipe("default", ["workers=2", "parallel.shard=2"]), world_size=2)


@pytest.mark.parametrize(("package", "pinned"), [("transformers", "4.54.1"), ("peft", "0.12.0")])
def test_a_tool_keeps_its_pinned_version_and_only_recipes_refuse_it(pretend, package, pinned):
    assert package in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    recipe = load_recipe("default", [])
    pretend(**{package: pinned})
    with pytest.raises(ConfigError, match=f"A recipe needs {package} "):
        check_compatibility(recipe, world_size=1)


def test_doctor_lists_what_the_versions_rule_out(tmp_path):
    installed = {"torch": "2.16.0", "transformers": "4.57.1", "trl": "not installed", "peft": "9.0.0"}
    host = dataclasses.replace(inspect_host(tmp_path), versions=installed)
    findings = [each for each in diagnose_hosts([host]) if re.search("or newer|tested", each.problem)]
    for finding, words in zip(findings, ("Trainer script", "Tensor or expert", "peft 9.0.0"), strict=True):
        assert words in finding.problem and not finding.fatal


def test_untested_versions_get_one_notice(pretend, capfd):
    pretend(torch="2.16.9", transformers="5.100.0.dev0", trl="9.0", peft=f"{versions.NEWEST_TESTED['peft']}.9")
    run_launcher(lambda _: 0)
    (line,) = "".join(capfd.readouterr()).splitlines()
    assert "transformers 5.100" in line and "trl 9.0" in line and "peft" not in line


@pytest.mark.long
def test_launch_names_an_untested_pytorch_and_refuses_a_lightning_that_it_cannot_patch(tmp_path):
    site = tmp_path / "site"
    for name, version in (("torch", "2.99.0"), ("lightning", "9.0.0")):
        (site / f"{name}-{version}.dist-info").mkdir(parents=True)
        (site / f"{name}-{version}.dist-info/METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    (site / "lightning").mkdir()
    (site / "lightning/__init__.py").touch()
    (site / "lightning/pytorch.py").write_text("class Trainer: pass")
    (tmp_path / "train.py").write_text("import lightning.pytorch")
    env = {"PYTHONPATH": os.pathsep.join([str(site), str(ROOT / "src")])}
    done = run_cli(["launch", "--standalone", "--workers", "2", "train.py"], cwd=tmp_path, env=env, fresh=True)
    output = " ".join((done.stdout + done.stderr).split())
    assert "not been tested with torch 2.99.0 (tested up to 2.16), lightning 9.0.0" in output
    assert "does not support lightning 9.0.0" in output and "pip install 'lightning==2.6.*'" in output
    assert done.code == 2 and "Traceback" not in output


def test_a_missing_function_of_pytorch_is_named_with_the_tested_release():
    with pytest.raises(ConfigError, match=r"(?s)does not support torch .*no_such_call.*pip install 'torch==2\.16\.\*'"):
        wrapped(torch.distributed, "no_such_call", print)


def test_unsloth_is_refused_with_the_reason(monkeypatch):
    monkeypatch.setitem(sys.modules, "unsloth", ModuleType("unsloth"))
    with pytest.raises(ConfigError, match=r"(?s)both replace the Trainer's loop.*trainingkit launch"):
        check_libraries()


def test_every_private_name_of_the_trainer_is_checked():
    used = set(re.findall(r"\btrainer\.(_\w+)", Path(private.__file__).read_text())) - {"_metrics"}  # an optional one
    assert used <= set(private.missing_names(type("Trainer", (), {})))
    assert private.missing_names(transformers.Seq2SeqTrainer) == []


def test_a_trainer_with_another_signature_is_refused(monkeypatch):
    monkeypatch.setattr(transformers.Trainer, "_run_epoch", lambda self, model, epoch: None)
    with pytest.raises(ConfigError, match=r"(?s)_run_epoch\(train_dataloader\).*trainingkit launch"):
        check_private_names(object.__new__(transformers.Trainer))


def test_the_source_avoids_functions_that_conda_builds_of_python_lack():
    source = "".join(path.read_text() for path in (ROOT / "src").rglob("*.py"))
    assert not re.findall(r"\b(?:os\.(?:memfd_create|pidfd_open|copy_file_range)|signal\.pidfd_send_signal)\(", source)
