"""One rank's background thread, which uploads its files and, on the committer, completes the snapshots.

The thread uses no process group. The committer learns from the bucket's listing that the other ranks have finished.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from trainingkit.core.errors import TrainingKitError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import LOG
from trainingkit.recovery.bucket.objects import DOCUMENTS, RemoteRun, StoredSnapshot, file_key, for_each, zip_files
from trainingkit.recovery.manifest import FROZEN, FileRecord

FIRST_PAUSE_S, MAX_PAUSE_S = 0.05, 10.0
"""The pauses between attempts, and between the committer's listings, grow from the first to the second."""


@dataclass(frozen=True)
class Upload:
    """One rank's part of a snapshot's upload.

    Args:
        folder: Holds hard links to the files, so that the local retention cannot take them away.
        files: The tensor files that this rank sends.
        snapshot: On the committer, the whole snapshot. `folder` then has the JSON files too.
        spares: The disk's other tensor files, linked in `spare_folder` in case the ranks that send them are lost.
        may_exist: Whether such a rank may have sent some of `files` already.
        optional: The files for which the committer does not wait. The snapshot omits those that have not arrived.
    """

    name: str
    step: int
    folder: Path
    files: Mapping[str, FileRecord]
    snapshot: StoredSnapshot | None
    spares: Mapping[str, FileRecord] = field(default_factory=dict)
    may_exist: bool = False
    optional: set[str] = field(default_factory=set)

    @property
    def spare_folder(self) -> Path:
        """A folder of its own, because each rank deletes its links in `folder` once it has sent them."""
        return self.folder.with_name(f"{self.name}-spare")

    def discard(self) -> None:
        """Delete the links. Other ranks on this disk may still have theirs in the same folder."""
        _remove_links(self.folder, (*self.files, *(self.snapshot.documents if self.snapshot else ())))

    def discard_spares(self) -> None:
        """Delete the links that were kept for other ranks."""
        if self.spares:
            _remove_links(self.spare_folder, self.spares)


def _remove_links(folder: Path, names: Iterable[str]) -> None:
    for name in names:
        with contextlib.suppress(OSError):
            (folder / name).unlink()
    with contextlib.suppress(OSError):
        folder.rmdir()


class _Cancelled(Exception):
    pass


