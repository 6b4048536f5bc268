"""The objects of a run in a bucket.

    manifests/UPLOAD.json            the snapshot exists once this does
    snapshots/UPLOAD/NAME            its tensor files
    snapshots/UPLOAD/documents.zip   its JSON files
    frozen/CRC-NAME                  frozen weights, which all snapshots share
    jobs/JOB/state.json              whether the job is alive, and the run's ID and rollbacks
    jobs/JOB/*.zip                   the records, and two copies of the recipe and of the tokenizer

UPLOAD is `step-N-JOB-RANDOM`. No key is written by two jobs, except those of frozen weights, which name their contents.
"""

from __future__ import annotations

import io
import json
import re
import time
import uuid
import zipfile
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import wait
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from trainingkit.core.background import in_background
from trainingkit.core.errors import CheckpointError
from trainingkit.core.urls import list_url, open_url, storage_errors, upload_file
from trainingkit.recovery import manifest
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.journal.rollback import History, RollbackPoint
from trainingkit.recovery.manifest import FROZEN, BadManifest, FileRecord, Manifest
from trainingkit.recovery.store import SUFFIX

FORMAT = 1
FIELD = "run.folder"
DOCUMENTS = "documents.zip"
LANES = 4
"""How many requests a rank makes at a time."""
JOB = r"\d{8}T\d{9}-[0-9a-f]{8}"
UPLOAD = re.compile(rf"step-(?P<step>\d{{8,}})-(?P<job>{JOB})-[0-9a-f]{{8}}")
_MALFORMED = (ValueError, TypeError, KeyError, AttributeError, RecursionError, BadManifest)


class DamagedInBucket(CheckpointError):
    """An object is missing or has changed. `field` is the name of its upload or job."""


def new_job_name() -> str:
    """Return a unique name that sorts by its time."""
    now_s = time.time()
    return f"{time.strftime('%Y%m%dT%H%M%S', time.gmtime(now_s))}{int(now_s % 1 * 1000):03d}-{uuid.uuid4().hex[:8]}"


def new_upload_name(step: int, job: str) -> str:
    """Return a unique name, because a job may save a step twice."""
    return f"step-{step:08d}-{job}-{uuid.uuid4().hex[:8]}"


def file_key(upload: str, name: str, record: FileRecord) -> str:
    """Return the key of a tensor file."""
    return f"frozen/{record.crc32:08x}-{name}" if name.startswith(FROZEN) else f"snapshots/{upload}/{name}"


@dataclass(frozen=True)
class StoredSnapshot:
    """A snapshot in the bucket. `run` and `rollbacks` are the run's ID and its number of rollbacks at that time."""

    name: str
    run: str
    rollbacks: int
    manifest: Manifest

    @property
    def step(self) -> int:
        """The number of steps that it includes."""
        return self.manifest.step

    @property
    def job(self) -> str:
        """The job that has uploaded it."""
        return "-".join(self.name.split("-")[2:4])

    @property
    def identity(self) -> tuple[int, float]:
        """The step and the time, which all copies of a snapshot share."""
        return self.step, self.manifest.time_s

    @property
    def documents(self) -> set[str]:
        """The names of its JSON files."""
        return {name for name in self.manifest.files if not name.endswith(SUFFIX)}

    @property
    def tensors(self) -> dict[str, FileRecord]:
        """The records of its tensor files."""
        return {name: record for name, record in self.manifest.files.items() if name.endswith(SUFFIX)}

    def belongs_to(self, history: History) -> bool:
        """Return whether it is a snapshot of this run that no rollback has undone."""
        later = history.rollbacks[self.rollbacks :]
        return self.run == history.run and all(self.step <= point.snapshot_step for point in later)


@dataclass(frozen=True)
class JobState:
    """What a job has last reported. Times are Unix times."""

    history: History
    started_s: float
    reported_s: float
    has_ended: bool


