"""Emulate the other ranks' files, and what those ranks say about them while a snapshot is saved.

Repeating the last rank's messages is not enough here, because each rank has its own shards and files. The messages are
therefore rewritten after they have been gathered, so that the running ranks decode as many different ones as in a
real job. A file that a running rank will read is written by the real writer. The others are sparse files or hard links.
"""

from __future__ import annotations

import dataclasses
import json
import os
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch.distributed import ProcessGroup

from trainingkit.core import exitcodes
from trainingkit.core.directio import BLOCK_BYTES
from trainingkit.core.outcome import Outcome
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import all_ranks, diskspace, snapshots, store, writing
from trainingkit.recovery.file_plan import Announcement, PlannedFile
from trainingkit.recovery.heartbeat import sending_heartbeats
from trainingkit.recovery.manifest import FileRecord, owner_of_file
from trainingkit.recovery.writing import Assignment, SnapshotContent, SnapshotTarget
from trainingkit_lab.bench.suite.scale.rehearsal.job import ClusterJob
from trainingkit_lab.bench.suite.scale.rehearsal.meter import Meter
from trainingkit_lab.bench.suite.scale.rehearsal.peer_shards import PeerShards
from trainingkit_lab.bench.suite.scale.rehearsal.peers import Pipe

FREE_BYTES = 10**16
TEMPLATES = Path("peer-files")
"""Keeps large files from one snapshot to the next. Their tensors are hollow, so their contents do not change."""

Created = dict[str, tuple[int, int, int]]
"""The peer that each file stands for, its size and its checksum, by file name."""


