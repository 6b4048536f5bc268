"""Keep a command's output from replacing a run's own files or the user's inputs."""

from __future__ import annotations

import contextlib
import fnmatch
import os
import re
from collections.abc import Iterable
from pathlib import Path

from trainingkit.core.errors import ConfigError, RunFolderError
from trainingkit.core.files import short_path, user_path
from trainingkit.core.run_files import find_name_conflicts, has_held_run, has_own_name
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_names

MAX_NAMED_FILES = 5
PAGE_HEAD_BYTES = 8192
_PAGE_HEAD = rb"\s*<!doctype html>.*<title>[^<]* - TrainingKit( run)?</title>"
"""How every HTML page of every release begins."""


def check_output_file(path: Path | None, option: str, inputs: Iterable[str | Path | None] = ()) -> None:
    """Raise `ConfigError` if writing a file would replace one of a run's files, or one of `inputs`.

    Args:
        option: The option that has chosen `path`.
        inputs: The files, folders, glob patterns and `file.py:name` references that the command reads.
    """
    if path is None:
        return
    target = Path(os.path.realpath(path))
    for root in target.parents:
        name = str(target.relative_to(root))
        is_stored = name.startswith(("work/", "aside/", "best-checkpoint/")) and os.access(target, os.F_OK)
        if (has_own_name(name) or is_stored) and has_held_run(RunFolder(root)):
            raise _refusal(f"The output would replace a file of the run {short_path(root)}.", option, path)
    if os.access(target, os.F_OK) and any(_is_part_of(target, str(each)) for each in inputs if each):
        raise _refusal("The output would replace an input.", option, path)


def check_page_file(path: Path | None, option: str, inputs: Iterable[str | Path | None] = ()) -> None:
    """Like `check_output_file`, for an HTML page, which may replace only an earlier page or an empty file."""
    check_output_file(path, option, inputs)
    # Writing reports any other kind of path.
    if path is not None and os.path.isfile(path) and not _is_page_or_empty(path):  # noqa: PTH113
        raise _refusal("The page would replace a file that is not a page of TrainingKit.", option, path)


def _is_page_or_empty(path: Path) -> bool:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        head = file.read(PAGE_HEAD_BYTES)
        return not head or re.match(_PAGE_HEAD, head, re.DOTALL) is not None
    return False


def check_new_run_folder(run: RunFolder, *, field: str) -> None:
    """Raise `RunFolderError` if a run would overwrite or delete the user's files in its folder."""
    if names := find_name_conflicts(run):
        raise RunFolderError(
            "The run would overwrite files that are in its folder already.",
            field=field,
            found=f"{format_names(names, MAX_NAMED_FILES)} in {short_path(run.root)}",
            next_step="Choose a new folder for the run, such as runs/my-run.",
        )


def _is_part_of(target: Path, source: str) -> bool:
    file, _, _ = source.rpartition(":")
    resolved = os.path.realpath(user_path(file if file.endswith(".py") else source))
    return target.is_relative_to(resolved) or fnmatch.fnmatchcase(str(target), resolved.replace("**/", "*"))


def _refusal(problem: str, option: str, path: Path) -> ConfigError:
    return ConfigError(problem, field=option, found=str(path), next_step="Choose another file. Nothing was written.")
