"""Decide, on all ranks together, which snapshots go to the bucket.

The ranks decide after each save, in the writer thread. If any of them is still uploading, all skip the new snapshot.
Otherwise they upload it, and also the best and the stable one if those were skipped before.
"""

from __future__ import annotations

import contextlib
import math
import shutil
import time
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import NamedTuple

from trainingkit.core.background import in_background
from trainingkit.core.bucket_state import BucketState
from trainingkit.core.errors import CheckpointError, PeerLost, StorageError, TrainingKitError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.all_ranks import any_rank, on_all_ranks, run_together
from trainingkit.recovery.bucket.access import Access, agree_on_access
from trainingkit.recovery.bucket.objects import FIELD, UPLOAD, RemoteRun, StoredSnapshot, with_heartbeats
from trainingkit.recovery.bucket.records import Reporter
from trainingkit.recovery.bucket.retention import KeptSteps, prune
from trainingkit.recovery.bucket.sending import Sender
from trainingkit.recovery.bucket.transfers import Transfers
from trainingkit.recovery.bucket.upload_plan import plan_upload
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.recovery.writing import SnapshotTarget

WARN_EVERY_S = 600.0
LAST_REPORT_S = 10.0
"""How long the end of a job waits for its last records, which only `status` and `report` need."""
ESTIMATE_MARGIN = 1.25
"""The factor by which the last upload may take longer than the running one suggests."""
_DOING = "uploading a snapshot"


class _RankState(NamedTuple):
    """A rank's uploads. The committer adds the identities of the snapshots in the bucket, and the steps on its disk."""

    is_busy: bool
    is_sending: bool
    problem: str
    stored: tuple[tuple[int, float], ...] = ()
    local_steps: tuple[int, ...] = ()