class RemoteRun:
    """Reads and writes the objects below a URL. A failed request raises StorageError."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._snapshots: dict[str, StoredSnapshot] = {}

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the size of each object in a folder, by key."""
        return {f"{folder}/{name}": file.size for name, file in list_url(f"{self.url}/{folder}", field=FIELD).items()}

    def read(self, key: str) -> bytes | None:
        """Return an object, or None if it does not exist."""
        return self._unless_absent(lambda storage, root: storage.cat_file(f"{root}/{key}"))

    def size(self, key: str) -> int | None:
        """Return an object's size, or None if it does not exist."""
        return self._unless_absent(lambda storage, root: storage.size(f"{root}/{key}"))

    def write(self, key: str, content: bytes) -> None:
        """Create or replace an object."""
        storage, root = open_url(self.url, field=FIELD)
        with storage_errors(self.url, field=FIELD):
            storage.pipe_file(f"{root}/{key}", content)

    def upload(self, path: Path, key: str, on_progress: Callable[[int], object]) -> None:
        """Copy a file to the bucket."""
        upload_file(path, f"{self.url}/{key}", field=FIELD, on_progress=on_progress)

    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects."""
        storage, root = open_url(self.url, field=FIELD)
        if paths := [f"{root}/{key}" for key in keys]:
            with storage_errors(self.url, field=FIELD):
                storage.rm(paths)

    def list_uploads(self) -> list[str]:
        """Return the names of the complete uploads."""
        names = (key.removeprefix("manifests/").removesuffix(".json") for key in self.sizes("manifests"))
        return list(filter(UPLOAD.fullmatch, names))

    def list_jobs(self) -> list[str]:
        """Return the names of the jobs that have records, oldest first."""
        matches = (re.fullmatch(rf"jobs/({JOB})/state\.json", key) for key in self.sizes("jobs"))
        return [match[1] for match in matches if match]

    def read_snapshots(self, uploads: Iterable[str]) -> tuple[list[StoredSnapshot], list[str]]:
        """Return the snapshots, newest first, and the uploads whose manifest is damaged."""
        snapshots = []
        damaged = []
        for name in uploads:
            try:
                if name not in self._snapshots and (raw := self.read(f"manifests/{name}.json")) is not None:
                    self._snapshots[name] = _parse_snapshot(name, raw)
            except _MALFORMED:
                damaged.append(name)
            if name in self._snapshots:  # Otherwise it is damaged, or retention has just deleted it.
                snapshots.append(self._snapshots[name])
        return sorted(snapshots, key=lambda snapshot: snapshot.identity, reverse=True), damaged

    def commit(self, snapshot: StoredSnapshot) -> None:
        """Write a snapshot's manifest. All its files must be in the bucket."""
        table = {"run": snapshot.run, "rollbacks": snapshot.rollbacks, "manifest": manifest.render(snapshot.manifest)}
        self.write(f"manifests/{snapshot.name}.json", _seal(table))
        self._snapshots[snapshot.name] = snapshot

    def read_job(self, job: str) -> JobState | None:
        """Return a job's state, or None if it is missing or damaged."""
        raw = self.read(f"jobs/{job}/state.json")
        try:
            table = _unseal(raw or b"")
            history = table.pop("history")
            rollbacks = tuple(RollbackPoint(**point) for point in history["rollbacks"])
            return JobState(History(history["run"], rollbacks), **table)
        except _MALFORMED:
            return None

    def write_job(self, job: str, state: JobState) -> None:
        """Replace a job's state."""
        self.write(f"jobs/{job}/state.json", _seal(asdict(state)))

    def download_documents(self, snapshot: StoredSnapshot, names: Iterable[str], folder: Path) -> None:
        """Write some of a snapshot's JSON files to `folder`. Raise DamagedInBucket if they fail their checksums."""
        missing = set(names)
        key = f"snapshots/{snapshot.name}/{DOCUMENTS}"
        for name, content in unzip(self.read(key), key, owner=snapshot.name):
            if name in missing and FileRecord(len(content), zlib.crc32(content)) == snapshot.manifest.files[name]:
                (folder / name).write_bytes(content)
                missing.remove(name)
        if missing:
            raise DamagedInBucket(f"{min(missing)} has changed in {key}", field=snapshot.name)

    def download_file(self, snapshot: StoredSnapshot, name: str, folder: Path) -> None:
        """Copy a tensor file to `folder`. Raise DamagedInBucket if it is missing, or fails its checksum."""
        record = snapshot.manifest.files[name]
        key = file_key(snapshot.name, name, record)
        self._unless_absent(lambda storage, root: storage.get_file(f"{root}/{key}", str(folder / name)))
        if not manifest.is_intact(folder / name, record):
            raise DamagedInBucket(f"{key} is missing or has changed", field=snapshot.name)

    def read_header(self, snapshot: StoredSnapshot, name: str) -> str:
        """Return the JSON header of a tensor file, without verifying it. A missing file has an empty one."""
        record = snapshot.manifest.files[name]
        key = file_key(snapshot.name, name, record)

        def read(start: int, end: int) -> bytes:
            return (
                self._unless_absent(lambda storage, root: storage.cat_file(f"{root}/{key}", start=start, end=end))
                or b""
            )

        end = 8 + int.from_bytes(read(0, 8), "little")
        return read(8, end).decode(errors="replace") if 8 < end <= record.bytes else ""

    def _unless_absent[T](self, request: Callable[[Any, str], T]) -> T | None:
        storage, root = open_url(self.url, field=FIELD)
        with storage_errors(self.url, field=FIELD):
            try:
                return request(storage, root)
            except FileNotFoundError:
                return None


