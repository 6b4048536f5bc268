"""Write one snapshot to every disk. All ranks run this: step 1 in the training thread, the rest in a writer thread.

1. The ranks exchange summaries, with their JSON state if their disks differ. They plan the files
   (`recovery.file_plan`) only if some rank's shards have changed since the previous save.
2. Each disk's leader checks the free space and creates the partial folder.
3. Every rank writes and fsyncs its files, and reports their sizes and checksums.
4. Each leader writes its manifest.
5. Each leader renames its folder, and after a barrier removes old snapshots.

A disk that fails drops out. The other disks still commit the snapshot if together they have the full model.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import socket
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from torch.distributed import ProcessGroup

from trainingkit.cluster.disks import Disks
from trainingkit.cluster.transfer import combined_digest
from trainingkit.core.errors import CheckpointError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.files import fsync_folder, write_atomic
from trainingkit.core.logging import LOG
from trainingkit.recovery import diskspace, file_plan, layout, manifest, store
from trainingkit.recovery.all_ranks import (
    SavingPeerLost,
    detecting_lost_peer,
    gather_errors,
    gather_outcomes,
    on_all_ranks,
    run_together,
)
from trainingkit.recovery.file_plan import CommonPlan, PlannedFile, Shard, list_shards, owner_of
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.manifest import FROZEN, HOLDERS, INDEX, MODEL, STATE, FileRecord, Index, Manifest
from trainingkit.recovery.staging import EarlierFiles, FrozenTensors, LiveFiles, link_or_copy
from trainingkit.recovery.store import TensorStream
from trainingkit.recovery.text_changes import PackedTexts, TextHistory

SHARED = "shared.json"


@dataclass(frozen=True)
class SnapshotTarget:
    """Where snapshots are written, and by which ranks.

    Args:
        distrusted: Snapshot folders that were found damaged. They do not count toward `keep`.
        plans: The latest file plan, under the digest of this rank's shards.
        history: The JSON documents of the latest save, if the ranks have separate disks.
        warn: Receives retention's warnings, in the writer thread.
    """

    folder: Path
    keep: int
    disks: Disks
    group: ProcessGroup | None
    distrusted: set[Path] = field(default_factory=set)
    plans: dict[str, _CachedPlan] = field(default_factory=dict)
    history: TextHistory = field(default_factory=TextHistory)
    warn: Callable[[str], None] = LOG.warning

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
        pinned_steps: Retention also keeps the snapshots of these steps.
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
    pinned_steps: Sequence[int] = ()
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


class RankSummary(NamedTuple):
    """One rank's description of its part of a snapshot.

    Args:
        time_s: Zero, except on rank 0.
        digest, shard_count: Describe its shards of the tensors that belong to no single rank.
        is_planned: Whether its previous plan was made for those shards.
        own_sizes: The size of each of its per-rank files.
        texts: The changes of its JSON documents, if the ranks have separate disks.
    """

    step: int
    time_s: float
    digest: str
    shard_count: int
    is_planned: bool
    own_sizes: tuple[int, ...]
    text_bytes: int
    texts: PackedTexts


@dataclass(frozen=True)
class _CachedPlan:
    """What stays the same between saves. `writers` maps the files of this disk to the ranks that write them."""

    common: CommonPlan
    writers: dict[str, int]
    hosts: list[str]
    shapes: dict[str, list[int]]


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
        parts = stages.write(content, partial)
        failpoint("snapshot.written", content.step)

        def write_manifest() -> None:
            files = parse_records(parts[rank] or "{}" for rank in target.disks.local_ranks)
            seal(target.folder, Manifest(content.step, target.world_size, work.time_s, files))

        stages.run_on_leaders(write_manifest)
        stages.run_on_leaders(lambda: layout.publish(target.folder, content.step))
    except BaseException as error:
        # Only an error that all ranks have agreed on lets them wait for the deletion.
        is_agreed = any(error is each for each in stages.failures.values())
        _clean_up(target, lambda: layout.discard(target.folder, content.step), together=is_agreed)
        raise
    if stages.failures:
        _clean_up(target, lambda: layout.discard(target.folder, content.step))
    failpoint("snapshot.published", content.step)
    if content.before_pruning is not None and not stages.failures:
        content.before_pruning()
    _clean_up(target, lambda: None if target.rank in stages.failures else _prune(target, content))
    own = stages.failures.get(target.disks.leader)
    for error in stages.failures.values():
        if not isinstance(error, diskspace.NotWritten):
            raise error
    if error := own or next(iter(stages.failures.values()), None):
        details = {name: getattr(error, name) for name in ("field", "found", "expected", "next_step")}
        raise diskspace.PartlyWritten(error.problem, is_local=own is None, **details)


def _clean_up(target: SnapshotTarget, delete: Callable[[], None], *, together: bool = True) -> None:
    """Delete folders on each disk. With `together`, all ranks wait here, and not under a later collective's timeout."""

    def run() -> None:
        with contextlib.suppress(OSError):
            if target.disks.is_leader:
                delete()

    # A lost peer no longer changes the result of this save. The next collective reports it.
    with contextlib.suppress(SavingPeerLost):
        run_together(target.group if together else None, run, doing="removing a snapshot")


