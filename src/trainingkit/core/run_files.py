"""Tell the files that a run has written from a user's files in the same folder.

A file is the run's only on evidence. Either it has one of the exact names that TrainingKit writes, or its writer has
entered it in `RUN/written.jsonl`. Its time, and the folder that it lies in, are no evidence.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from trainingkit.core.runfolder import RunFolder

LEDGER = "written.jsonl"
_TOP_FILES = (
    *("answers.json", "arrivals", "batch_sizes.json", "branches.json", "cached.json", "choices.json", "claims.jsonl"),
    *("copied-step", "decisions.jsonl", "history.json", "hosts.json", "job.json", "last-start", "listing.json"),
    *("output.log", "outputs.jsonl", "precision.json", "previous.jsonl", "received.json", "recipe.toml", "report.html"),
    *("script.json", "sharded.jsonl", "skips.json", "stop", "tracker-id", "unfinished", LEDGER),
    *("audience", "best-files.json", "choices.lock", "retired.jsonl", ".lock", ".first-launch", ".latest-launch"),
    *("bucket.json", ".bucket-lock", ".command-state", ".worker-wait"),
)
_SCRATCH_FOLDERS = ("exchange", "previous")
"""A launcher empties these folders at every start."""
_FOLDERS = (
    *("aside", "best-checkpoint", "journal", "logs", "metrics", "outbox", "outcomes", "phase-start"),
    *("preprocessing", "snapshots"),
)
_TOP_PATTERNS = (*_TOP_FILES, *_SCRATCH_FOLDERS, *_FOLDERS, "timeline", "work", ".needs-*", ".result-*")

SNAPSHOT_FILE = (
    r"(model|state|frozen|rank-\d+)-[0-9a-f]{5,}\.safetensors|(rank-\d+|shared|index|holders|manifest)\.json"
)
TEMPORARY_FILE = r"\.[^/]+\.\d+\.tmp|\.[0-9a-f]{16,32}\.partial"
"""The name of a file while `write_atomic` writes it, or while it is received."""
_PREPROCESSING_FILE = (
    r"(data_info|earlier_data|tokenizer(_config)?|special_tokens_map|added_tokens|vocab|(pre)?processor_config)\.json"
    r"|(merges|vocab)\.txt|(tokenizer|spiece|spm|sentencepiece\.bpe)\.model|(source|target)\.spm"
    r"|(chat_template|additional_chat_templates/\w+)\.jinja"
)
_NAMES = (
    *map(re.escape, _TOP_FILES),
    rf"({'|'.join(_SCRATCH_FOLDERS)}|\.result-\w+)/.+",
    r"\.needs-[^/]+",
    r"best-checkpoint/\d+",
    r"journal/(run-id|rank-\d+/seg-\d+\.a\d+\.tkj)",
    r"logs/(rank|joined)-\d+\.log",
    r"metrics/rank-\d+\.jsonl",
    rf"outbox/step-[\w-]+/({SNAPSHOT_FILE})",
    r"(outcomes|timeline)/rank-\d+\.json",
    rf"preprocessing/({_PREPROCESSING_FILE})",
    rf"(snapshots|phase-start)/(\.memory-id|\.?step-\d{{8,}}(\.(partial|replaced|removed))?/({SNAPSHOT_FILE}))",
    rf"(.+/)?({TEMPORARY_FILE})",
)
_OWN_NAME = rf"(aside/branch-\d{{8}}-\d{{6}}-\w+/)?({'|'.join(_NAMES)})"
"""It is compiled on first use, because `--help` imports this module."""

Stamp = tuple[int, int]
"""A file's size and modification time."""


def has_own_name(name: str) -> bool:
    """Return whether TrainingKit writes a file of this name, relative to a run folder."""
    return re.fullmatch(_OWN_NAME, name) is not None


def has_held_run(run: RunFolder) -> bool:
    """Return whether a run has been started in a folder. A project may have a `recipe.toml` or `snapshots/` too."""
    has_folders = all(map(os.path.lexists, (run.outcomes_folder, run.metrics_folder)))
    has_launch = all(map(os.path.lexists, (run.hosts, run.job)))
    with contextlib.suppress(OSError):
        if has_folders or has_launch or any(run.snapshots.glob("step-*/manifest.json")):
            return True
        with open(run.recipe, "rb") as recipe:
            return recipe.readline().startswith(b"# crc32 ")
    return False


def find_name_conflicts(run: RunFolder) -> list[str]:
    """Return the entries that a run would overwrite or delete, in a folder that has held no run so far."""
    replaced = (name for name in _TOP_FILES if name != "output.log")  # The log is only appended to.
    names = [name for name in replaced if (status := _status(run.root / name)) and status.st_size]
    for name in (*_SCRATCH_FOLDERS, "preprocessing"):
        if any(map(has_own_name, list_files(run, run.root / name))):
            names.append(name)
    # This comes last, because another rank may start the run in the meantime. A launcher locks the folder first.
    return [] if os.path.lexists(run.root / ".lock") or has_held_run(run) else names


