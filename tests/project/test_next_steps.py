"""Every user-facing error in the source has a next step."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from trainingkit.core import errors

SOURCE = Path(__file__).parents[2] / "src" / "trainingkit"
PACKAGES = sorted(path.name for path in SOURCE.iterdir() if path.suffix == ".py" or (path / "__init__.py").is_file())
FAMILY = {name for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, Exception)}


def missing_advice(text: str) -> list[int]:
    """Find the lines that create a TrainingKit error whose `next_step` is missing or may be None."""
    found = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in FAMILY:
            given = {word.arg: word.value for word in node.keywords}
            whole = None in given or ("next_step" in given and not _may_be_none(given["next_step"]))
            found += [] if whole else [node.lineno]
    return found


def _may_be_none(value: ast.expr) -> bool:
    if isinstance(value, ast.IfExp):
        return _may_be_none(value.body) or _may_be_none(value.orelse)
    return isinstance(value, ast.Constant) and value.value is None


def test_checker_finds_errors_without_a_next_step() -> None:
    assert missing_advice('raise ConfigError("no", field="x")') == [1]
    assert missing_advice('raise ClusterError("no", next_step="go" if x else None)') == [1]
    assert missing_advice('raise ClusterError("no", next_step="go")\nValueError("no")\nConfigError("no", **rest)') == []


@pytest.mark.parametrize("package", PACKAGES)
def test_all_errors_say_what_to_do_next(package: str) -> None:
    place = SOURCE / package
    files = [place] if place.is_file() else sorted(place.rglob("*.py"))
    assert files
    found = {str(path.relative_to(SOURCE)): lines for path in files if (lines := missing_advice(path.read_text()))}
    assert found == {}