def _seal(table: Mapping[str, Any]) -> bytes:
    body = {"format": FORMAT, **table}
    return json.dumps({**body, "crc32": zlib.crc32(json.dumps(body).encode())}).encode()


def _unseal(raw: bytes) -> dict[str, Any]:
    table = json.loads(raw)
    if table.pop("crc32") != zlib.crc32(json.dumps(table).encode()) or table.pop("format") != FORMAT:
        raise ValueError("wrong checksum or format")
    return table


def _parse_snapshot(name: str, raw: bytes) -> StoredSnapshot:
    table = _unseal(raw)
    return StoredSnapshot(name, table["run"], table["rollbacks"], manifest.parse(table["manifest"].encode()))


def zip_files(files: Mapping[str, Path]) -> bytes:
    """Return an archive of the files that still exist, under their names."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False) as archive:
        for name, path in files.items():
            if path.is_file():
                archive.write(path, name)
    return buffer.getvalue()


def unzip(content: bytes | None, key: str, *, owner: str) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the content of each file in an archive. Raise DamagedInBucket if it is missing or damaged."""
    try:
        with zipfile.ZipFile(io.BytesIO(content or b"")) as archive:
            for name in archive.namelist():
                yield name, archive.read(name)
    except (zipfile.BadZipFile, zlib.error, EOFError, ValueError, RuntimeError) as error:
        raise DamagedInBucket(f"{key} is missing or damaged", field=owner) from error


def with_heartbeats[T](call: Callable[[], T]) -> T:
    """Make requests inside a task of `recovery.all_ranks`. The storage client's own timeouts limit the wait."""
    future = in_background(call, name="bucket")
    while wait([future], timeout=1.0).not_done:
        keep_alive()
    return future.result()


def for_each(names: Iterable[str], transfer: Callable[[str], object]) -> None:
    """Call `transfer` for each name, on `LANES` threads. After an error, no further call starts."""
    pending = deque(names)

    def work() -> None:
        while True:
            try:
                name = pending.popleft()
            except IndexError:
                return
            try:
                transfer(name)
            except BaseException:
                pending.clear()
                raise

    # Unlike an executor's threads, these do not delay the exit of the process during an outage.
    lanes = [in_background(work, name="bucket") for _ in range(min(LANES, len(pending)))]
    wait(lanes)
    for lane in lanes:
        lane.result()
