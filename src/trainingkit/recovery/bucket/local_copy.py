"""Bring a local folder up to date with its bucket, in a process that is no rank of a running job.

The folder gets the run's records, and the JSON files of each snapshot. Such a snapshot is like that of a disk which
holds none of the shards, so all that inspects a run works on it. Tensors are downloaded when they are needed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import os
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from filelock import FileLock

from trainingkit.core.bucket_state import BucketState, is_view, own_url, run_url, view_folder
from trainingkit.core.errors import CheckpointError, RunFolderError
from trainingkit.core.files import short_path, user_path
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.urls import as_url, is_url
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.bucket.objects import FIELD, DamagedInBucket, JobState, RemoteRun, StoredSnapshot, for_each
from trainingkit.recovery.bucket.records import SILENT_S, download_records
from trainingkit.recovery.journal.rollback import History, read_history, repeat_rollback, write_history
from trainingkit.recovery.locate import publish_copied
from trainingkit.recovery.manifest import FROZEN, MODEL, Manifest
from trainingkit.recovery.staging import link_or_copy
from trainingkit.recovery.writing import begin_partial, explained_write_errors


def open_run(path: str | os.PathLike[str], *, records_only: bool = False) -> RunFolder:
    """Return the run at a local path, or an up-to-date view of the run at a URL.

    Args:
        records_only: Whether the recipe and the metrics suffice.

    Raises:
        RunFolderError: If the URL holds no run.
        StorageError: If the bucket cannot be read.
    """
    if not is_url(path):
        return RunFolder(user_path(Path(path)).resolve())
    run = RunFolder(view_folder(path))
    remote = RemoteRun(own_url(run) or "")
    snapshots, _ = remote.read_snapshots(remote.list_uploads())
    jobs = _read_jobs(remote, remote.list_jobs(), snapshots, History())
    if not jobs:
        advice = "Give the URL that was the run's --output_dir."
        raise RunFolderError("There is no run at this URL.", field="RUN", found=as_url(path), next_step=advice)
    with _locked(run):
        state = next(iter(jobs.values()))
        snapshots = [snapshot for snapshot in snapshots if snapshot.belongs_to(state.history)]
        if read_history(run).run != state.history.run:
            for folder in (run.metrics_folder, run.root / "preprocessing"):
                shutil.rmtree(folder, ignore_errors=True)
        identities = [snapshot.identity for snapshot in snapshots]
        _download_newest_records(remote, jobs, run, records_only=records_only)
        write_history(run, state.history)
        if not records_only:  # `status` must not take a snapshot away from a running export.
            for folder, local in _local_snapshots(run).items():
                if (local.step, local.time_s) not in identities:
                    layout.remove(run.snapshots, local.step, folder)
            _add_documents(remote, run, snapshots)
        is_alive = not state.has_ended and time.time() - state.reported_s < SILENT_S
        BucketState.update(run, snapshots=identities, alive_s=state.reported_s if is_alive else None)
    return run


def refresh(run: RunFolder) -> None:
    """Before a job starts, give its folder whatever is newer in the bucket. A local run stays as it is.

    Raises:
        RunFolderError: If the folder and the bucket hold different runs.
        StorageError: If the bucket cannot be read.
    """
    if (url := run_url(run)) is None or run.is_in_use():
        return
    remote = RemoteRun(url)
    if not (uploads := remote.list_uploads()):
        if run.bucket.exists():
            BucketState.update(run, snapshots=[])
        return
    job_names = remote.list_jobs()
    listing = hashlib.sha256(repr((uploads, job_names)).encode()).hexdigest()
    with _locked(run):  # Under torchrun or srun, all ranks get here, and the first does the work.
        local = _local_snapshots(run)
        if BucketState.read(run).listing == listing and local:
            return
        history = read_history(run) if local else History()
        snapshots, _ = remote.read_snapshots(uploads)
        jobs = _read_jobs(remote, job_names, snapshots, history)
        if not jobs:
            raise _no_records_error(url)
        job, state = next(iter(jobs.items()))
        if local and history.run != state.history.run:
            raise RunFolderError(
                "The bucket and the local folder hold different runs.",
                field=FIELD,
                found=f"{url} and {short_path(run.root)}",
                next_step="Choose another URL. To continue the bucket's run, move the local folder away.",
            )
        newest = max((each.step for each in snapshots if each.belongs_to(state.history)), default=-1)
        local_progress = len(history.rollbacks), max((each.step for each in local.values()), default=-1)
        is_other_job = job != BucketState.read(run).job
        if not local or (is_other_job and (len(state.history.rollbacks), newest) >= local_progress):
            for point in state.history.rollbacks[len(history.rollbacks) :] if local else ():
                repeat_rollback(run, point)
            _download_newest_records(remote, jobs, run)
            history = state.history
            write_history(run, history)
        snapshots = [snapshot for snapshot in snapshots if snapshot.belongs_to(history)]
        _add_documents(remote, run, snapshots)
        BucketState.update(run, snapshots=[snapshot.identity for snapshot in snapshots], listing=listing)


def download_snapshot(run: RunFolder, step: int | None = None, *, weights_only: bool = False) -> None:
    """Complete a snapshot on this disk, if the run has a bucket. Several processes may call this at once.

    A snapshot that is damaged in the bucket is reported and leaves the folder, so that readers take the next one.

    Args:
        step: By default, the newest intact snapshot.

    Raises:
        StorageError: If files are missing here, and the bucket cannot be read.
    """
    if (url := run_url(run)) is None:
        return
    remote = RemoteRun(url)
    with _locked(run):
        for path, local in _local_snapshots(run).items():
            index = manifest.read_index(path)
            names = {name for name in (index.holders if index else ()) if name not in local.files}
            if weights_only:
                names = {name for name in names if name.startswith((MODEL, FROZEN))}
            if step not in (None, local.step):
                continue
            if not names:
                return
            snapshots, _ = remote.read_snapshots(remote.list_uploads())
            stored = next((each for each in snapshots if each.identity == (local.step, local.time_s)), None)
            try:
                if stored is not None:
                    _add_files(remote, run, stored, names & stored.manifest.files.keys(), local)
                    return
                if not is_view(run):  # It was not uploaded, and the reader says which hosts have the other shards.
                    return
                raise DamagedInBucket("the run has replaced it with a newer one")
            except DamagedInBucket as error:
                LOG.warning("The snapshot of step %d in the bucket is not used: %s", local.step, error.problem)
                if is_view(run):
                    layout.remove(run.snapshots, local.step, path)


@contextlib.contextmanager
def _locked(run: RunFolder) -> Iterator[None]:
    with run.written():
        run.snapshots.mkdir(parents=True, exist_ok=True)
        with FileLock(run.root / ".bucket-lock"):
            yield


def _local_snapshots(run: RunFolder) -> dict[Path, Manifest]:
    """Return the manifests of the folder's snapshots, newest first."""
    manifests = {}
    for path in layout.published_paths(run.snapshots):
        with contextlib.suppress(manifest.BadManifest):
            manifests[path] = manifest.read(path)
    return manifests


