"""Parse the arguments that commands have in common.

Option values are read leniently, as in recipes: `1,024`, `7B`, `~/runs`, `BF16`. Integers cannot be fractional, and
paths cannot be URLs. A RUN argument is resolved to a run folder, and nearby runs are suggested if it is wrong.
It may be a run's name, and may be omitted if only one run fits the command.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

import cyclopts

from trainingkit.core import run_index
from trainingkit.core.coerce import coerce
from trainingkit.core.errors import RunFolderError
from trainingkit.core.files import check_local_path, short_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import comma_advice, format_names
from trainingkit.core.urls import check_url, is_url

MAX_SUGGESTED_RUNS = 3

Flag = Annotated[bool, cyclopts.Parameter(negative="")]
"""An option without a value, and without a --no- form."""


def convert_option(kind: Any, tokens: Sequence[cyclopts.Token]) -> Any:
    """Convert an option to `kind` with the recipe's rules, falling back to those of cyclopts. Raises ValueError."""
    for token in tokens if _takes_paths(kind) else ():
        if "://" in token.value:
            check_local_path(token.value, field=token.keyword or "PATH")
    if get_origin(kind) is Literal and len(tokens) == 1:
        tokens = [tokens[0].evolve(value=str(_convert_text(kind, tokens[0].value)))]
        return cyclopts.convert(kind, tokens)
    if kind is int and len(tokens) == 1:
        return _convert_text(kind, tokens[0].value)  # cyclopts would replace the error message
    return cyclopts.convert(kind, tokens, converter=_convert_text)


def _convert_location(kind: Any, tokens: Sequence[cyclopts.Token]) -> Any:
    if len(tokens) == 1 and "://" in tokens[0].value and is_url(tokens[0].value):
        return Path(check_url(tokens[0].value, field=tokens[0].keyword or "URL"))
    return convert_option(kind, tokens)


Location = Annotated[Path | None, cyclopts.Parameter(converter=_convert_location)]
"""A path that may also be a URL."""


def _takes_paths(kind: Any) -> bool:
    return kind is Path or any(map(_takes_paths, get_args(kind)))


def _convert_text(kind: Any, text: str) -> Any:
    if kind in (int, float, Path) or get_origin(kind) is Literal:
        value = coerce(text, kind, name="")
        if value is not text or get_origin(kind) is Literal:
            return value
    if kind in (int, float) and comma_advice(text):
        raise ValueError("a number without a comma is expected, such as 1024 or 2.5")
    if kind is int:
        try:
            return int(text, 0)  # 0xff
        except ValueError:
            raise ValueError("a whole number is expected") from None
    return cyclopts.convert(kind, [text])


def resolve_name(path: Path) -> Path:
    """Return the folder of the run with this bare name, or else `path`. An existing path takes precedence."""
    if len(path.parts) != 1 or path.exists():
        return path
    named = [run for run in _known_runs() if run.root.name == path.name]
    if len(named) > 1:
        folders = ", ".join(short_path(run.root) for run in named)
        raise RunFolderError("Several runs have this name.", field="RUN", found=folders, next_step="Pass its path.")
    return only_run(named).root if named else path


def is_run_name(path: Path) -> bool:
    """Return whether `path` is the bare name of one of this machine's runs."""
    return any(run.root.name == str(path) for run in _known_runs())


def local_runs() -> list[RunFolder]:
    """Return the runs in and below the current folder, starting with the newest."""
    return [run for run in _known_runs() if run.root.is_relative_to(Path.cwd())]


def active_runs() -> list[RunFolder]:
    """Return this machine's active runs, in any folder."""
    return [run for run in _known_runs() if run_index.is_active(run)]