class _Stages:
    """Runs the stages of one save on the disks that have not failed. `failures` maps their leaders to the errors."""

    def __init__(self, target: SnapshotTarget, work: Assignment, doing: str) -> None:
        self._target = target
        self._work = work
        self._doing = doing
        self.failures: dict[int, CheckpointError] = {}

    def run_on_leaders(self, task: Callable[[], None]) -> None:
        """Run `task` once per disk."""
        self._run(task if self._target.disks.is_leader else lambda: None)

    def write(self, content: SnapshotContent, partial: Path) -> list[str | None]:
        """Write the files of all ranks, and return each rank's `render_records`. Training resumes as soon as it may."""
        work = self._work
        written: dict[str, FileRecord] = {}
        live = [file for file in work.files if content.live.is_pending(file.name)]
        if content.live.is_shared:
            self._run(lambda: written.update(_write_tensors(content, work, live, partial)))
            content.live.release()

        def write_rest() -> str:
            rest = dataclasses.replace(work, files=[file for file in work.files if file.name not in written])
            return render_records(written | write_files(content, rest, partial))

        outcomes = gather_outcomes(self._target.group, lambda: self._on_working_disk(write_rest), doing=self._doing)
        self._record_failures({rank: error for rank, (_, error) in enumerate(outcomes) if error is not None})
        return [records for records, _ in outcomes]

    def _run(self, task: Callable[[], None]) -> None:
        _, errors = gather_errors(self._target.group, lambda: self._on_working_disk(task), doing=self._doing)
        self._record_failures(errors)

    def _on_working_disk(self, task: Callable[[], str | None]) -> str | None:
        with explained_write_errors(self._target.folder, self._work.needed_bytes):
            return None if self._target.disks.leader in self.failures else task()

    def _record_failures(self, errors: Mapping[int, CheckpointError]) -> None:
        """Drop the disks of the failed ranks. Raise the first error if the others cannot complete the snapshot."""
        disks, index = self._target.disks, self._work.index
        is_shared = disks.shared
        for rank, error in errors.items():
            located = error if is_shared else _prefix_with_host(error, index.hosts[rank])
            self.failures.setdefault(disks.leader_of[rank], located)
        if self.failures:
            working = {rank for rank, leader in enumerate(disks.leader_of) if leader not in self.failures}
            if not working or any(working.isdisjoint(index.holders[n]) for n in index.files(MODEL, FROZEN, STATE)):
                raise next(iter(self.failures.values()))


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
    disks = target.disks
    doing = f"saving the snapshot of step {content.step}"
    shards = list_shards({**content.tensors, **content.frozen.chunked_tensors()}, content.frozen.digests)
    common = [shard for shard in shards if owner_of(shard.name) is None]
    own = [shard for shard in shards if owner_of(shard.name) is not None]
    own_files = file_plan.plan_own_files(own, target.rank, target.world_size)
    summaries = on_all_ranks(target.group, lambda: _summarize(target, content, common, own_files), doing=doing)
    # This comes before anything that may fail, so that all ranks remember the same documents.
    received = [] if disks.shared else [target.history.unpack(each.texts) for each in summaries]
    _check_steps([each.step for each in summaries])
    digest = summaries[target.rank].digest
    if not all(each.is_planned for each in summaries):
        target.plans.clear()  # First, so that a failure cannot leave the old plan on some ranks.
        target.plans[digest] = _make_plan(target, common, summaries, doing)
    plan = target.plans[digest]

    index = Index(plan.hosts, plan.common.holders | _own_file_holders(summaries), plan.shapes)
    frozen = [name for name in plan.writers if name.startswith(FROZEN)]
    earlier = layout.published_paths(folder) if frozen else []
    stored = _find_listed(frozen, earlier)
    needed = sum(plan.common.sizes[name] for name in plan.writers if name not in stored)
    needed += sum(sum(summaries[rank].own_sizes) for rank in disks.local_ranks)
    needed += sum(each.text_bytes for each in summaries)
    files = [file for file in plan.common.held if plan.writers[file.name] == target.rank]
    texts = {**content.texts, **_leader_texts(target, plan, index, received)}
    return Assignment(summaries[0].time_s, index, files + own_files, texts, needed, earlier, stored)


