"""Write one snapshot to every disk. All ranks run this: step 1 in the training thread, the rest in a writer thread.

1. The ranks agree on the files (`recovery.file_plan`) and exchange their JSON state if their disks differ.
2. Each disk's leader checks the free space and creates the partial folder.
3. Every rank writes and fsyncs its files, and reports their sizes and checksums.
4. Each leader writes its manifest.
5. Each leader renames its folder, and after a barrier removes old snapshots.

A disk that fails drops out. The other disks still commit the snapshot if together they have the full model.
"""

from __future__ import annotations

import contextlib
import socket
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from torch.distributed import ProcessGroup

from trainingkit.cluster.disks import Disks
from trainingkit.cluster.transfer import combined_digest
from trainingkit.core.errors import CheckpointError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.files import fsync_folder, write_atomic
from trainingkit.core.logging import LOG
from trainingkit.recovery import diskspace, layout, manifest, store
from trainingkit.recovery.all_ranks import on_all_ranks, try_task
from trainingkit.recovery.file_plan import PlannedFile, Shard, assign_writers, list_shards, owner_of, plan_files
from trainingkit.recovery.manifest import FROZEN, INDEX, MODEL, STATE, FileRecord, Index, Manifest
from trainingkit.recovery.staging import FrozenTensors, LiveFiles, find_intact, link_or_copy
from trainingkit.recovery.store import TensorStream

SHARED = "shared.json"

T = TypeVar("T")


@dataclass(frozen=True)
class SnapshotTarget:
    """Where snapshots are written, and by which ranks.

    Args:
        distrusted: Snapshot folders that were found damaged. They do not count toward `keep`.
    """

    folder: Path
    keep: int
    disks: Disks
    group: ProcessGroup | None
    distrusted: set[Path] = field(default_factory=set)

    @property
    def rank(self) -> int:
        """This process's rank."""
        return self.disks.rank

    @property
    def world_size(self) -> int:
        """The number of ranks."""
        return len(self.disks.leader_of)


@dataclass(frozen=True)
class SnapshotContent:
    """One rank's contribution to one snapshot.

    Args:
        tensors: The training tensors or their copies in host memory, by name.
        texts: JSON documents, by file name.
        best_steps: Steps ordered by validation loss, best first. Retention keeps the first one that is on disk.
        problem: Why this rank cannot contribute. The save then fails on all ranks before anything is written.
        live: The files that are written directly from the training tensors, so training must wait for them.
        stable_step: Retention also keeps the newest snapshot up to this step.
        before_pruning: Runs on all ranks once every disk has published its part.
    """

    step: int
    tensors: Mapping[str, TensorStream] = field(default_factory=dict)
    texts: Mapping[str, str] = field(default_factory=dict)
    frozen: FrozenTensors = field(default_factory=FrozenTensors)
    best_steps: Sequence[int] = ()
    problem: Exception | None = None
    live: LiveFiles = field(default_factory=LiveFiles)
    stable_step: int = 0
    before_pruning: Callable[[], None] | None = None


@dataclass(frozen=True)
class Assignment:
    """The files that one rank writes for a snapshot.

    Args:
        texts: Its own JSON documents. A leader also has the index and the documents of ranks on other disks.
        needed_bytes: Upper bound of the free space that all ranks on this disk need together.
        earlier: Snapshot folders whose frozen files can be linked.
        linked: The frozen files that already exist in those folders.
    """

    time_s: float
    index: Index
    files: Sequence[PlannedFile]
    texts: Mapping[str, str]
    needed_bytes: int
    earlier: Sequence[Path]
    linked: set[str]


@dataclass(frozen=True)
class _Announcement:
    """One rank's description of its part of a snapshot. `own_files` maps each per-rank file to its size."""

    host: str
    shards: list[Shard]
    own_files: dict[str, int]
    texts: Mapping[str, str]
    text_bytes: int


def rank_file(rank: int) -> str:
    """Return the name of a rank's JSON document."""
    return f"rank-{rank}.json"


