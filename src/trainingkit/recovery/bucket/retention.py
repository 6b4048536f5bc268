"""Delete the snapshots in a bucket that newer ones have replaced.

A bucket has no locks, so another job may be using the same URL. A job therefore deletes only its own objects, and those
of jobs that had ended before it began. It never deletes a snapshot of another run, or one that a rollback has undone.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from trainingkit.core.failpoints import failpoint
from trainingkit.recovery.bucket.objects import UPLOAD, RemoteRun, StoredSnapshot
from trainingkit.recovery.bucket.records import SILENT_S, Reporter
from trainingkit.recovery.journal.rollback import History


@dataclass(frozen=True)
class KeptSteps:
    """The snapshots that are kept besides the newest `keep`. See `layout.prune`."""

    keep: int
    best: Sequence[int] = ()
    stable: int = 0
    pinned: Sequence[int] = ()

    def protected(self, steps: Collection[int]) -> set[int]:
        """Return those of `steps` that are kept regardless of their age."""
        best = [step for step in self.best if step in steps][:1]
        stable = sorted(step for step in steps if 0 < step <= self.stable)[-1:]
        return {*best, *stable, *(step for step in self.pinned if step in steps)}


def prune(
    remote: RemoteRun,
    reporter: Reporter,
    history: History,
    kept: KeptSteps,
    *,
    predecessors: Collection[str],
    damaged: Collection[str],
    pending: Collection[str],
) -> list[StoredSnapshot]:
    """Apply the retention after this job has committed a snapshot, and return the run's usable snapshots.

    Args:
        predecessors: Jobs that are known to have ended, because this one runs in their folders.
        damaged: Uploads that have failed their checksums. They do not count toward `keep`.
        pending: This job's uploads that are still running. Its other incomplete ones were cancelled.
    """

    @functools.cache
    def is_predecessor(job: str) -> bool:
        if job == reporter.job or job in predecessors:
            return job != reporter.job
        state = remote.read_job(job)
        if state is None or state.reported_s > reporter.started_s:
            return False
        return state.has_ended or time.time() - state.reported_s > SILENT_S

    def may_delete(job: str) -> bool:
        return job == reporter.job or is_predecessor(job)

    uploads = remote.list_uploads()
    snapshots = [snapshot for snapshot in remote.read_snapshots(uploads)[0] if snapshot.belongs_to(history)]
    newest = max((snapshot.step for snapshot in snapshots if snapshot.job == reporter.job), default=-1)
    # The snapshots of a job that runs beside this one cannot replace this one's.
    candidates = [snapshot for snapshot in snapshots if snapshot.step <= newest and may_delete(snapshot.job)]
    by_step = {snapshot.step: snapshot.name for snapshot in reversed(candidates) if snapshot.name not in damaged}
    kept_steps = {*sorted(by_step)[-kept.keep :], *kept.protected(by_step)}
    removed = {snapshot.name for snapshot in candidates} - {by_step[step] for step in kept_steps}

    # The manifests go first, so that an interrupted deletion does not look like damage.
    remote.delete(f"manifests/{name}.json" for name in removed)
    failpoint("upload.pruning", newest)
    remaining = set(uploads) - removed
    unused = []
    for key in remote.sizes("snapshots"):
        match = UPLOAD.fullmatch(key.split("/")[1])
        if match and match[0] not in remaining and match[0] not in pending and may_delete(match["job"]):
            unused.append(key)
    remote.delete(unused)
    has_snapshots = {match["job"] for match in map(UPLOAD.fullmatch, remaining) if match}
    for job in remote.list_jobs():
        if job not in has_snapshots and is_predecessor(job):
            remote.delete(remote.sizes(f"jobs/{job}"))
    failpoint("upload.pruned", newest)
    return [snapshot for snapshot in snapshots if snapshot.name not in removed and snapshot.name not in damaged]
