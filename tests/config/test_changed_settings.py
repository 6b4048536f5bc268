"""Every setting has a resume rule. Allowed changes are recorded, and the others are refused with a reason."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel

from trainingkit.config.changed_settings import (
    LOCKED,
    NEUTRAL,
    NEUTRAL_REASON,
    REPORTED,
    SettingChange,
    find_resume_rule,
    record_setting_changes,
    resumed_recipe,
)
from trainingkit.config.recipe import Recipe, load_recipe, resolved_text
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError, RunFolderError
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.resume_advice import describe_how_to_resume, restart_advice

TINY = Path(__file__).parents[1] / "trainer" / "tiny.toml"


def list_settings(section: type[BaseModel], prefix: str = "") -> list[str]:
    """Return the dotted names of all settings. A table that a registry resolves counts as one setting."""
    names: list[str] = []
    for name, info in section.model_fields.items():
        kind: Any = info.annotation
        nested = isinstance(kind, type) and issubclass(kind, BaseModel)
        names += list_settings(kind, f"{prefix}{name}.") if nested else [prefix + name]
    return names


def test_resume_rules_cover_exactly_the_recipe_settings() -> None:
    names = list_settings(Recipe)
    assert {name: find_resume_rule(name) for name in names if find_resume_rule(name) is None} == {}
    rules = [*NEUTRAL, *REPORTED, *LOCKED]
    assert len(rules) == len(set(rules))
    assert {rule for rule in rules if not any(name == rule or name.startswith(f"{rule}.") for name in names)} == {
        "data.cache_size",
        "data.check_tokenizer",
        "data.encoding",
        "data.extra_paths",
        "data.skip_unusable",
        "data.truncate",
        "data.path",
        "data.validation_path",
        "data.validation_revision",
        "model.attn_implementation",
        "optimizer.lr",
        "optimizer.muon_lr",
    }, "apart from these keys of tables with a kind, every rule names a field of Recipe"
    assert find_resume_rule("data.path") == "data.path" and find_resume_rule("data.seq_len") == "data"
    assert find_resume_rule("later.setting") is None


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    """Return a run folder that holds only the resolved tiny recipe."""
    folder = RunFolder(tmp_path / "run")
    folder.create()
    folder.recipe.write_text(resolved_text(load_recipe(str(TINY))))
    return folder


def test_allowed_changes_are_applied_reported_and_recorded(run: RunFolder) -> None:
    overrides = ["run.steps=40", "snapshot.every=5", "sync.codec='all|int8'", "schedule.warmup_steps=3"]
    recipe, changes = resumed_recipe(run, overrides)
    assert (recipe.run.steps, recipe.snapshot.every, recipe.sync.codec) == (40, 5, "all|int8(block=64)")
    assert [change.setting for change in changes] == ["run.steps", "snapshot.every", "sync.codec"], "3 was 3 before"
    assert str(changes[0]) == ("run.steps: 12 -> 40 (the learning-rate schedule now uses this length)")
    assert "results stay the same" in str(changes[1])
    record_setting_changes(run, changes, step=8)
    kept = decisions.read(run.decisions)
    assert [(row["step"], row["choice"], row["value"]) for row in kept[:2]] == [
        (8, "run.steps", 40),
        (8, "snapshot.every", 5),
    ]
    assert kept[0]["reason"].startswith("set on resume instead of 12: ")


def test_keep_stable_is_not_reported_as_neutral(run: RunFolder) -> None:
    _, (change,) = resumed_recipe(run, ["snapshot.keep_stable=true"])
    assert "an extended run" in change.reason


def test_settings_that_affect_stopping_are_not_reported_as_neutral(run: RunFolder) -> None:
    _, changes = resumed_recipe(run, ["eval.every=2", "eval.patience=1", "step.max_aborts=3", "run.log_every=2"])
    reasons = {change.setting: change.reason for change in changes}
    assert reasons.pop("run.log_every") == NEUTRAL_REASON
    assert sorted(reasons) == ["eval.every", "eval.patience", "step.max_aborts"]
    assert all("at another step" in reason for reason in reasons.values())


@pytest.mark.parametrize(
    ("override", "field", "reason"),
    [
        ("run.seed=1", "run.seed", "it determines the data order"),
        ("model.layers=2", "model.layers", "holds this model's tensors"),
        ("data.seq_len=64", "data.seq_len", "the saved data position"),
        ("optimizer.beta1=0.5", "optimizer.beta1", "optimizer settings are restored from the snapshot"),
        ("run.folder=elsewhere", "run.folder", "stays in its folder"),
        ("name=other", "name", "stays in its folder"),
    ],
)
def test_immutable_settings_are_refused_with_a_command_for_a_new_run(
    run: RunFolder, override: str, field: str, reason: str
) -> None:
    before = run.recipe.read_bytes()
    with pytest.raises(ConfigError, match="This setting cannot change when a run is resumed") as caught:
        resumed_recipe(run, ["run.log_every=2", override])
    assert caught.value.field == field and reason in caught.value.problem
    anew = f"trainingkit train {run.recipe} --set run.folder=NEW"
    anew += f" --set {field}=..." if field != "run.folder" else ""
    if field in ("run.seed", "data.seq_len", "optimizer.beta1"):  # A phase can change these, and keeps the weights.
        words = shlex.split(str(caught.value.next_step).partition("trainingkit ")[2])
        assert words[:2] == ["train", "--from"] and Path(words[2]).resolve() == run.root
        assert sorted(words[4::2]) == sorted(["run.log_every=2", override])
    else:
        assert str(caught.value.next_step).endswith(anew)
    assert run.recipe.read_bytes() == before


def test_unknown_overrides_and_script_runs_are_refused(run: RunFolder) -> None:
    with pytest.raises(ConfigError, match=r"no setting called 'run\.stepz'"):
        resumed_recipe(run, ["run.stepz=3"])
    run.recipe.write_text("[run]\nsteps = 3\n")
    with pytest.raises(RunFolderError, match="made by a script of your own"):
        resumed_recipe(run, ["run.steps=4"])


def test_suggested_commands_are_shell_quoted(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "my $run's folder")
    folder.create()
    folder.recipe.write_text(resolved_text(load_recipe(str(TINY))))
    with pytest.raises(ConfigError) as caught:
        resumed_recipe(folder, ["run.seed=1"])
    anew = str(caught.value.next_step).partition("start a new run: ")[2]
    assert (
        shlex.split(anew)[:3] == ["trainingkit", "train", "--from"]
        and Path(shlex.split(anew)[3]).resolve() == folder.root
    )
    again = restart_advice(folder, has_snapshots=True).partition(": ")[2]
    assert shlex.split(again) == ["trainingkit", "train", str(folder.recipe), "--set", "run.folder=NEW"]
    resume = describe_how_to_resume(folder).partition("`")[2].removesuffix("`")
    assert shlex.split(resume) == ["trainingkit", "resume", str(folder.root)]


def test_failure_to_record_a_change_raises(tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    run.decisions.symlink_to("/dev/full")
    with pytest.raises(RunFolderError, match=r"The run folder cannot be written: No space left on device\."):
        record_setting_changes(run, [SettingChange("run.log_every", 1, 2, "it is only what is shown")], step=8)