def write_snapshot(target: SnapshotTarget, content: SnapshotContent, work: Assignment) -> None:
    """Make the snapshot of `content.step` durable, then remove old ones. All ranks must call this.

    Raises:
        CheckpointError: On every rank if any rank fails or is lost. Earlier snapshots stay intact.
        PartlyWritten: On every rank if the snapshot is complete without the disks that failed.
    """
    doing = f"saving the snapshot of step {content.step}"
    partial = layout.hidden_path(target.folder, content.step, "partial")
    stages = _Stages(target, work, doing)
    try:
        stages.run_on_leaders(lambda: begin_partial(target.folder, content.step, work.needed_bytes))
        parts = stages.run_on_all_ranks(lambda: write_files(content, work, partial))
        failpoint("snapshot.written", content.step)
        files = {name: record for rank in target.disks.local_ranks for name, record in (parts[rank] or {}).items()}
        stages.run_on_leaders(
            lambda: seal(target.folder, Manifest(content.step, target.world_size, work.time_s, files))
        )
        stages.run_on_leaders(lambda: layout.publish(target.folder, content.step))
    finally:
        if target.disks.is_leader:
            with contextlib.suppress(OSError):
                layout.discard(target.folder, content.step)
    failpoint("snapshot.published", content.step)
    if content.before_pruning is not None and not stages.failures:
        content.before_pruning()
    if target.disks.is_leader and target.rank not in stages.failures:
        _prune(target, content)
    own = stages.failures.get(target.disks.leader)
    for error in stages.failures.values():
        if not isinstance(error, diskspace.NotWritten):
            raise error
    if error := own or next(iter(stages.failures.values()), None):
        details = {name: getattr(error, name) for name in ("field", "found", "expected", "next_step")}
        raise diskspace.PartlyWritten(error.problem, is_local=own is None, **details)


class _Stages:
    """Runs the stages of one save on the disks that have not failed. `failures` maps their leaders to the errors."""

    def __init__(self, target: SnapshotTarget, work: Assignment, doing: str) -> None:
        self._target = target
        self._work = work
        self._doing = doing
        self.failures: dict[int, CheckpointError] = {}

    def run_on_leaders(self, task: Callable[[], None]) -> None:
        """Run `task` once per disk."""
        self.run_on_all_ranks(task if self._target.disks.is_leader else lambda: None)

    def run_on_all_ranks(self, task: Callable[[], T]) -> list[T | None]:
        """Run `task` on every rank. Raise the first error if the remaining disks cannot complete the snapshot."""
        disks, index = self._target.disks, self._work.index

        def run() -> T | None:
            with explained_write_errors(self._target.folder, self._work.needed_bytes):
                return None if disks.leader in self.failures else task()

        outcomes = on_all_ranks(self._target.group, lambda: try_task(run), doing=self._doing)
        for rank, (_, error) in enumerate(outcomes):
            if error is not None:
                located = error if disks.shared else _prefix_with_host(error, index.hosts[rank])
                self.failures.setdefault(disks.leader_of[rank], located)
        if self.failures:
            working = {rank for rank, leader in enumerate(disks.leader_of) if leader not in self.failures}
            if not working or any(working.isdisjoint(index.holders[n]) for n in index.files(MODEL, FROZEN, STATE)):
                raise next(iter(self.failures.values()))
        return [result for result, _ in outcomes]


def _prefix_with_host(error: CheckpointError, host: str) -> CheckpointError:
    problem = f"Host {host}: {error.problem}"
    return type(error)(
        problem, field=error.field, found=error.found, expected=error.expected, next_step=error.next_step
    )


def assign_files(target: SnapshotTarget, content: SnapshotContent, folder: Path) -> Assignment:
    """Agree on the snapshot's files and return this rank's share. All ranks must call this.

    Args:
        folder: Holds the earlier snapshots, whose frozen files can be linked and therefore need no space.
    """
    disks, doing = target.disks, f"saving the snapshot of step {content.step}"
    shards = list_shards({**content.tensors, **content.frozen.chunked_tensors()}, content.frozen.digests)
    common = [shard for shard in shards if owner_of(shard.name) is None]
    own_files = plan_files({target.rank: [shard for shard in shards if owner_of(shard.name) is not None]})
    time_s, representatives = _compare_contents(target, content, common, doing)
    announcement = _Announcement(
        socket.gethostname(),
        common if representatives[target.rank] == target.rank else [],
        {file.name: file.bytes for file in own_files},
        {} if disks.shared else content.texts,
        sum(map(len, content.texts.values())),
    )
    ranks = on_all_ranks(target.group, lambda: announcement, doing=doing)
    files = plan_files({rank: ranks[source].shards for rank, source in enumerate(representatives)})
    holders = {file.name: file.holders for file in files}
    holders |= {name: [rank] for rank, each in enumerate(ranks) for name in each.own_files}
    shapes = {shard.name: shard.full_shape for each in ranks for shard in each.shards if shard.full_shape}
    index = Index([each.host for each in ranks], holders, shapes)
    texts = dict(content.texts)
    if disks.is_leader and not disks.shared:
        remote = [each for each, leader in zip(ranks, disks.leader_of, strict=True) if leader != disks.leader]
        texts |= {INDEX: index.render()} | {name: text for each in remote for name, text in each.texts.items()}
    writers = assign_writers(files, disks.local_ranks)
    earlier = layout.published_paths(folder)
    stored = {name for name in index.files(FROZEN) if any((snapshot / name).exists() for snapshot in earlier)}
    needed = sum(file.bytes for assigned in writers.values() for file in assigned if file.name not in stored)
    needed += sum(sum(ranks[rank].own_files.values()) for rank in writers) + sum(each.text_bytes for each in ranks)
    return Assignment(time_s, index, writers[target.rank] + own_files, texts, needed, earlier, stored)