def only_run(runs: Sequence[RunFolder], kind: str = "") -> RunFolder:
    """Return and name the only one of `runs`, for a command without RUN. `kind` is an adjective that describes them."""
    noun = f"{kind} run".lstrip()
    if len(runs) == 1:
        sys.stderr.write(f"Using the run {short_path(runs[0].root)}.\n")
        return runs[0]
    if not runs:
        advice = "Pass a run's folder or name. To list this machine's runs: trainingkit status"
        raise RunFolderError(f"RUN is missing, and no {noun} was found here.", field="RUN", next_step=advice)
    raise RunFolderError(
        f"RUN is missing, and there are several {noun}s.",
        field="RUN",
        found=format_names([short_path(run.root) for run in runs], MAX_SUGGESTED_RUNS),
        next_step="Pass one of them.",
    )


def choose_run(
    path: Path | None, *, prefer: Callable[[RunFolder], bool] = lambda _: True, may_be_job: bool = False
) -> RunFolder:
    """Return the run at `path`. Without one, return the only local run, or the only one that is preferred."""
    if path is None:
        runs = local_runs()
        path = only_run(list(filter(prefer, runs)) or runs).root
    return run_folder(path, may_be_job=may_be_job)


def _known_runs() -> list[RunFolder]:
    from trainingkit.report.status import find_runs

    return find_runs()


def run_folder(path: Path, *, may_be_job: bool = False) -> RunFolder:
    """Return the run at `path` or with that name, or raise `RunFolderError` with the most recent runs nearby.

    For a URL, the result is a view for reading. A command that changes the run calls `to_working_folder` first.
    """
    if is_url(path):
        from trainingkit.recovery.bucket import open_run

        return open_run(path)
    path = resolve_name(path)
    run = RunFolder(path.resolve())
    if run.recipe.is_file() or run.script.is_file() or (may_be_job and run.job.is_file()):
        return run
    if run.job.is_file():
        raise RunFolderError(
            "This is a job of `launch`, whose script keeps its own checkpoints.",
            field="RUN",
            found=str(run.root),
            next_step="See it with `trainingkit status`. To continue it, run its `launch` and `join` commands again.",
        )
    if run.hosts.is_file() and run.is_in_use():
        if may_be_job:  # A command that shows a job needs no recipe.
            return run
        raise RunFolderError(
            "This run has not started training: it is waiting for its hosts.",
            field="RUN",
            found=str(run.root),
            next_step="Try again once all hosts have joined.",
        )
    raise RunFolderError(
        f"This is not a run folder: it {'holds no recipe.toml' if path.exists() else 'does not exist'}.",
        field="RUN",
        found=str(run.root),
        expected="a folder that `trainingkit train` made",
        next_step=_suggest_runs(run.root),
    )


def to_working_folder(path: Path) -> Path:
    """Return `path`, or for a URL, the up-to-date local folder in which that run trains."""
    if not is_url(path):
        return path
    from trainingkit.core.bucket_state import working_folder
    from trainingkit.recovery.bucket import open_run, refresh

    run = RunFolder(working_folder(path, field="RUN").absolute())
    refresh(run)
    if not run.recipe.is_file():
        open_run(path, records_only=True)  # It explains a URL without a run.
        advice = "Repeat the command that has started it."
        raise RunFolderError("This run has no snapshot in its bucket.", field="RUN", next_step=advice)
    return run.root


def _suggest_runs(folder: Path) -> str:
    runs = sorted(set(_nearby_runs(folder)), key=lambda run: run.stat().st_mtime, reverse=True)
    if not runs:
        return (
            "Look where `trainingkit train` was started: runs are in runs/ there, or at run.folder. "
            "To search: find ~ -name recipe.toml"
        )
    return f"Runs near it, newest first: {format_names([str(run) for run in runs], MAX_SUGGESTED_RUNS)}"


def _nearby_runs(folder: Path) -> Iterator[Path]:
    """Yield the runs in the folder, next to it, in its runs/ subfolder, and in ./runs."""
    for parent in (folder, folder.parent, folder / "runs", Path.cwd() / "runs"):
        for recipe in parent.glob("*/recipe.toml"):
            yield recipe.parent