class PeerFiles:
    """The files of the ranks that have no process. Each running rank has one of these."""

    def __init__(self, job: ClusterJob, rank: int, pipe: Pipe, meter: Meter) -> None:
        self._job = job
        self._rank = rank
        self._is_last = rank == job.ranks - 1
        self._pipe = pipe
        self._meter = meter
        self._shards = PeerShards(job, rank, pipe, meter)
        self._saving: tuple[SnapshotTarget, SnapshotContent] | None = None
        self._templates: dict[str, FileRecord] = {}
        self._created: Created | None = None

    def install(self) -> None:
        """Patch this process for good."""
        assign_files = snapshots.assign_files
        write_files = writing.write_files
        gather_json = all_ranks.all_gather_json

        def assign_and_note(target: SnapshotTarget, content: SnapshotContent, folder: Path) -> Assignment:
            self._saving = target, content  # The writer thread gets only this rank's share of the tensors.
            return assign_files(target, content, folder)

        def write_for_all(content: SnapshotContent, work: Assignment, partial: Path) -> dict[str, FileRecord]:
            written = write_files(content, work, partial)
            with self._meter.emulating(), sending_heartbeats(lambda: None):
                self._created = self._write_for_peers(written, partial)
            return written

        def gather_all_messages(message: str, group: ProcessGroup) -> list[str]:
            messages = gather_json(message, group)
            with self._meter.emulating():
                if self._job.emulated_ranks and all(messages):  # A busy rank sends "", and all answer again later.
                    self._rewrite_messages(messages)
            return messages

        snapshots.assign_files = assign_and_note
        writing.write_files = write_for_all
        self._shards.install()
        all_ranks.all_gather_json = gather_all_messages
        diskspace.free_bytes = lambda folder: FREE_BYTES

    def link_records(self, run: RunFolder) -> None:
        """Give every peer the last rank's records and log, including what that rank appends later."""
        for peer in self._job.emulated_ranks if self._is_last else ():
            for path_of in (run.metrics, run.log, run.timeline):
                if path_of(self._rank).exists():
                    os.link(path_of(self._rank), path_of(peer))

    def write_outcomes(self, run: RunFolder, step: int) -> None:
        """Record that every peer was preempted after `step`."""
        for peer in self._job.emulated_ranks if self._is_last else ():
            outcome = Outcome(peer, "preempted", exitcodes.PREEMPTED, step, host=self._job.host_name(peer))
            run.outcome(peer).write_text(json.dumps(dataclasses.asdict(outcome), indent=1), encoding="utf-8")

    def _rewrite_messages(self, messages: list[str]) -> None:
        first, _ = all_ranks.unpack_message(messages[0])
        last, error = all_ranks.unpack_message(messages[-1])
        # The gather that follows the writing carries each rank's file records.
        records = self._list_records() if self._created is not None else None
        for peer in self._job.emulated_ranks if error is None else ():
            answer = writing.render_records(records[peer]) if records else self._answer(peer, first, last)
            if answer is not last:
                messages[peer] = all_ranks.pack_message((answer, None))

    def _list_records(self) -> dict[int, dict[str, FileRecord]]:
        """Return the records of each peer's files, whichever running rank has created them."""
        own = json.dumps(self._created).encode()
        self._created = None
        records: dict[int, dict[str, FileRecord]] = {peer: {} for peer in self._job.emulated_ranks}
        for text in (own, self._pipe.swap("peer files", own)):
            for name, (peer, size, crc32) in json.loads(text).items():
                records[peer][name] = FileRecord(size, crc32)
        return records

    def _answer(self, peer: int, first: Any, last: Any) -> Any:
        """Return a peer's answer in one gather of a save, given those of the running ranks."""
        job = self._job
        if isinstance(first, Announcement):
            return self._shards.announcement(peer, first)
        position = peer % (job.ranks // job.replicas)
        if position == job.ranks // job.replicas - 1:
            return last
        if isinstance(last, writing.RankSummary):
            return last._replace(digest=_vary(last.digest, position) if position else first.digest)
        # `ReplicaCheck` begins with the coordinates of a rank's shard and a digest of it.
        if isinstance(last, Sequence) and len(last) == 2 and last[0] == self._coordinates(job.ranks - 1):
            return (self._coordinates(peer), _vary(last[1], position)) if position else first
        return last

    def _coordinates(self, rank: int) -> str:
        place = self._job.place(rank)
        return str([place[axis] for axis, size in self._job.axes.items() if size > 1 and axis != "replicate"])

    def _write_for_peers(self, own: dict[str, FileRecord], partial: Path) -> Created:
        """Create the peers' files. The first rank takes those that only it can read, and the last one all others."""
        assert self._saving is not None
        target, content = self._saving
        self._saving = None
        (plan,) = target.plans.values()
        peers = self._job.emulated_ranks
        held = {file.name: file for file in plan.common.held}
        created: Created = {}

        def note(peer: int, name: str, record: FileRecord) -> None:
            created[name] = peer, record.bytes, record.crc32

        for name, peer in plan.writers.items():
            holders = plan.common.holders[name]
            is_mine = self._is_last != (holders[0] == 0 and holders[-1] != self._job.ranks - 1)
            if peer in peers and is_mine and name in held:
                note(peer, name, self._write_held_file(held[name], content, partial))
            elif peer in peers and is_mine:
                with (partial / name).open("wb") as file:
                    file.truncate(plan.common.sizes[name])
                note(peer, name, FileRecord(plan.common.sizes[name], zlib.crc32(name.encode())))
        for name in (name for name in own if self._is_last and owner_of_file(name) == self._rank):
            for peer in peers:
                renamed = name.replace(str(self._rank), str(peer), 1)
                os.link(partial / name, partial / renamed)
                note(peer, renamed, own[name])
        return created

    def _write_held_file(self, file: PlannedFile, content: SnapshotContent, partial: Path) -> FileRecord:
        streams = {name: content.tensors[name] for name in file.tensors}
        if file.bytes < BLOCK_BYTES:
            return store.write(partial / file.name, streams)
        if file.name not in self._templates:
            TEMPLATES.mkdir(exist_ok=True)
            self._templates[file.name] = store.write(TEMPLATES / file.name, streams)
        os.link(TEMPLATES / file.name, partial / file.name)
        return self._templates[file.name]


def _vary(digest: str, number: int) -> str:
    return f"{digest[:-8]}{number:08x}"