class Uploads:
    """Uploads the snapshots of a run that has a URL, and does nothing for any other run.

    Args:
        notify: Called with (event, text), also in the writer thread.
        is_elastic: Whether the members may change. The next members' instance must then `inherit` from this one.

    Attributes:
        damaged: The uploads that a resume has found damaged.
    """

    def __init__(
        self, run: RunFolder, target: SnapshotTarget, notify: Callable[[str, str], None], *, is_elastic: bool = False
    ) -> None:
        self.damaged: set[str] = set()
        self._run = run
        self._target = target
        self._notify = notify
        self._is_elastic = is_elastic
        self._has_agreed = False
        self._access: Access | None = None
        self._remote: RemoteRun | None = None
        self._reporter: Reporter | None = None
        self._transfers = Transfers()
        self._warned_s = -math.inf

    def agree(self) -> Access | None:
        """Return the access to the bucket, or None for a local run. All ranks must call this."""
        if not self._has_agreed and (access := self._agree_again()) and self._is_elastic:
            self._transfers.replace_lost_senders(self._target, RemoteRun(access.url), self._record_problem)
        return self._access

    def stay_local(self) -> None:
        """Upload nothing, and leave the folder's job as it is."""
        self._has_agreed = True

    def ends_without(self, ranks: Container[int]) -> bool:
        """Return whether no other rank could upload if these left. All ranks must call this."""
        access = self.agree()
        return access is not None and all(rank in ranks for rank in access.ranks)

    def _agree_again(self) -> Access | None:
        own_job = self._reporter.job if self._reporter else None
        self._access = access = agree_on_access(self._run, self._target, own_job=own_job)
        self._has_agreed = True
        self._remote = access and RemoteRun(access.url)
        if self._reporter is not None and (access is None or self._reporter.job != access.job):
            self._reporter.stop()
            self._reporter = None
        return access

    def reject(self, upload: str) -> None:
        """Note that an upload is damaged. The part of it that this disk has must not count toward `snapshot.keep`."""
        self.damaged.add(upload)
        if match := UPLOAD.fullmatch(upload):
            self._target.distrusted.add(layout.published_path(self._target.folder, int(match["step"])))

    def begin(self, step: int | None, kept: KeptSteps) -> None:
        """Start reporting, and upload the restored snapshot of `step` if necessary. All ranks must call this.

        Raises:
            CheckpointError: If a new run cannot write to its bucket.
        """
        if (access := self._access) is None:
            return
        if self._target.disks.is_leader:
            shutil.rmtree(self._run.outbox, ignore_errors=True)

        def check_writable() -> None:
            if step is None and self._target.rank == access.committer:
                with_heartbeats(self._start_reporting(access).report)

        run_together(self._target.group, check_writable, doing=_DOING)
        if step is not None:
            self.after_save(step, kept)

    def inherit(self, previous: Uploads) -> None:
        """Continue the uploads and the reports that ran before a change of members. This needs no other rank."""
        self.damaged = previous.damaged
        self._transfers = previous._transfers
        self._reporter = previous._reporter

    def after_save(self, step: int, kept: KeptSteps) -> None:
        """Start uploading the snapshot of `step`, unless an earlier upload is running. All ranks must call this."""
        if (access := self.agree()) is None:
            return
        states = self._gather(access)
        if any(state.is_busy for state in states):
            self._report_delay(f"Step {step} is not uploaded, because an earlier upload is still running.", states)
            return
        self._transfers.cancel()  # They have ended, so this only releases their spare files.
        access = access if access.is_final else self._agree_again()
        assert access is not None and self._remote is not None
        if self._target.rank == access.committer:
            self._start_reporting(access)
        committer = states[access.committer]
        steps = [step, *sorted(kept.protected(committer.local_steps) - {step})]
        uploads = []
        try:
            for each in steps:
                if upload := plan_upload(
                    self._run, self._target, access, each, committer.stored, is_elastic=self._is_elastic
                ):
                    uploads.append(upload)
        except PeerLost:
            raise
        except CheckpointError as error:
            self._notify("upload", f"Warning: Step {step} is not uploaded. {error.problem} Found: {error.found}.")
        if uploads and self._target.rank in access.ranks:
            publish = partial(self._publish, access, kept, [upload.name for upload in uploads])
            self._transfers.senders = [Sender(self._remote, uploads, publish, self._record_problem)]

    def finish(
        self,
        step: int,
        kept: KeptSteps,
        *,
        patience_s: float,
        time_left_s: Callable[[], float],
        notify: Callable[[str], None],
    ) -> StorageError | None:
        """Wait until the bucket has the last snapshot, which is on disk. All ranks must call this.

        Args:
            patience_s: How long to wait while no rank makes progress.
            time_left_s: Returns the seconds until this rank must give up, which are infinite before a signal.
            notify: Shows a message at once.

        Returns:
            On all ranks, the error if the bucket lacks that snapshot.
        """
        if (access := self.agree()) is None:
            return None
        notify(f"Uploading step {step} to {access.url}.")
        self._make_way_for(step, time_left_s())
        wait = partial(self._wait, patience_s, time_left_s)
        if is_done := wait():
            self.after_save(step, kept)
            is_done = wait()
        states = self._gather(access)
        state = self._summarize(states)

        def has_last_snapshot() -> bool:
            return self._target.rank == access.committer and self._read_identity(step) in state.snapshots

        if any_rank(self._target.group, has_last_snapshot(), doing=_DOING) and is_done:
            notify(f"Step {step} is safe in {access.url}.")
            return None
        self.cancel_uploads()
        return StorageError(
            f"Step {step} is saved on the local disks, but its upload is incomplete.",
            field=FIELD,
            found=state.describe(access.url),
            next_step="Keep these machines. Once the bucket works, repeat the command with --resume to upload it.",
        )

    def cancel_uploads(self) -> None:
        """Give up the running uploads. This needs no other rank."""
        self._transfers.cancel()

    def close(self, *, has_ended: bool) -> None:
        """End the threads. With `has_ended`, upload the records once more. This needs no other rank."""
        self.cancel_uploads()
        reporter, self._reporter = self._reporter, None
        if reporter is None:
            return
        reporter.stop()
        if has_ended:
            try:
                in_background(partial(reporter.report, has_ended=True), name="bucket").result(LAST_REPORT_S)
            except (TrainingKitError, OSError) as error:
                LOG.warning("The last metrics were not uploaded: %s", str(error) or "the bucket does not answer")

    def _start_reporting(self, access: Access) -> Reporter:
        if self._reporter is None:
            self._reporter = Reporter(self._run, RemoteRun(access.url), access.job)
            self._reporter.start()
        return self._reporter

    def _publish(self, access: Access, kept: KeptSteps, batch: Sequence[str], snapshot: StoredSnapshot) -> None:
        """Commit a snapshot whose files are in the bucket, and delete old ones. This runs on the sender's thread."""
        remote, reporter = self._remote, self._reporter
        if remote is None or reporter is None:  # `close` has overtaken the thread.
            return
        reporter.report()  # A snapshot is useless without the recipe.
        remote.commit(snapshot)
        BucketState.update(self._run, snapshots=[*BucketState.read(self._run).snapshots, snapshot.identity])
        failpoint("upload.published", snapshot.step)
        try:
            history = read_history(self._run)
            pending = batch[batch.index(snapshot.name) + 1 :]
            usable = prune(
                remote, reporter, history, kept, predecessors=access.predecessors, damaged=self.damaged, pending=pending
            )
        except StorageError as error:
            LOG.info("old snapshots stay in the bucket until the next upload: %s", error)
            return
        BucketState.update(self._run, snapshots=[each.identity for each in usable])

    def _record_problem(self, problem: str) -> None:
        if self._target.disks.is_leader:
            BucketState.update(self._run, problem=problem)

    def _read_identity(self, step: int) -> tuple[int, float] | None:
        with contextlib.suppress(manifest.BadManifest, OSError):
            return step, manifest.read(layout.published_path(self._target.folder, step)).time_s
        return None

    def _gather(self, access: Access) -> list[_RankState]:
        """Return the states of all ranks, and record the committer's on the other disks."""
        transfers = self._transfers

        def describe() -> _RankState:
            state = _RankState(transfers.is_busy(), transfers.is_sending, transfers.problem)
            if self._target.rank != access.committer:
                return state
            steps = tuple(layout.step_of(path) or 0 for path in layout.published_paths(self._target.folder))
            return state._replace(stored=tuple(BucketState.read(self._run).snapshots), local_steps=steps)

        states = on_all_ranks(self._target.group, describe, doing=_DOING)
        if not any(state.is_sending for state in states):
            transfers.expect_no_more_files()
        if self._target.disks.is_leader and self._target.rank in access.ranks:
            summary = self._summarize(states)
            # The committer's thread may have added a snapshot meanwhile.
            stored = {} if self._target.rank == access.committer else {"snapshots": summary.snapshots}
            BucketState.update(self._run, problem=summary.problem, **stored)
        return states

    def _summarize(self, states: Sequence[_RankState]) -> BucketState:
        assert self._access is not None
        problem = next((state.problem for state in states if state.problem), "")
        return BucketState(snapshots=list(states[self._access.committer].stored), problem=problem)

    def _report_delay(self, text: str, states: Sequence[_RankState]) -> None:
        assert self._access is not None
        if time.monotonic() - self._warned_s >= WARN_EVERY_S:
            self._warned_s = time.monotonic()
            self._notify("upload", f"{text} {self._summarize(states).describe(self._access.url)}")

    def _make_way_for(self, step: int, left_s: float) -> None:
        """Cancel an older upload if time is limited, but suffices for that of `step`. All ranks must call this.

        If it does not suffice, the older snapshot is the newest that can still become safe.
        """
        needed_s = 0.0
        if self._transfers.senders:
            sender = self._transfers.senders[0]
            needed_s = math.inf if sender.step == step else ESTIMATE_MARGIN * sender.estimate_upload_s()
        times = on_all_ranks(self._target.group, lambda: (needed_s, left_s), doing=_DOING)
        all_needed_s, all_left_s = zip(*times, strict=True)
        if max(all_needed_s) < min(all_left_s) < math.inf:
            self.cancel_uploads()

    def _wait(self, patience_s: float, time_left_s: Callable[[], float]) -> bool:
        """Return True once no rank is uploading, or False if the time is up."""
        transfers = self._transfers
        anywhere = partial(any_rank, self._target.group, doing=_DOING)
        began_s = time.monotonic()
        while anywhere(transfers.is_busy(wait_s=0.2)):
            progressed_s = max([began_s, *(sender.progressed_s for sender in transfers.senders)])
            if anywhere(time_left_s() < 0) or not anywhere(time.monotonic() - progressed_s < patience_s):
                return False
            if not anywhere(transfers.is_sending):
                transfers.expect_no_more_files()
        return True