def _compare_contents(
    target: SnapshotTarget, content: SnapshotContent, common: Sequence[Shard], doing: str
) -> tuple[float, list[int]]:
    """Check that all ranks save the same step. Return rank 0's time and, per rank, the first rank with its shards."""

    def summary() -> tuple[int, float, str]:
        if content.problem is not None:
            raise content.problem
        return content.step, time.time(), combined_digest(map(repr, common))

    steps, times, digests = zip(*on_all_ranks(target.group, summary, doing=doing), strict=True)
    if len(set(steps)) > 1:
        raise CheckpointError(
            "The ranks save different steps.",
            field="step",
            found=list(steps),
            expected="one step",
            next_step="Call save for the same steps on every rank.",
        )
    return times[0], [digests.index(digest) for digest in digests]


@contextlib.contextmanager
def explained_write_errors(folder: Path, needed_bytes: int) -> Iterator[None]:
    """Convert an OSError into a `NotWritten` error that tells the user what to do."""
    try:
        yield
    except OSError as error:
        raise diskspace.write_error(error, folder, needed_bytes) from error


def begin_partial(folder: Path, step: int, needed_bytes: int) -> None:
    """Check the free space and create an empty partial folder for the snapshot of `step`."""
    folder.mkdir(parents=True, exist_ok=True)
    layout.discard(folder, step)
    diskspace.require_space(folder, needed_bytes)
    layout.begin(folder, step)


def write_files(content: SnapshotContent, work: Assignment, partial: Path) -> dict[str, FileRecord]:
    """Write this rank's files into `partial`, linking frozen files from earlier snapshots where possible."""
    written: dict[str, FileRecord] = {}
    for file in work.files:
        if not file.name.startswith(FROZEN):
            streams = {name: content.tensors[name] for name in file.tensors}
            written[file.name] = store.write(partial / file.name, streams)
        elif stored := find_intact(file.name, work.earlier):
            source, written[file.name] = stored
            link_or_copy(source, partial / file.name)
        else:
            written[file.name] = content.frozen.write(partial / file.name, file.tensors)
        content.live.written(file.name)
    for name, text in work.texts.items():
        raw = text.encode()
        write_atomic(partial / manifest.checked_file_name(name), raw)
        written[name] = FileRecord(len(raw), zlib.crc32(raw))
    fsync_folder(partial)
    return written


def seal(folder: Path, snapshot: Manifest) -> None:
    """Write the manifest into a partial folder. Raise CheckpointError if the folder's files do not match it."""
    partial = layout.hidden_path(folder, snapshot.step, "partial")
    problem = manifest.mismatch(partial, snapshot, checksums_of=set())
    if problem is not None:
        raise CheckpointError(
            f"The files of a new snapshot changed while it was being written: {problem}.",
            field="snapshots",
            found=str(partial),
            expected="a folder that only this run writes to",
            next_step="Stop other programs that modify the run folder, then resume.",
        )
    write_atomic(partial / manifest.MANIFEST, manifest.render(snapshot))


def _prune(target: SnapshotTarget, content: SnapshotContent) -> None:
    target.distrusted.discard(layout.published_path(target.folder, content.step))
    try:
        removed = layout.prune(
            target.folder,
            keep=target.keep,
            just_written=content.step,
            distrusted=target.distrusted,
            best=content.best_steps,
            stable=content.stable_step,
        )
        for path, reason in removed.items():
            LOG.info("removed %s: %s", path.name, reason)
    except OSError as error:
        LOG.warning("an old snapshot could not be removed: %s", error)
