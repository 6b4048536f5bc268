"""Count the requests that a rehearsed job would make to a bucket, if each host had its own disk.

The files and their holders are those of the job's snapshot. Each rank's uploading thread, the retention and a host's
start are the real code, on a store that keeps no tensor data. The downloads of tensors are calculated from the holders.
"""

from __future__ import annotations

import math
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from unittest import mock

from trainingkit.cluster.disks import Disks
from trainingkit.core.bucket_state import working_folder
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.urls import PART_BYTES
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.bucket import KeptSteps, local_copy
from trainingkit.recovery.bucket.objects import RemoteRun, StoredSnapshot, new_job_name, new_upload_name
from trainingkit.recovery.bucket.records import Reporter
from trainingkit.recovery.bucket.retention import prune
from trainingkit.recovery.bucket.sending import Sender, Upload
from trainingkit.recovery.bucket.upload_plan import choose_senders, link_documents
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.recovery.manifest import FileRecord, Index
from trainingkit.recovery.store import SUFFIX

URL = "s3://rehearsal/run"
RANKS_PER_HOST = 8
PAGE_KEYS = 1000
"""S3 lists and deletes this many keys per request."""
RANGE_BYTES = 50 << 20
"""s3fs downloads a larger file in ranges of this size."""


class CountingRun(RemoteRun):
    """Keeps objects in memory, and counts the requests that s3fs would make for them."""

    def __init__(self, files: Mapping[str, FileRecord]) -> None:
        super().__init__(URL)
        self.requests: list[int] = []
        self._files = files
        self._sizes: dict[str, int] = {}
        self._contents: dict[str, bytes] = {}

    def take_count(self) -> int:
        """Return the requests since the previous call."""
        counted, self.requests = self.requests, []
        return sum(counted)

    def sizes(self, folder: str) -> dict[str, int]:
        """List a folder."""
        listed = {key: size for key, size in sorted(self._sizes.items()) if key.startswith(f"{folder}/")}
        self.requests.append(1 + len(listed) // PAGE_KEYS)
        return listed

    def read(self, key: str) -> bytes | None:
        """Ask for the size, and then for the object."""
        self.requests.append(2)
        return self._contents.get(key)

    def size(self, key: str) -> int | None:
        """Ask for the size."""
        self.requests.append(1)
        return self._sizes.get(key)

    def write(self, key: str, content: bytes) -> None:
        """Store a small object."""
        self.requests.append(1)
        self._contents[key] = content
        self._sizes[key] = len(content)

    def upload(self, path: Path, key: str, on_progress: Callable[[int], object]) -> None:
        """Store the size of a tensor file."""
        size = self._sizes[key] = self._files[path.name].bytes
        self.requests.append(1 if size < 2 * PART_BYTES else 2 + math.ceil(size / PART_BYTES))

    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects in pages."""
        keys = list(keys)
        self.requests.append(math.ceil(len(keys) / PAGE_KEYS))
        for key in keys:
            del self._sizes[key]


def count_requests(run: RunFolder) -> dict[str, int]:
    """Return the requests of all ranks for an upload with its retention, and for a resume in the same layout."""
    source = layout.published_paths(run.snapshots)[0]
    snapshot = manifest.read(source)
    tensors = {name: record for name, record in snapshot.files.items() if name.endswith(SUFFIX)}
    remote = CountingRun(tensors)
    reporter = Reporter(run, remote, new_job_name())
    history = read_history(run)
    disks = Disks(0, tuple(rank - rank % RANKS_PER_HOST for rank in range(snapshot.world_size)))

    def publish(stored: StoredSnapshot) -> None:
        reporter.report()
        remote.commit(stored)
        prune(remote, reporter, history, KeptSteps(keep=1), predecessors=(), damaged=(), pending=())

    with tempfile.TemporaryDirectory(dir=run.root.parent) as temporary:
        for attempt in ("first", "second"):  # Only the second has an older snapshot to delete.
            remote.take_count()
            (outbox := Path(temporary, attempt)).mkdir()
            name = new_upload_name(snapshot.step, reporter.job)
            stored = StoredSnapshot(name, history.run, 0, link_documents(source, outbox, tensors))
            on_disk = _files_by_disk(Index.parse((outbox / manifest.INDEX).read_bytes()), disks, tensors)
            shares: dict[int, dict[str, FileRecord]] = defaultdict(dict, {0: {}})
            for file, rank in choose_senders(disks, on_disk).items():
                shares[rank][file] = tensors[file]
            for rank in sorted(shares, reverse=True):  # The committer goes last, and lists the files once.
                upload = Upload(name, snapshot.step, outbox, shares[rank], None if rank else stored)
                sender = Sender(remote, [upload], publish, on_problem=str)
                while sender.is_busy(wait_s=1.0):
                    pass
        upload_requests = remote.take_count()
        starts = []
        for _ in ("the first rank of a host", "any other rank"):
            with mock.patch.object(local_copy, "RemoteRun", lambda _url: remote):
                local_copy.refresh(RunFolder(Path(temporary) / working_folder(URL)))
            starts.append(remote.take_count())
    hosts = len(on_disk)
    copies = Counter(name for files in on_disk.values() for name in files)
    downloads = sum(count * _get_requests(tensors[name].bytes) for name, count in copies.items())
    resume_requests = hosts * starts[0] + (snapshot.world_size - hosts) * starts[1] + downloads
    return {"upload": upload_requests, "resume": resume_requests}


def _files_by_disk(index: Index, disks: Disks, tensors: Mapping[str, FileRecord]) -> dict[int, dict[str, FileRecord]]:
    files: dict[int, dict[str, FileRecord]] = {leader: {} for leader in disks.leaders}
    for name, holders in index.holders.items():
        for leader in {disks.leader_of[rank] for rank in holders}:
            files[leader][name] = tensors[name]
    return files


def _get_requests(size: int) -> int:
    return 1 if size <= RANGE_BYTES else 1 + math.ceil(size / RANGE_BYTES)
