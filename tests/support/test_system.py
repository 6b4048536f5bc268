"""A missing system program skips a test, or fails it in CI, and no browser is downloaded."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.browser import open_browser
from support.system import REQUIRED_VARIABLE, require_program

OUTCOMES = (pytest.skip.Exception, pytest.fail.Exception)


@pytest.fixture
def only_chromium(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Set PATH to a folder with only a fake `chromium-browser`, and return that file."""
    program = tmp_path / "chromium-browser"
    program.touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    return program


def test_any_alternative_program_name_satisfies_the_requirement(
    only_chromium: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(REQUIRED_VARIABLE, "1")
    assert require_program("chromium", "chromium-browser") == str(only_chromium)


@pytest.mark.parametrize(("required", "outcome"), [("", OUTCOMES[0]), ("1", OUTCOMES[1])])
def test_a_missing_driver_is_named(
    only_chromium: Path, monkeypatch: pytest.MonkeyPatch, required: str, outcome: type[BaseException]
) -> None:
    monkeypatch.setenv(REQUIRED_VARIABLE, required)
    with pytest.raises(OUTCOMES, match="needs the program chromedriver") as caught:
        open_browser(only_chromium.parent / "profile")
    assert caught.type is outcome
