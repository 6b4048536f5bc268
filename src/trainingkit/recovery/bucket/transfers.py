"""One rank's running uploads, which outlive a change of members.

Senders use no process group, so they continue during the change. Afterward, the remaining disks send the files of the
ranks that have gone, if they have identical ones. A late request of such a rank therefore cannot damage the upload.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from trainingkit.recovery.all_ranks import any_rank, on_all_ranks
from trainingkit.recovery.bucket.objects import RemoteRun
from trainingkit.recovery.bucket.sending import Sender, Upload
from trainingkit.recovery.file_plan import divide_files
from trainingkit.recovery.manifest import FileRecord, owner_of_file
from trainingkit.recovery.writing import SnapshotTarget, parse_records, render_records

_DOING = "continuing an upload"


class _Duties(NamedTuple):
    """By the name of each upload, the files that its committer waits for, and those that this rank sends."""

    awaited: dict[str, str]
    assigned: dict[str, list[str]]


class Transfers:
    """The senders of one batch of uploads.

    Attributes:
        senders: That of this rank's planned files, followed by those of the files that it has taken over.
    """

    def __init__(self) -> None:
        self.senders: list[Sender] = []

    def is_busy(self, wait_s: float = 0.0) -> bool:
        """Return whether a sender is still running, after waiting up to `wait_s` for each."""
        return any(sender.is_busy(wait_s) for sender in self.senders)

    @property
    def is_sending(self) -> bool:
        """Whether the committer may have to wait for some of this rank's files."""
        return any(sender.is_sending for sender in self.senders)

    @property
    def problem(self) -> str:
        """The reason for a delay, or ""."""
        return next((sender.problem for sender in self.senders if sender.problem), "")

    def expect_no_more_files(self) -> None:
        """Tell the committer's thread that no rank is sending."""
        for sender in self.senders:
            sender.others_are_done = True

    def cancel(self) -> None:
        """End the senders, and release the files that were kept for other ranks."""
        for sender in self.senders:
            sender.cancel()
            for upload in sender.uploads:
                upload.discard_spares()

    def replace_lost_senders(
        self, target: SnapshotTarget, remote: RemoteRun, on_problem: Callable[[str], object]
    ) -> None:
        """Send the files of ranks that are no longer members. All ranks must call this."""
        if not any_rank(target.group, self.is_busy(), doing=_DOING):
            return
        duties = on_all_ranks(target.group, self._describe, doing=_DOING)
        awaited = {name: text for each in duties for name, text in each.awaited.items()}
        for name, text in awaited.items():
            assigned = {file for each in duties for file in each.assigned.get(name, ())}
            orphans = {file: record for file, record in parse_records([text]).items() if file not in assigned}
            if orphans and (upload := self._take_over(target, name, orphans)):
                self.senders.append(Sender(remote, [upload], lambda _snapshot: None, on_problem))

    def _describe(self) -> _Duties:
        duties = _Duties({}, {})
        for sender in self.senders:
            for upload in sender.uploads:
                duties.assigned.setdefault(upload.name, []).extend(upload.files)
                if upload.snapshot is not None and sender.is_busy():
                    duties.awaited[upload.name] = render_records(upload.snapshot.tensors)
        return duties

    def _take_over(self, target: SnapshotTarget, name: str, orphans: dict[str, FileRecord]) -> Upload | None:
        """Divide the files that nobody sends among the disks that have them, and return this rank's part."""
        planned: Sequence[Upload] = self.senders[0].uploads if self.senders else ()
        upload = next((each for each in planned if each.name == name), None)
        spares = upload.spares if upload else {}
        # Replicas may round differently, and the manifest has the checksums of the planned sender.
        own = [file for file, record in orphans.items() if spares.get(file) == record]
        offers = [set(files) for files in on_all_ranks(target.group, lambda: own, doing=_DOING)]
        holders = {file: [rank for rank, files in enumerate(offers) if file in files] for file in orphans}
        senders = divide_files(((file, orphans[file].bytes, holders[file]) for file in orphans), range(len(offers)))
        if upload is None:
            return None
        # As after a lost disk, a resume can do without the residuals of a rank.
        upload.optional.update(file for file in orphans if not holders[file] and owner_of_file(file) is not None)
        files = {file: orphans[file] for file, rank in senders.items() if rank == target.rank}
        return Upload(name, upload.step, upload.spare_folder, files, None, may_exist=True) if files else None
