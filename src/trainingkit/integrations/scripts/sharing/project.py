"""List the files that `--share .` sends: what git tracks, and small files that it does not ignore."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from trainingkit.integrations.scripts.sharing.script_files import list_files
from trainingkit.launch.workers.program import is_readable

MAX_UNTRACKED_BYTES = 5 * 10**6
_ROOT_MARKERS = (".git", ".project-root", "pyproject.toml", "setup.py")
_HIDDEN_MARKERS = (".project-root", ".here", ".gitkeep", ".keep")
"""The only hidden files that are sent although git does not track them."""
_GENERATED_NAME = re.compile(r"__pycache__|node_modules|wandb|mlruns|checkpoint-\d+|nohup\.out|.*\.log")
_GENERATED_MARKERS = ("pyvenv.cfg", "conda-meta/history", ".lock")
"""A folder with one of these files is an environment or a run folder."""


class Project(NamedTuple):
    """The files to send, the empty folders, and the untracked paths that are skipped because of their size."""

    files: list[Path]
    empty_folders: list[Path]
    too_large: list[Path]


def find_root(folder: Path) -> Path:
    """Return the root of the project that contains a folder. The search never rises to the home folder."""
    candidates = [path for path in (folder, *folder.parents) if not Path.home().resolve().is_relative_to(path)]
    if _ask_git(folder, "check-ignore", ".") is not None:
        return folder
    for markers in (_ROOT_MARKERS[:1], _ROOT_MARKERS):
        for path in candidates:
            if any(os.path.lexists(path / marker) for marker in markers):
                return path
    return folder


def list_project(root: Path) -> Project:
    """List a project. Without git, all files count as untracked, and `.gitignore` files still apply."""
    tracked = list_tracked(root)
    ignored = _ask_git(root, "ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory") or set()
    project = Project([], [], [])
    paths = set(tracked)
    for folder, files in _walk(root, ignored, {}):
        untracked = [path for path in files if path not in tracked and path.exists()]
        large = [path for path in untracked if path.stat().st_size > MAX_UNTRACKED_BYTES]
        if large and folder != root and not any(path.suffix == ".py" for path in files):
            project.too_large.append(folder)  # A part of a dataset or a checkpoint could pass for the whole.
            continue
        project.too_large.extend(large)
        paths |= set(untracked) - set(large)
        if folder != root and not any(folder.iterdir()):
            project.empty_folders.append(folder)
    for path in sorted(paths, key=lambda path: path.parts):
        if path.is_file():
            project.files.append(path)
        elif path in tracked and path.resolve().is_relative_to(root):
            project.files.extend(file.path for file in list_files(path))
    return project


def list_tracked(root: Path) -> set[Path]:
    """Return the files below a folder that git tracks."""
    return _ask_git(root, "ls-files", "-z", "--recurse-submodules") or set()


def is_generated_folder(path: Path) -> bool:
    """Return whether a path is an environment or a run folder."""
    return any(os.access(f"{path}/{name}", os.R_OK) for name in _GENERATED_MARKERS)


def _walk(folder: Path, ignored: set[Path], rules: Mapping[Path, GitIgnoreSpec]) -> Iterator[tuple[Path, list[Path]]]:
    """Yield each folder with its files and links, without what is ignored, hidden or generated."""
    if is_readable(folder / ".gitignore"):
        rules = {folder: _read_rules(folder / ".gitignore"), **rules}
    files = []
    for path in sorted(folder.iterdir(), key=str):
        is_hidden = path.name.startswith(".") and path.name not in _HIDDEN_MARKERS
        if is_hidden or path in ignored or _GENERATED_NAME.fullmatch(path.name) or _is_ignored(path, rules):
            continue
        if path.is_symlink() or not path.is_dir():
            files.append(path)
        elif os.access(path, os.R_OK | os.X_OK) and not is_generated_folder(path):
            yield from _walk(path, ignored, rules)
    yield folder, files


def _read_rules(path: Path) -> GitIgnoreSpec:
    valid = []
    for line in path.read_text(encoding="utf-8", errors="replace").splitlines():
        with contextlib.suppress(ValueError, re.error):  # git skips a malformed pattern too.
            GitIgnoreSpec.from_lines([line])
            valid.append(line)
    return GitIgnoreSpec.from_lines(valid)


def _is_ignored(path: Path, rules: Mapping[Path, GitIgnoreSpec]) -> bool:
    """Apply the rules of the nearest folder that has one for this path."""
    for folder, spec in rules.items():
        name = "/".join(path.parts[len(folder.parts) :])
        verdict = spec.check_file(f"{name}/" if path.is_dir() else name).include
        if verdict is not None:
            return verdict
    return False


def _ask_git(folder: Path, *arguments: str) -> set[Path] | None:
    """Return the paths that a git command prints, or None if it fails or git is not installed."""
    try:
        output = subprocess.run(["git", *arguments], cwd=folder, capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        return None
    return {folder / os.fsdecode(name) for name in output.split(b"\0") if name}
