"""Runs that release 2ec2c02 stored evaluate, export and resume as they did with that release.

On the CPU and the library versions that recorded them, resumed losses must be bitwise equal. That detects a changed
order of operations, which the tolerance for other machines cannot.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from stored_runs import CASES, arithmetic, observe

SAVED = Path(__file__).with_name("saved-2ec2c02")
EXPECTED = json.loads((SAVED / "expected.json").read_text())
QUICK = ("lora", "lora-chunked-loss", "lora-reasoning", "separate-disks")
TOLERANCES = {"lora-bf16-checkpoint": 0.1, "lora-bf16-compute": 0.1, "lowrank": 5e-3, "auto": 5e-3, "membership": 5e-3}
"""Another CPU may compute in bf16 by default, and may round a 4-bit value the other way."""


@pytest.mark.parametrize(
    "name", [name if name in QUICK else pytest.param(name, marks=pytest.mark.long) for name in CASES]
)
def test_a_run_evaluates_exports_and_resumes_as_in_its_release(tmp_path: Path, name: str) -> None:
    observed, expected = observe(shutil.copytree(SAVED, tmp_path / "copy"), name), EXPECTED["runs"][name]
    is_same_machine = arithmetic() == EXPECTED["arithmetic"]
    tolerance = 1e-4 if is_same_machine else TOLERANCES.get(name, 1e-4)
    assert observed["validation loss"] == pytest.approx(expected["validation loss"], abs=tolerance)
    assert observed["exported logits"] == pytest.approx(expected["exported logits"], abs=1e-4)
    assert observed["learning rates"] == pytest.approx(expected["learning rates"], rel=1e-9)
    assert observed["losses"] == pytest.approx(expected["losses"], abs=tolerance)
    if is_same_machine:
        assert observed["losses"] == expected["losses"], "the resumed run is rounded differently than in its release"
