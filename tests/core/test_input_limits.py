"""Oversize and deeply nested settings are refused with a short message."""

from pathlib import Path

import pytest

from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section, check


class Run(Section):
    """A minimal config section with one integer and one float."""

    steps: int = 1
    lr: float = 1.0


def load_section(folder: Path, text: str) -> Run:
    (folder / "a.toml").write_text(text)
    return check(Run, toml.load(folder / "a.toml"))


@pytest.mark.parametrize(
    ("start", "repeated", "count", "end", "cause"),
    [
        ("", "a.", 30_000, "a = 1", "nested too deeply"),
        ("[", '"#" . ', 30_000, "a]", "nested too deeply"),
        ("x = {", "'a'.", 30_000, "a = 1}", "nested too deeply"),
        ("steps = ", "[", 100_000, "", "nested too deeply"),
        ("steps = ", "9", 5000, "", "too many digits"),
        ("lr = 0x", "f", 5000, "", "too many digits"),
        ("#", "x", toml.MAX_BYTES, "", "too large"),
        ("steps = '", "a.", 100_000, "'", "characters omitted"),
        ("steps = '", "1 ", 100_000, "x1'", "characters omitted"),
        ("", "k", 100_000, " = 1", "characters omitted"),
        ("extends = '", "k", 100_000, "'", "characters omitted"),
    ],
)
def test_oversized_input_is_refused_with_a_short_message(
    tmp_path: Path, start: str, repeated: str, count: int, end: str, cause: str
) -> None:
    with pytest.raises(ConfigError, match=cause) as caught:
        load_section(tmp_path, start + repeated * count + end)
    assert len(str(caught.value)) < 2500


def test_oversized_overrides_are_refused() -> None:
    for override in ("a." * 5000 + "a=1", "steps=" + "9" * 5000):
        with pytest.raises(ConfigError):
            check(Run, toml.apply_overrides({}, [override]))


def test_messages_escape_terminal_controls() -> None:
    assert "\\x1b[2J" in str(ConfigError("Bad name.", found="\x1b[2J"))
