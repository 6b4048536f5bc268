"""What users stored with a release opens whole: run folders, snapshots, journals, tokens and plans.

`saved/README.md` says how each was made. The expected figures are those of the released version.
"""

from __future__ import annotations

import json
import re
import shutil
import tomllib
from pathlib import Path

import pytest

from ranks.cli import run_cli

SAVED = Path(__file__).with_name("saved")


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    """A copy of everything; the recipes name the books beside them."""
    shutil.copytree(SAVED, tmp_path, dirs_exist_ok=True)
    (tmp_path / "killed/snapshots/.step-00000006.partial").mkdir(exist_ok=True)  # git keeps no empty folder
    return tmp_path


def go(folder: Path, *words: str) -> str:
    """Run a command that must succeed, and return its output."""
    ended = run_cli(words, cwd=folder)
    assert ended.code == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.mark.parametrize(
    ("run", "loss", "bits"),
    [
        ("plain", 5.1725, 7.4624),
        ("rounds", 5.1777, 7.4698),
        ("sharded", 5.1342, 7.4071),
        ("pipeline", 5.1554, 7.4377),
        ("8bit", 5.1728, 7.4627),
        ("fp16", 5.1342, 7.4071),
    ],
)
@pytest.mark.long_variants
def test_stored_run_evaluates_to_its_released_loss(saved: Path, run: str, loss: float, bits: float) -> None:
    printed = go(saved, "eval", run)
    found = re.fullmatch(r"step 10  loss (\S+)  bits_per_byte (\S+)  \(41 validation samples\)\n", printed)
    assert found is not None, printed
    assert [float(value) for value in found.groups()] == pytest.approx([loss, bits], abs=1e-3)


@pytest.mark.parametrize(
    ("run", "covered", "last"),
    [("plain", "step 10 only", 10), ("rounds", "step 10 only", 10), ("killed", "steps 0 to 7", 7)],
)
def test_stored_run_keeps_its_recoverable_steps(saved: Path, run: str, covered: str, last: int) -> None:
    printed = go(saved, "recover", run, "--inspect")
    assert f"You can roll back to {covered}.\nThe run resumes from step {last}.\n" in printed


@pytest.mark.parametrize(("run", "before"), [("plain", 10), ("rounds", 10), ("killed", 7)])
@pytest.mark.long_variants
def test_stored_run_resumes(saved: Path, run: str, before: int) -> None:
    printed = go(saved, "resume", run, "--set", "run.steps=12")
    assert f"Continuing after step {before}.\n" in printed
    assert "\nstep 12/12  loss " in printed and (saved / run / "report.html").exists()


@pytest.mark.parametrize(
    ("run", "losses"),
    [
        ("sharded", [5.132726, 5.099731, 5.088512, 5.063992]),
        ("pipeline", [5.153323, 5.118110, 5.101028, 5.088526]),
        ("8bit", [5.169262, 5.144068, 5.115554, 5.117697]),
        ("fp16", [5.132720, 5.099748, 5.088508, 5.064012]),
    ],
)
def test_run_from_an_earlier_release_resumes_with_the_original_losses(
    saved: Path, run: str, losses: list[float]
) -> None:
    go(saved, "resume", run, "--set", "run.steps=14")
    records = map(json.loads, (saved / run / "metrics/rank-0.jsonl").read_text().splitlines())
    assert [record["loss"] for record in records if record["kind"] == "step"][10:] == pytest.approx(losses, abs=1e-4)


@pytest.mark.long
def test_stored_killed_run_resumes_after_a_rollback(saved: Path) -> None:
    go(saved, "recover", "killed", "--to-step", "5")
    printed = go(saved, "resume", "killed", "--set", "run.steps=6")
    assert "Continuing after step 5.\n" in printed and "\nstep 6/6  loss " in printed


def test_stored_recipe_trains_on_stored_tokens(saved: Path) -> None:
    tokens = ("data.kind=tokens", 'data.path="tokens"', "run.steps=2", 'run.folder="new"')
    printed = go(saved, "train", "tiny.toml", "--workers", "1", *(word for one in tokens for word in ("--set", one)))
    assert "\nstep 2/2  loss " in printed


def test_plan_file_keeps_its_released_keys(saved: Path) -> None:
    """The predicted times may change between releases, but the keys may not."""
    then = tomllib.loads((saved / "plan.toml").read_text())
    layout = ", ".join(f"{name}={then['layout'][name]}" for name in ("tp", "pp", "dp"))
    go(saved, "plan", "--model", "gpt2", "--cluster", "h100:1x8", "--fix", layout, "-o", "today.toml")
    now = tomllib.loads((saved / "today.toml").read_text())
    assert {key: now[key] for key in ("format", "model", "job", "cluster")} == {
        key: then[key] for key in ("format", "model", "job", "cluster")
    }
    assert now["runs_with_train"] >= then["runs_with_train"]
    assert then["layout"].keys() <= now["layout"].keys() and then["predicted"].keys() <= now["predicted"].keys()
