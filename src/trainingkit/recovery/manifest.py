"""The lists of a snapshot's files: the manifest of one folder, and the index of all disks.

`manifest.json` is written last, so its presence marks the snapshot as complete. It lists every other file in the folder
with its size and CRC-32, and carries a CRC-32 of its own content. A reader accepts only the exact text that this
version would write, so it detects any flipped bit. A file that it does not list, such as a user's note, is no part of
the snapshot, and is neither read nor deleted.

`index.json` is the same on every disk and lists the tensor files of all of them. Files of the same name are
interchangeable between disks. A snapshot that was written to a single disk has no index. If its ranks held different
shards, `holders.json` has the same form, so that a rank can find its own files without opening the others.
"""

from __future__ import annotations

import bisect
import json
import os
import re
import stat
import zlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.core.files import crc32_of
from trainingkit.core.run_files import SNAPSHOT_FILE, TEMPORARY_FILE
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.read_errors import ABSENT, retrying
from trainingkit.upgrade.snapshots import upgrade_index

MANIFEST = "manifest.json"
FORMAT = 1

INDEX = "index.json"
HOLDERS = "holders.json"

MODEL = "model"
"""File name prefix for parameters and buffers."""
FROZEN = "frozen"
"""File name prefix for parameters that do not change. The rest of the name is a digest of the contents."""
STATE = "state"
"""File name prefix for other tensors that replicas have in common, such as the optimizer state."""
PER_RANK = "rank"
"""File name prefix for tensors that belong to one rank, such as its residuals."""
_RANK_FILE = re.compile(r"rank-(\d+)(?:\.json|-\d+\.safetensors)")
_WRITTEN_NAME = re.compile(f"{SNAPSHOT_FILE}|{TEMPORARY_FILE}")


def owner_of_file(name: str) -> int | None:
    """Return the rank whose JSON state or per-rank tensors a file holds, or None for any other file."""
    match = _RANK_FILE.fullmatch(name)
    return int(match[1]) if match else None


@dataclass(frozen=True)
class FileRecord:
    """Size in bytes and CRC-32 (zlib's polynomial) of one file."""

    bytes: int
    crc32: int


@dataclass(frozen=True)
class Manifest:
    """The metadata and file list of one snapshot.

    Args:
        step: The number of steps committed when it was taken.
        world_size: The number of ranks that wrote it. Each wrote a `rank-{r}.json`.
        time_s: When rank 0 began the snapshot, in seconds since the epoch. It identifies the snapshot across disks.
        files: The size and checksum of every other file in the folder, by file name.
    """

    step: int
    world_size: int
    time_s: float
    files: Mapping[str, FileRecord]

    @property
    def total_bytes(self) -> int:
        """Bytes of all listed files."""
        return sum(record.bytes for record in self.files.values())


class BadManifest(Exception):
    """A manifest is missing or invalid. The message gives the reason."""


def render(manifest: Manifest) -> str:
    """Return the canonical text of a manifest."""
    files = {name: {"bytes": each.bytes, "crc32": each.crc32} for name, each in sorted(manifest.files.items())}
    body = {
        "format": FORMAT,
        "step": manifest.step,
        "world_size": manifest.world_size,
        "time_s": manifest.time_s,
        "files": files,
    }
    crc = zlib.crc32(json.dumps(body, separators=(",", ":")).encode())
    return json.dumps({**body, "crc32": crc}, indent=1) + "\n"


def parse(raw: bytes) -> Manifest:
    """Parse and validate the text of a manifest.

    Raises:
        BadManifest: If the text is not JSON, has the wrong format version or types, or is not the canonical text.
    """
    try:
        table = json.loads(raw)
        if table["format"] != FORMAT:
            raise BadManifest(f"found format {table['format']!r}, expected {FORMAT}")
        files = {
            checked_file_name(name): FileRecord(_parse_count(entry["bytes"]), _parse_count(entry["crc32"]))
            for name, entry in table["files"].items()
        }
        step, world_size = _parse_count(table["step"]), _parse_count(table["world_size"])
        manifest = Manifest(step, world_size, float(table["time_s"]), files)
        is_canonical = render(manifest).encode() == raw
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError, OverflowError) as error:
        raise BadManifest(f"it cannot be read ({type(error).__name__}: {error})") from error
    if not is_canonical:
        raise BadManifest("its content does not match its own checksum")
    return manifest


def read(folder: Path) -> Manifest:
    """Read a snapshot folder's manifest.

    Raises:
        BadManifest: If it is missing or damaged.
        OSError: If it cannot be read in several attempts.
    """
    try:
        return parse(retrying((folder / MANIFEST).read_bytes))
    except ABSENT as error:
        raise BadManifest("there is none, so the snapshot was not finished") from error


def mismatch(
    folder: Path, manifest: Manifest, *, checksums_of: Collection[str] | None = None, lists_folder: bool = True
) -> str | None:
    """Describe the first difference between a folder and its manifest, or return None.

    Names, kinds and sizes are compared first; contents are read afterwards. Unlisted files make no difference.

    Args:
        checksums_of: The files whose checksums to verify, or None for all.
        lists_folder: False if another rank checks all sizes. Only the files in `checksums_of` are then examined.

    Raises:
        OSError: If a file cannot be read in several attempts, so that the result is not known.
    """
    checked = {name: each for name, each in manifest.files.items() if checksums_of is None or name in checksums_of}
    sized = manifest.files if lists_folder else checked
    return _differing_sizes(folder, sized) or _differing_content(folder, checked)


