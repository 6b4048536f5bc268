"""Resolve a command's RUN argument, and suggest nearby runs if it is wrong."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from trainingkit.core.errors import RunFolderError
from trainingkit.core.runfolder import RunFolder

SHOWN = 3
"""The maximum number of runs to suggest."""


def run_folder(path: Path) -> RunFolder:
    """Return the run at `path`, or raise `RunFolderError` with the most recent runs nearby."""
    run = RunFolder(path.resolve())
    if run.recipe.is_file():
        return run
    raise RunFolderError(
        f"This is not a run folder: it {'holds no recipe.toml' if path.exists() else 'does not exist'}.",
        field="RUN",
        found=str(run.root),
        expected="a folder that `trainingkit train` made",
        next_step=_suggest_runs(run.root),
    )


def _suggest_runs(folder: Path) -> str:
    runs = sorted(set(_nearby_runs(folder)), key=lambda run: run.stat().st_mtime, reverse=True)
    if not runs:
        return (
            "Look where `trainingkit train` was started: runs are in runs/ there, or at run.folder. "
            "To search: find ~ -name recipe.toml"
        )
    more = f" and {len(runs) - SHOWN} more" if len(runs) > SHOWN else ""
    return f"Runs near it, newest first: {', '.join(str(run) for run in runs[:SHOWN])}{more}"


def _nearby_runs(folder: Path) -> Iterator[Path]:
    """Yield the runs in the folder, next to it, in its runs/ subfolder, and in ./runs."""
    for parent in (folder, folder.parent, folder / "runs", Path.cwd() / "runs"):
        for recipe in parent.glob("*/recipe.toml"):
            yield recipe.parent