def _read_jobs(
    remote: RemoteRun, names: Sequence[str], snapshots: Sequence[StoredSnapshot], local: History
) -> dict[str, JobState]:
    """Return the jobs of the run that is to continue, starting with the one whose records apply.

    Two jobs that start together make two runs at one URL. The local folder's run wins, and else the furthest.
    """
    jobs = {name: state for name in names if (state := remote.read_job(name)) is not None}
    if not jobs:
        return {}
    runs = [snapshot.run for snapshot in snapshots] or [jobs[max(jobs)].history.run]
    run_id = local.run if local.run in runs else runs[0]
    jobs = {name: state for name, state in jobs.items() if state.history.run == run_id}

    def precedence(name: str) -> tuple[bool, int, bool, str]:
        state = jobs[name]
        newest = next((snapshot for snapshot in snapshots if snapshot.belongs_to(state.history)), None)
        # A job that began after the newest snapshot has resumed from it, perhaps with other settings.
        continues_newest = newest is None or newest.job == name or state.started_s > newest.manifest.time_s
        return _has_rollback_targets(state.history, snapshots), len(state.history.rollbacks), continues_newest, name

    return {name: jobs[name] for name in sorted(jobs, key=precedence, reverse=True)}


def _has_rollback_targets(history: History, snapshots: Sequence[StoredSnapshot]) -> bool:
    """Return whether each rollback that undoes a snapshot leaves its target, or a snapshot that was taken since.

    A job reports a rollback at once, but its machines may be lost before they have uploaded the target.
    """
    before = [snapshot for snapshot in snapshots if snapshot.run == history.run]
    for count, point in enumerate(history.rollbacks, start=1):
        so_far = History(history.run, history.rollbacks[:count])
        after = [snapshot for snapshot in before if snapshot.belongs_to(so_far)]
        has_target = any(each.step == point.snapshot_step or each.rollbacks >= count for each in after)
        if len(after) < len(before) and not has_target:
            return False
        before = after
    return True


def _download_newest_records(
    remote: RemoteRun, jobs: Mapping[str, JobState], run: RunFolder, *, records_only: bool = False
) -> None:
    for job in jobs:
        try:
            download_records(remote, job, run, records_only=records_only)
            return
        except DamagedInBucket as error:
            LOG.warning("The records of a job are not used: %s", error.problem)
    raise _no_records_error(remote.url)


def _no_records_error(url: str) -> CheckpointError:
    return CheckpointError(
        "The bucket has snapshots, but the run's recipe and records are missing or damaged.",
        field=FIELD,
        found=f"{url}/jobs",
        next_step="Restore these objects, or start a new run at another URL.",
    )


def _add_documents(remote: RemoteRun, run: RunFolder, snapshots: Sequence[StoredSnapshot]) -> None:
    for snapshot in snapshots:
        if not any(layout.step_of(path) == snapshot.step for path in layout.published_paths(run.snapshots)):
            try:
                _add_files(remote, run, snapshot, snapshot.documents, None)
            except DamagedInBucket as error:
                LOG.warning("The snapshot of step %d in the bucket is not used: %s", snapshot.step, error.problem)


def _add_files(
    remote: RemoteRun, run: RunFolder, stored: StoredSnapshot, names: set[str], local: Manifest | None
) -> None:
    """Download files, and publish them together with those of the `local` copy."""
    present = local.files if local else {}
    added = {name: stored.manifest.files[name] for name in names}
    size = sum(record.bytes for record in added.values())
    partial = layout.hidden_path(run.snapshots, stored.step, "partial")
    try:
        with explained_write_errors(run.snapshots, size):
            begin_partial(run.snapshots, stored.step, size)
            for name in present:
                link_or_copy(layout.published_path(run.snapshots, stored.step) / name, partial / name)
            if documents := names & stored.documents:
                remote.download_documents(stored, documents, partial)
            for_each(names - documents, lambda name: remote.download_file(stored, name, partial))
        publish_copied(run.snapshots, dataclasses.replace(stored.manifest, files={**present, **added}))
    finally:
        layout.discard(run.snapshots, stored.step)
