"""Bring the `--share` paths of a `launch` job up to date from the first host, each time the job starts.

The files are sent as under `train SCRIPT`. Here they may also be the script's checkpoints, which appear, change and
disappear between two starts. A joining host must then see the same checkpoints as the first one, and still keep the
files that only its own ranks have added to them, such as their random states.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch import script_files
from trainingkit.launch.host_record import ScriptRecord
from trainingkit.launch.job_reports import read_report, write_report
from trainingkit.launch.program import find_program

MAX_PARTS = 32
"""The entries of a folder that has at most this many are sent separately, so that unchanged ones are not sent again."""
_PER_RANK_NAME = re.compile(r"rank|rng|random", re.IGNORECASE)


def name_roots(record: ScriptRecord, *, may_be_missing: bool) -> list[str]:
    """Return the `--share` paths relative to the working folder. Raise `ConfigError` if one cannot be shared."""
    folder = Path(record.folder).resolve()
    names = [os.path.relpath(folder / given, folder) for given in record.share]
    for given, name in zip(record.share, names, strict=True):
        is_hidden = any(part.startswith(".") for part in name.split("/"))
        if is_hidden or script_files.list_files(folder / name):
            script_files.name_shared(given, folder)
        elif not (may_be_missing or (folder / name).is_dir()):
            raise ConfigError(
                "There is nothing to share at this path.",
                field="--share",
                found=repr(given),
                next_step="Check the spelling. If the script will write its checkpoints there, create the folder.",
            )
    return names


def list_parts(record: ScriptRecord, roots: list[str], run: RunFolder) -> list[str]:
    """Return the paths to send now: what `roots` contain, and the Python files that the script names by path."""
    folder = Path(record.folder).resolve()
    own_folder = run.root.resolve()
    parts = []
    for root in (folder / name for name in roots):
        entries = sorted(root.glob("[!.]*")) if root.is_dir() else [root]
        if len(entries) > MAX_PARTS and own_folder not in entries:
            entries = [root]
        entries = [each for each in entries if each.name != "__pycache__" and not each.match("cache-*.arrow")]
        parts += [each for each in entries if not RunFolder(each).job.exists() and script_files.list_files(each)]
    names = [each.relative_to(folder).as_posix() for each in parts]
    program = find_program(record.command, folder)
    text = " ".join([program.path.read_text(encoding="utf-8", errors="replace"), *program.argv[1:]])
    for name in script_files.find_unshared(program, folder, names):
        if name.endswith(".py") and name in text:
            with contextlib.suppress(ConfigError):  # The user is told of all paths that are not sent.
                names.append(script_files.name_shared(name, folder))
    return names


@contextlib.contextmanager
def replacing_shared(run: RunFolder, roots: Mapping[str, bool], digests: Mapping[str, str]) -> Iterator[None]:
    """Clear the outdated files from a joining host's shared paths, so that the context can receive the current ones.

    A file that this host has written is never deleted. It stays in its place if it completes one of the first host's
    checkpoints, and is otherwise moved to RUN/aside.

    Args:
        roots: The shared paths, and whether each is a folder on the first host.
        digests: The parts that the first host offers.
    """
    script_files.require_inside([*roots, *digests])
    work = run.work.resolve()
    held = run.root.resolve() / "held"
    manifest = run.root / "received.json"
    with run.written():
        received = read_report(dict[str, int], manifest) or {}
        for name, changed_ns in _list_files(work, roots).items():
            if received.get(name) != changed_ns:
                _move(work / name, held / name)
        current = {name for name, digest in digests.items() if script_files.digest_path(work / name) == digest}
        for name in _list_files(work, roots):
            if name not in current and current.isdisjoint(map(str, Path(name).parents)):
                (work / name).unlink()
        for root in roots:
            _remove_empty_folders(work / root)
    yield
    with run.written():
        write_report(manifest, _list_files(work, roots))
        for name in _list_files(held, roots):
            target = work if _completes_checkpoint(Path(name), work, roots) else run.root / "aside"
            _move(held / name, target / name)
        _remove_empty_folders(held)
        for root in filter(roots.get, roots):
            (work / root).mkdir(parents=True, exist_ok=True)


def _completes_checkpoint(name: Path, work: Path, roots: Mapping[str, bool]) -> bool:
    """Return whether a file is missing from a received folder. Directly in a root, it may be a newer checkpoint."""
    if str(name) in roots or os.path.lexists(work / name) or not (work / name.parent).is_dir():
        return False
    return str(name.parent) not in roots or _PER_RANK_NAME.search(name.name) is not None


def _list_files(folder: Path, roots: Mapping[str, bool]) -> dict[str, int]:
    """Return the modification time of each file below the roots. Links to the user's own files are left out."""
    paths = [each.path for root in roots for each in script_files.list_files(folder / root)]
    return {each.relative_to(folder).as_posix(): each.stat().st_mtime_ns for each in paths if each.resolve() == each}


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    source.replace(target)


def _remove_empty_folders(root: Path) -> None:
    if root.resolve() != root:
        return
    for folder, _, _ in os.walk(root, topdown=False):
        with contextlib.suppress(OSError):
            Path(folder).rmdir()