def own_names(folder: Path) -> set[str]:
    """Return the names of the entries that belong to a snapshot. Raise OSError if the folder cannot be read."""
    present = {path.name for path in retrying(lambda: list(folder.iterdir()))}
    try:
        return present & {MANIFEST, *read(folder).files}
    except BadManifest:
        return set(filter(_WRITTEN_NAME.fullmatch, present))


def checksum(path: Path) -> int:
    """Compute the CRC-32 of a file, with heartbeats."""
    return retrying(lambda: crc32_of(path, keep_alive))


def is_intact(path: Path, record: FileRecord) -> bool:
    """Return whether a file exists and has the recorded size and checksum. Raise OSError if it cannot be read."""
    files = {path.name: record}
    return not (_differing_sizes(path.parent, files) or _differing_content(path.parent, files))


def _differing_sizes(folder: Path, files: Mapping[str, FileRecord]) -> str | None:
    for name, record in files.items():
        keep_alive()
        try:
            status = retrying(partial(os.lstat, f"{folder}/{name}"))
        except ABSENT:
            return f"{name} is missing, expected {record.bytes} bytes"
        if not stat.S_ISREG(status.st_mode):
            return f"{name} is not a regular file"
        if status.st_size != record.bytes:
            return f"{name} has the wrong size: found {status.st_size} bytes, expected {record.bytes}"
    return None


def _differing_content(folder: Path, files: Mapping[str, FileRecord]) -> str | None:
    for name, record in files.items():
        try:
            crc = checksum(folder / name)
        except ABSENT:
            return f"{name} is missing, expected {record.bytes} bytes"
        if crc != record.crc32:
            return f"{name} has changed: found CRC-32 {crc:08x}, expected {record.crc32:08x}"
    return None


def _parse_count(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise ValueError(f"{value!r} is not a count")
    return value


def checked_file_name(name: str) -> str:
    """Return `name`, or raise ValueError unless it names a file directly inside a snapshot folder."""
    if name in ("", ".", "..", MANIFEST) or "/" in name or "\0" in name:
        raise ValueError(f"{name!r} is not the name of a file in the folder")
    return name


@dataclass(frozen=True)
class Index:
    """Describes a snapshot across all disks.

    Args:
        hosts: Each rank's host name, for messages.
        holders: For each tensor file, the ranks that held its tensors in memory, in ascending order. Their disks have
            the file. Files with the same holders may share one list.
        shapes: The full shape of each sharded tensor.
    """

    hosts: list[str]
    holders: dict[str, list[int]]
    shapes: dict[str, list[int]]

    def files(self, *kinds: str, rank: int | None = None) -> set[str]:
        """Return the names of the files with the given prefixes, optionally only those that `rank` held."""
        names = (name for name in self.holders if name.startswith(kinds))
        return {name for name in names if rank is None or self._holds(rank, name)}

    def _holds(self, rank: int, name: str) -> bool:
        ranks = self.holders[name]
        position = bisect.bisect_left(ranks, rank)
        return position < len(ranks) and ranks[position] == rank

    def hosts_of(self, files: set[str]) -> str:
        """Name hosts whose disks together have `files`."""
        ranks = sorted({self.holders[name][0] for name in files})
        return ", ".join(f"{self.hosts[rank]} (rank {rank})" for rank in ranks)

    def render(self) -> str:
        """Return the text of `index.json`. A list of ranks that several files share is stored once, under `groups`."""
        groups = {id(ranks): ranks for ranks in self.holders.values()}
        numbers = {identity: number for number, identity in enumerate(groups)}
        holders = {name: numbers[id(ranks)] for name, ranks in self.holders.items()}
        table = {"hosts": self.hosts, "groups": list(groups.values()), "holders": holders, "shapes": self.shapes}
        return json.dumps(table, separators=(",", ":"))

    @staticmethod
    def parse(text: str | bytes) -> Index:
        """Parse the text of `index.json`."""
        table = upgrade_index(json.loads(text))
        groups = dict(enumerate(table.pop("groups")))
        table["holders"] = {name: groups[number] for name, number in table["holders"].items()}
        return Index(**table)


def read_index(snapshot: Path) -> Index | None:
    """Return the index of a verified snapshot folder, or None if the snapshot was written to a single disk."""
    return _read_listing(snapshot / INDEX)


def read_holders(snapshot: Path) -> Index | None:
    """Return which ranks held the files of a verified snapshot, on any number of disks, or None if it does not say."""
    return _read_listing(snapshot / HOLDERS) or read_index(snapshot)


def _read_listing(path: Path) -> Index | None:
    return Index.parse(retrying(path.read_bytes)) if retrying(path.exists) else None


def absent_shards(snapshot: Path, *kinds: str) -> set[str]:
    """Return the files with the given prefixes that only other hosts' disks have."""
    index = read_index(snapshot)
    return {name for name in index.files(*kinds) if not (snapshot / name).exists()} if index else set()
