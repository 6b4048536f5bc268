"""The pinned versions install on the oldest supported Python, including its first patch release."""

from __future__ import annotations

import tomllib
from importlib.metadata import distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]


def test_no_pin_needs_a_newer_python_than_the_project() -> None:
    floor = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"].removeprefix(">=")
    python = {"python_version": floor, "python_full_version": f"{floor}.0"}
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if line and not line.startswith("#")]
    versions = {
        canonicalize_name(pin.name): pin.specifier for pin in pins if not pin.marker or pin.marker.evaluate(python)
    }
    needs = {
        package.name: package.metadata.get("Requires-Python", "")
        for package in distributions()
        if package.version in versions.get(canonicalize_name(package.name), ())
    }
    assert "pytest" in needs
    assert {name: need for name, need in needs.items() if floor not in SpecifierSet(need)} == {}
