"""Packages import only lower layers, and the import linter detects a violation."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LINT = Path(sys.executable).with_name("lint-imports")


def _run_import_linter(root: Path) -> tuple[int, str]:
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(root / "src"), str(ROOT / "lab" / "src")]),
        "COLUMNS": "200",
    }
    command = [str(LINT), "--no-cache"]
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.slow
def test_packages_import_only_lower_layers() -> None:
    """`make test` and `make lint` run the tool itself."""
    code, output = _run_import_linter(ROOT)
    assert code == 0, output


def test_imports_of_a_front_end_and_of_the_lab_are_caught(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "src", tmp_path / "src", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    with open(tmp_path / "src" / "trainingkit" / "core" / "units.py", "a") as units:
        units.write("\n\ndef planted() -> None:\n    import trainingkit.report\n    import trainingkit_lab.cpucap\n")
    code, output = _run_import_linter(tmp_path)
    assert code == 1
    assert "trainingkit.core is not allowed to import trainingkit.report" in output
    assert "trainingkit is not allowed to import trainingkit_lab" in output