def list_entries(run: RunFolder, top: Path | None = None) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the name and the status of `top` and of all that is below it. No link is followed.

    Args:
        top: By default, each entry of the run folder in which a run may write.
    """
    pending = [top] if top else [path for pattern in _TOP_PATTERNS for path in run.root.glob(pattern)]
    while pending:
        path = pending.pop()
        with contextlib.suppress(OSError):  # What cannot be read is not known to be the run's.
            status = path.lstat()
            yield str(path.relative_to(run.root)), status
            if stat.S_ISDIR(status.st_mode):
                pending += path.iterdir()


def list_files(run: RunFolder, top: Path | None = None) -> dict[str, Stamp]:
    """Return the stamps of the files and links among `list_entries`."""
    return {name: stamp_of(status) for name, status in list_entries(run, top) if not stat.S_ISDIR(status.st_mode)}


def stamp_of(status: os.stat_result) -> Stamp:
    """Return the values that an edit changes."""
    return status.st_size, status.st_mtime_ns


def note_written(run: RunFolder, paths: Iterable[Path]) -> None:
    """Enter complete files in the ledger. They count as the run's until they change."""
    statuses = {name: status for path in paths if (name := _name(run, path)) and (status := _status(path))}
    _append(run, [["file", name, stamp_of(status)] for name, status in statuses.items()])


def note_opened(run: RunFolder, path: Path) -> None:
    """Enter a file that is about to be written, so that its final stamp is not known."""
    if name := _name(run, path):
        _append(run, [["file", name, None]])


def note_moved(run: RunFolder, source: Path, target: Path) -> None:
    """Enter the rename of a file or a folder. It makes no file the run's that was not before."""
    if (old := _name(run, source)) and (new := _name(run, target)):
        _append(run, [["folder" if source.is_dir() or target.is_dir() else "move", old, new]])


def read_ledger(run: RunFolder) -> dict[str, Stamp | None]:
    """Return the entered files by their latest names, each with its stamp if that is known."""
    files: dict[str, Stamp | None] = {}
    with contextlib.suppress(OSError), open(run.root / LEDGER, "rb") as lines:
        for line in lines:
            with contextlib.suppress(ValueError, TypeError):  # A kill may have cut the line.
                kind, name, value = json.loads(line)
                if kind == "file":
                    files[name] = value and (value[0], value[1])
                    continue
                inside = [each for each in files if each.startswith(f"{name}/")] if kind == "folder" else []
                for old in filter(files.__contains__, (name, *inside)):
                    files[value + old.removeprefix(name)] = files.pop(old)
    return files


def delete_written(run: RunFolder, top: Path) -> None:
    """Delete the run's unchanged files at or below `top`, and the folders that are then empty. Ignore errors."""
    ledger = read_ledger(run)
    entries = dict(list_entries(run, top))
    names = [
        name
        for name, status in entries.items()
        if stat.S_ISDIR(status.st_mode) or has_own_name(name) or ledger.get(name) == stamp_of(status)
    ]
    with contextlib.suppress(OSError):
        delete_entries(run, {name: entries[name] for name in names})


def delete_entries(run: RunFolder, entries: Mapping[str, os.stat_result]) -> int:
    """Delete files, and those of the folders that are empty afterward. Return the size of the files."""
    deleted_bytes = 0
    # A folder follows its contents. The ledger stays to the end, so that an interrupted call can be repeated.
    for name in sorted(entries, key=lambda name: (name != ".", name != LEDGER, Path(name)), reverse=True):
        path = run.root / name
        if not stat.S_ISDIR(entries[name].st_mode):
            deleted_bytes += entries[name].st_size
            path.unlink(missing_ok=True)
        elif not any(path.iterdir()):
            path.rmdir()
    return deleted_bytes


def _status(path: Path) -> os.stat_result | None:
    with contextlib.suppress(OSError):
        return path.lstat()
    return None


def _name(run: RunFolder, path: Path) -> str | None:
    """Return a path relative to the run folder, or None if it is outside. A link counts as itself."""
    root = run.root.resolve()
    path = path.parent.resolve() / path.name
    return str(path.relative_to(root)) if path.is_relative_to(root) else None


def _append(run: RunFolder, lines: list[list[object]]) -> None:
    if lines:
        # On a full disk, training goes on, and the files are merely never deleted.
        with contextlib.suppress(OSError), open(run.root / LEDGER, "a", encoding="utf-8") as ledger:
            ledger.write("".join(f"\n{json.dumps(line)}" for line in lines))
