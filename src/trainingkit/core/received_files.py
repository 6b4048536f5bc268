"""Write what another host has sent: atomically, below one folder, and never through a link."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit.core.files import remove_path


@contextlib.contextmanager
def receiving(root: Path, name: str, *, aside: Path | None = None, resumes: bool = False) -> Iterator[Path]:
    """Yield a temporary path for a file or a folder, which becomes `root / name` unless the context fails.

    Args:
        name: A relative path, which need not be trusted.
        aside: The folder to which anything in the way is moved. Omit it only where TrainingKit alone writes.
        resumes: Keep the temporary file after a failure, and yield it again at the next attempt.

    Raises:
        ConfigError: If the name leaves `root`.
    """
    require_inside([name])
    make_folder(root, name.rpartition("/")[0], aside=aside)
    target = root / name
    partial = partial_path(target)
    if os.path.lexists(partial) and (not resumes or partial.is_symlink()):
        remove_path(partial)
    try:
        yield partial
        if aside is not None and os.path.lexists(target):
            # A second hard link keeps the old version in its place until the new one replaces it.
            set_aside(root, name, aside, keeps_name=partial.is_file() and is_plain_file(root, name))
        partial.replace(target)
    finally:
        if not resumes and os.path.lexists(partial):
            remove_path(partial)


def extend_record(path: Path, blocks: Iterable[bytes]) -> None:
    """Append to a run's record. Its readers skip an incomplete line, so it is not copied first."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o666), "ab") as file:
        file.writelines(blocks)


def partial_path(target: Path) -> Path:
    """Return the hidden path at which `receiving` assembles `target`."""
    return target.with_name(f".{hashlib.sha256(os.fsencode(target.name)).hexdigest()[:16]}.partial")


def make_folder(root: Path, name: str, *, aside: Path | None = None) -> None:
    """Create a folder and its parents. Move a link or a file in the way to `aside`, or raise FileExistsError."""
    if stat.S_ISDIR(_read_mode(root, name)):
        return
    root.mkdir(parents=True, exist_ok=True)
    folder = root
    for part in Path(name).parts:
        folder /= part
        if folder.is_dir() and not folder.is_symlink():
            continue
        if aside is not None and os.path.lexists(folder):
            set_aside(root, str(folder.relative_to(root)), aside)
        folder.mkdir(exist_ok=not folder.is_symlink())  # A running script may create it at the same time.


def set_aside(root: Path, name: str, aside: Path, *, keeps_name: bool = False) -> None:
    """Move `root / name` to `aside / name`, which must be unused. With `keeps_name`, try a hard link instead."""
    make_folder(aside, name.rpartition("/")[0])
    if keeps_name:
        with contextlib.suppress(OSError):
            (aside / name).hardlink_to(root / name)
            return
    (root / name).rename(aside / name)


def new_aside(parent: Path) -> Path:
    """Return an unused path for what one transfer replaces, so that it overwrites nothing from an earlier one."""
    paths = (parent / f"files-{number}" for number in itertools.count(1))
    return next(path for path in paths if not os.path.lexists(path))


def is_plain_file(root: Path, name: str) -> bool:
    """Return whether a name is a regular file that is reached from `root` without any link."""
    return stat.S_ISREG(_read_mode(root, name))


def _read_mode(root: Path, name: str) -> int:
    """Return the mode of a name or of the first link on the way to it, or 0 if it cannot be reached."""
    path = str(root)  # This runs for every file of a dataset, and a `Path` costs more than the system call.
    mode = 0
    for part in name.split("/"):
        path += f"/{part}"
        try:
            mode = os.lstat(path).st_mode
        except OSError, ValueError:
            return 0
        if stat.S_ISLNK(mode):
            break
    return mode


def is_inside(name: str) -> bool:
    """Return whether a name is a normalized relative path that stays below its folder."""
    return "\0" not in name and {"", ".", ".."}.isdisjoint(name.split("/"))


def require_inside(names: Iterable[str]) -> None:
    """Raise `ConfigError` if a name is not a path below the working folder."""
    for name in names:
        if not is_inside(name):
            raise ConfigError(
                "A run's file must be below its working folder.",
                found=f"{name!r:.200}",
                next_step="Use a relative path without '..'.",
            )
