"""The lab's commands say how to install the lab, and no other command depends on it."""

from __future__ import annotations

import importlib.metadata

import pytest
from cli_inside import Command


def install_entry_points(monkeypatch: pytest.MonkeyPatch, *targets: str) -> None:
    """Replace the lab's entry point by these."""
    original = importlib.metadata.entry_points

    def entry_points(**selection: str) -> object:
        if selection.get("group") != "trainingkit.lab":
            return original(**selection)
        return [importlib.metadata.EntryPoint("commands", target, "trainingkit.lab") for target in targets]

    monkeypatch.setattr(importlib.metadata, "entry_points", entry_points)


@pytest.mark.parametrize(
    "words",
    [
        "bench network --hosts 4",
        "netlab --hosts 2 -- true",
        "plan score runs.csv --rows",
        "bench gpu --all",
        "bench gpu --only kernels,steps",
    ],
)
def test_lab_command_says_how_to_install_the_lab(command: Command, monkeypatch: pytest.MonkeyPatch, words: str) -> None:
    install_entry_points(monkeypatch)
    done = command(*words.split())
    assert done.code == 2
    assert "pip install ./lab" in done.stderr


@pytest.mark.parametrize("words", ["--help", "train --help", "plan --help", "bench gpu --help"])
def test_broken_lab_affects_no_other_command(command: Command, monkeypatch: pytest.MonkeyPatch, words: str) -> None:
    install_entry_points(monkeypatch, "a_lab_that_was_deleted:add_commands")
    assert command(*words.split()).code == 0