def _summarize(
    target: SnapshotTarget, content: SnapshotContent, common: Sequence[Shard], own: Sequence[PlannedFile]
) -> RankSummary:
    if content.problem is not None:
        raise content.problem
    digest = combined_digest(map(repr, common))
    return RankSummary(
        step=content.step,
        time_s=time.time() if target.rank == 0 else 0.0,
        digest=digest,
        shard_count=len(common),
        is_planned=digest in target.plans,
        own_sizes=tuple(file.bytes for file in own),
        text_bytes=sum(map(len, content.texts.values())),
        texts=() if target.disks.shared else target.history.pack(content.texts),
    )


def _make_plan(
    target: SnapshotTarget, shards: Sequence[Shard], summaries: Sequence[RankSummary], doing: str
) -> _CachedPlan:
    keys = None
    if target.group is not None and len({each.digest for each in summaries}) > 1:
        with detecting_lost_peer(doing):
            keys = file_plan.gather_keys(shards, max(each.shard_count for each in summaries), target.group)
    groups = file_plan.group_shards(shards, keys, target.world_size)
    announce = functools.partial(file_plan.announce, socket.gethostname(), target.rank, groups, target.world_size)
    announcements = on_all_ranks(target.group, announce, doing=doing)
    common = file_plan.plan_common_files(announcements, groups)
    files = ((name, size, common.holders[name]) for name, size in common.sizes.items())
    return _CachedPlan(
        common=common,
        writers=file_plan.divide_files(files, target.disks.local_ranks),
        hosts=[each.host for each in announcements],
        shapes={name: shape for each in announcements for name, shape in each.shapes.items()},
    )


def _leader_texts(
    target: SnapshotTarget, plan: _CachedPlan, index: Index, received: Sequence[Mapping[str, str]]
) -> dict[str, str]:
    """Return the documents that a leader writes besides its own, given those that each rank has sent."""
    disks = target.disks
    if not disks.is_leader:
        return {}
    if disks.shared:
        is_sharded = any(len(holders) < target.world_size for holders in plan.common.holders.values())
        return {HOLDERS: index.render()} if is_sharded else {}
    remote = [texts for texts, leader in zip(received, disks.leader_of, strict=True) if leader != disks.leader]
    return {INDEX: index.render()} | {name: text for texts in remote for name, text in texts.items()}


def _own_file_holders(summaries: Sequence[RankSummary]) -> dict[str, list[int]]:
    holders: dict[str, list[int]] = {}
    for rank, summary in enumerate(summaries):
        if summary.own_sizes:
            names = [file_plan.own_file_name(rank, number) for number in range(len(summary.own_sizes))]
            holders |= dict.fromkeys(names, [rank])  # noqa: RUF024
    return holders


def _find_listed(names: Sequence[str], snapshots: Sequence[Path]) -> set[str]:
    """Return the files that any of the `snapshots` has, with one listing per folder instead of a request per file."""
    missing = set(names)
    for snapshot in snapshots:
        with contextlib.suppress(OSError):
            missing -= {path.name for path in snapshot.iterdir()} if missing else set()
    return set(names) - missing


def _check_steps(steps: list[int]) -> None:
    if len(set(steps)) > 1:
        raise CheckpointError(
            "The ranks save different steps.",
            field="step",
            found=steps,
            expected="one step",
            next_step="Call save for the same steps on every rank.",
        )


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
    written = _write_tensors(content, work, work.files, partial)
    for name, text in work.texts.items():
        keep_alive()
        raw = text.encode()
        write_atomic(partial / manifest.checked_file_name(name), raw)
        written[name] = FileRecord(len(raw), zlib.crc32(raw))
    fsync_folder(partial)
    return written


def _write_tensors(
    content: SnapshotContent, work: Assignment, files: Sequence[PlannedFile], partial: Path
) -> dict[str, FileRecord]:
    written: dict[str, FileRecord] = {}
    earlier = EarlierFiles(work.earlier)
    for file in files:
        keep_alive()
        if not file.name.startswith(FROZEN):
            streams = {name: content.tensors[name] for name in file.tensors}
            written[file.name] = store.write(partial / file.name, streams)
        elif stored := earlier.find_intact(file.name):
            source, written[file.name] = stored
            link_or_copy(source, partial / file.name)
        else:
            written[file.name] = content.frozen.write(partial / file.name, file.tensors)
        content.live.written(file.name)
    return written


def render_records(files: Mapping[str, FileRecord]) -> str:
    """Encode a rank's file records as one string, which the ranks that do not need them never parse."""
    return json.dumps({name: [record.bytes, record.crc32] for name, record in files.items()})


def parse_records(texts: Iterable[str]) -> dict[str, FileRecord]:
    """Merge the results of `render_records`."""
    return {name: FileRecord(*values) for text in texts for name, values in json.loads(text).items()}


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
            pinned=content.pinned_steps,
            warn=target.warn,
        )
        for path, reason in removed.items():
            LOG.info("removed %s: %s", path.name, reason)
    except OSError as error:
        LOG.warning("an old snapshot could not be removed: %s", error)
