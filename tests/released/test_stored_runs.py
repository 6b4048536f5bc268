"""Runs that a release stored export equal logits, resume from their step, and stay near their recorded losses.

A resumed run follows today's rules, so it may round differently. That moves these runs' losses by about 1e-6, or
1e-3 in bf16. Lost optimizer state moves them by about 0.17, as a test below shows, and lost weights by more.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import stored_job
from stored_runs import CASES, DEADLINE_S, RELEASES, observe, read_steps, run_customized

from ranks.cli import run_cli
from trainingkit.cluster.tunnel.invitation import Invitation

QUICK = ("lora", "lora-chunked-loss", "lora-reasoning", "separate-disks", "global-batch", "pretrain")
TOLERANCE = 5e-3
"""It leaves room for another CPU, which may round a 4-bit value the other way."""
TOLERANCES = {"lora-bf16-checkpoint": 0.02, "lora-bf16-compute": 0.02}
"""bf16 keeps only three digits, and CPUs differ in where they round to it."""
OTHER_SAMPLES = ("lora-reasoning", "blank-questions")
"""Today's rules make other samples of these runs' data, so only their mean loss can be compared.

The state of their optimizers is restored by the same code as that of "lora" and "global-batch".
"""
FORGET_OPTIMIZER = """\
from trainingkit.recovery import training_state

training_state._restore_optimizer = lambda *_: []
"""


def copy_release(name: str, target: Path) -> tuple[Path, dict[str, Any]]:
    """Copy the folder of the release that stored a run. Return the copy, and what the release observed."""
    (saved,) = (Path(__file__).with_name(f"saved-{commit}") for commit, cases in RELEASES.items() if name in cases)
    return shutil.copytree(saved, target), json.loads((saved / "expected.json").read_text())["runs"][name]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("name", "verb"),
    [pytest.param(name, "resume", marks=() if name in QUICK else pytest.mark.long) for name in CASES]
    + [pytest.param(name, "train", marks=pytest.mark.long) for name in ("lora", "seq2seq", "lowrank", "global-batch")],
)
def test_a_run_evaluates_exports_and_resumes_as_in_its_release(tmp_path: Path, name: str, verb: str) -> None:
    root, expected = copy_release(name, tmp_path / "copy")
    observed = observe(root, name, verb)
    assert observed["exported logits"] == pytest.approx(expected["exported logits"], abs=1e-4)
    # An extended pretraining run goes back to before its decay phase.
    assert observed["repeated steps"] == (3 if CASES[name].pretrains else 0)
    assert observed["learning rates"] == pytest.approx(expected["learning rates"], rel=1e-9)
    if name in OTHER_SAMPLES:
        assert fmean(observed["losses"]) == pytest.approx(fmean(expected["losses"]), abs=0.2)
        return
    tolerance = TOLERANCES.get(name, TOLERANCE)
    assert observed["validation loss"] == pytest.approx(expected["validation loss"], abs=tolerance)
    assert observed["losses"] == pytest.approx(expected["losses"], abs=tolerance)


@pytest.mark.long
def test_the_tolerances_would_catch_lost_optimizer_state(tmp_path: Path) -> None:
    root, expected = copy_release("lora", tmp_path / "copy")
    run_customized(root, ["resume", "lora", "--set", "run.epochs=1.6"], FORGET_OPTIMIZER, exit_code=0)
    losses = [step["loss"] for step in read_steps(root / "lora")[-len(expected["losses"]) :]]
    assert losses[0] == pytest.approx(expected["losses"][0], abs=TOLERANCE)
    assert losses != pytest.approx(expected["losses"], abs=max(TOLERANCES.values()))


@pytest.mark.long
@pytest.mark.parametrize(("release", "result"), [("615a225c", "plain.json"), ("0984cdf8", "resumed.json")])
def test_a_stopped_script_resumes_to_its_recorded_result(tmp_path: Path, release: str, result: str) -> None:
    folder = shutil.copytree(Path(__file__).with_name(f"saved-{release}") / "script", tmp_path / "copy")
    record = folder / "run/script.json"
    record.write_text(json.dumps(json.loads(record.read_text()) | {"folder": str(folder)}))

    ended = run_cli(["resume", "run"], cwd=folder, deadline_s=DEADLINE_S)

    assert ended.code == 0, ended.stdout + ended.stderr
    assert "STEP 2\n" not in ended.stdout and "STEP 10\n" in ended.stdout
    expected = json.loads((folder / result).read_text())
    assert json.loads((folder / "result.json").read_text()) == pytest.approx(expected, abs=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("release", stored_job.JOBS)
def test_a_stopped_launch_job_continues_with_its_invitation_and_each_hosts_files(tmp_path: Path, release: str) -> None:
    root = stored_job.restore(Path(__file__).with_name(f"saved-{release}") / "job", tmp_path / "copy")
    (saved,) = root.glob("host-0/*cache/trainingkit/invitations/*")
    earlier = Invitation.parse(saved.read_text().strip())
    for host in ("host-0", "host-1"):
        (run,) = (root / host / "runs").iterdir()
        assert "stopped" in run_cli(["status", str(run)], cwd=root / host).stdout

    with stored_job.launched(root, stored_job.JOBS[release]) as (invitation, commands):
        hosts = [command.wait(DEADLINE_S) for command in commands]

    assert Invitation.parse(invitation).secret == earlier.secret
    for host in hosts:
        assert host.code == 0, host.stdout + host.stderr
        # Each step halves the distance to the ranks' mean target of 64.
        assert "steps 4 to 6 end at 63.0" in host.stdout


def test_an_invitation_of_format_1_can_be_read() -> None:
    invitation = Invitation.parse("tk1://192.0.2.1:29400/aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypqdnza")
    assert str(invitation.address) == "192.0.2.1:29400"
    assert (invitation.secret, invitation.is_relay) == (bytes(range(32)), True)
