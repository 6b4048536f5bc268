"""Runs that a release stored evaluate, export and resume as they did with that release.

On the CPU and the library versions that recorded them, resumed losses must be bitwise equal. That detects a changed
order of operations, which the tolerance for other machines cannot.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import stored_job
from stored_runs import CASES, DEADLINE_S, RELEASES, arithmetic, observe

from ranks.cli import run_cli
from trainingkit.cluster.tunnel.invitation import Invitation

QUICK = ("lora", "lora-chunked-loss", "lora-reasoning", "separate-disks", "global-batch", "pretrain")
TOLERANCES = {
    "lora-bf16-checkpoint": 0.1,
    "lora-bf16-compute": 0.1,
    "lowrank": 5e-3,
    "auto": 5e-3,
    "membership": 5e-3,
    "hidden": 5e-3,
    "auto-format-3": 5e-3,
    "invited": 5e-3,
    "pretrain": 5e-3,
    "open": 5e-3,
    "owners": 5e-3,
    **dict.fromkeys(RELEASES["05f5421a"], 5e-3),
    **dict.fromkeys(RELEASES["0984cdf8"], 5e-3),
    **dict.fromkeys(RELEASES["3a14f2b2"], 5e-3),
}
"""Another CPU may compute in bf16 by default, and may round a 4-bit value the other way."""


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("name", "verb"),
    [pytest.param(name, "resume", marks=() if name in QUICK else pytest.mark.long) for name in CASES]
    + [pytest.param(name, "train", marks=pytest.mark.long) for name in ("lora", "seq2seq", "lowrank", "global-batch")],
)
def test_a_run_evaluates_exports_and_resumes_as_in_its_release(tmp_path: Path, name: str, verb: str) -> None:
    (saved,) = (Path(__file__).with_name(f"saved-{commit}") for commit, cases in RELEASES.items() if name in cases)
    recorded = json.loads((saved / "expected.json").read_text())
    observed, expected = observe(shutil.copytree(saved, tmp_path / "copy"), name, verb), recorded["runs"][name]
    is_same_machine = arithmetic() == recorded["arithmetic"]
    tolerance = 1e-4 if is_same_machine else TOLERANCES.get(name, 1e-4)
    assert observed["validation loss"] == pytest.approx(expected["validation loss"], abs=tolerance)
    assert observed["exported logits"] == pytest.approx(expected["exported logits"], abs=1e-4)
    assert observed["learning rates"] == pytest.approx(expected["learning rates"], rel=1e-9)
    assert observed["losses"] == pytest.approx(expected["losses"], abs=tolerance)
    if is_same_machine:
        assert observed["losses"] == expected["losses"], "the resumed run is rounded differently than in its release"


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