class Sender:
    """Sends some uploads in order, and repeats each request until it succeeds or `cancel` is called.

    Args:
        publish: Writes the manifest of a snapshot whose files are all in the bucket.
        on_problem: Receives the reason for a delay, and "" once it has passed.

    Attributes:
        uploads: What it sends.
        step: The step of the first upload.
        is_sending: Whether the committer may have to wait for some of this rank's files.
        others_are_done: Set by the owner once no rank is sending. A file that is still missing then will never come.
        progressed_s: The monotonic time of the latest progress.
    """

    def __init__(
        self,
        remote: RemoteRun,
        uploads: Sequence[Upload],
        publish: Callable[[StoredSnapshot], None],
        on_problem: Callable[[str], object],
    ) -> None:
        self.step = uploads[0].step
        self.is_sending = True
        self.others_are_done = False
        self.progressed_s = time.monotonic()
        self.problem = ""
        self._began_s = time.monotonic()
        self._sent_s = self._began_s
        self._sent_bytes: dict[str, int] = {}
        self._remote = remote
        self.uploads = uploads
        self._publish = publish
        self._on_problem = on_problem
        self._is_cancelled = threading.Event()
        self._thread = threading.Thread(target=self._run, name="bucket-uploads", daemon=True)
        self._thread.start()

    def is_busy(self, wait_s: float = 0.0) -> bool:
        """Return whether the thread is still running after `wait_s`."""
        self._thread.join(wait_s)
        return self._thread.is_alive()

    def estimate_upload_s(self) -> float:
        """Return how long this rank's part of a whole snapshot takes at the rate so far, or a lower bound for that."""
        size = sum(record.bytes for record in self.uploads[0].files.values())
        if not size:
            return 0.0
        if sent := sum(self._sent_bytes.copy().values()):
            return (self._sent_s - self._began_s) * size / sent
        return time.monotonic() - self._began_s if self.is_sending else 0.0

    def cancel(self) -> None:
        """End the thread after its current requests or parts. The uploads that have no manifest yet never get one."""
        self._is_cancelled.set()

    def _run(self) -> None:
        try:
            for upload in self.uploads:
                failpoint("upload.begin", upload.step)
                self._send_files(upload)
                # The committer's later files must not keep it waiting for a file of this upload that was deleted.
                self.is_sending = upload.snapshot is None and upload is not self.uploads[-1]
                if upload.snapshot is not None:
                    self._complete(upload.snapshot, upload)
        except _Cancelled:
            pass
        finally:
            self.is_sending = False
            for upload in self.uploads:
                upload.discard()

    def _send_files(self, upload: Upload) -> None:
        def send(name: str) -> None:
            record = upload.files[name]
            key = file_key(upload.name, name, record)
            may_exist = upload.may_exist or name.startswith(FROZEN)
            if not (may_exist and self._remote.size(key) == record.bytes):
                self._remote.upload(upload.folder / name, key, partial(self._note_part, key))
            failpoint("upload.file", upload.step)

        for_each(upload.files, lambda name: self._persist(lambda: send(name)))

    def _complete(self, snapshot: StoredSnapshot, upload: Upload) -> None:
        documents = {name: upload.folder / name for name in snapshot.documents}
        self._persist(lambda: self._remote.write(f"snapshots/{snapshot.name}/{DOCUMENTS}", zip_files(documents)))
        missing = self._wait_for_files(snapshot, upload.optional)
        if not missing <= upload.optional:
            self._set_problem(f"Files of step {snapshot.step} were lost with their host, or deleted from the bucket.")
            return
        files = {name: record for name, record in snapshot.manifest.files.items() if name not in missing}
        stored = replace(snapshot, manifest=replace(snapshot.manifest, files=files))
        failpoint("upload.written", snapshot.step)
        self._persist(lambda: self._publish(stored))

    def _wait_for_files(self, snapshot: StoredSnapshot, optional: set[str]) -> set[str]:
        """Wait until the bucket has all tensor files that are needed, or never will. Return the missing ones."""
        tensors = snapshot.tensors
        missing = {file_key(snapshot.name, name, record): name for name, record in tensors.items()}

        def look() -> None:
            for folder in {key.rpartition("/")[0] for key in missing}:
                for key, size in self._remote.sizes(folder).items():
                    if key in missing and tensors[missing[key]].bytes == size:
                        del missing[key]

        pause_s = FIRST_PAUSE_S
        while True:
            is_last_look = self.others_are_done
            self._persist(look, is_progress=False)
            if is_last_look or optional.issuperset(missing.values()):
                return set(missing.values())
            pause_s = self._pause(pause_s)

    def _persist(self, request: Callable[[], None], *, is_progress: bool = True) -> None:
        pause_s = FIRST_PAUSE_S
        while not self._is_cancelled.is_set():
            try:
                request()
            except (TrainingKitError, OSError) as error:
                if self._is_cancelled.is_set():
                    break
                LOG.info("an upload is repeated: %s", error)
                is_ours = isinstance(error, TrainingKitError)
                self._set_problem(f"{error.problem} Found: {error.found}." if is_ours else f"{error}.")
                pause_s = self._pause(pause_s)
            else:
                self._set_problem("")
                if is_progress:
                    self._note_progress()
                return
        raise _Cancelled

    def _pause(self, seconds: float) -> float:
        """Wait, and return the length of the next pause."""
        self._is_cancelled.wait(seconds)
        return min(1.5 * seconds, MAX_PAUSE_S)

    def _note_part(self, key: str, sent_bytes: int) -> None:
        if self._is_cancelled.is_set():  # The rest of a large file would delay the next upload.
            raise _Cancelled
        self._sent_s = time.monotonic()
        self._sent_bytes[key] = sent_bytes
        self._note_progress()

    def _note_progress(self) -> None:
        self.progressed_s = time.monotonic()

    def _set_problem(self, problem: str) -> None:
        if problem != self.problem:
            self.problem = problem
            self._on_problem(problem)
