"""Record each step in the journal, so that `replay.py` can apply it again after a crash.

The journal stores the messages of a step: compressed gradients, or the sync rounds of local steps. Every rank decodes
the messages of all ranks, so it can store any of them without extra communication. One rank's record contains:

    numbers   values of this step that are equal on all ranks, such as the gradient norm
    shared    changes to the state that all ranks share, such as bucket layout and codec
    probe     checksums of the parameters and optimizer state before the update
    own       changes to this rank's data position and other loop state
    blobs     row/<bucket>/<owner>  the messages of this rank and the previous one; on a disk's leader
                                    also those of the ranks on other disks
              random/<generator>    RNG states that changed
              buffer/<name>         buffers that changed, on ranks 0 and 1 and on each disk's leader

With model parallelism, this applies separately to each set of ranks that hold the same shard, one in each replica.
"""

from __future__ import annotations

import copy
import json
import uuid
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import torch
from torch import nn

from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import JournalSection
from trainingkit.core.files import write_atomic
from trainingkit.device import Event, HostCopy
from trainingkit.parallel.mesh_replica import MeshReplica
from trainingkit.recovery import layout
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.journal import MARK, JournalWriter, Origin, differing, patched, row_name
from trainingkit.recovery.training_state import unwrap_model
from trainingkit.sync.parameters import parameter_names, trainable_elements
from trainingkit.sync.protocols import (
    BucketMessages,
    BucketTap,
    FragmentMessages,
    GradientMessages,
    JournalHooks,
    RoundMessages,
)
from trainingkit.trainer.checkpoint.optimizer_settings import find_unencoded_setting
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.rng import generator_states, rng_state_to_json
from trainingkit.trainer.state.step_result import StepResult
from trainingkit.trainer.state.train_state import TrainState

RUN_ID_FILE = "run-id"
OFF = "off"
BUFFER_RANKS = 2
LAYOUT_KEY, BATCH_KEY = "layout", "batch"
"""With model parallelism, the keys of `describe_layout` and of the samples per step in a record's shared state."""


def open_journal(
    session: Session, state: TrainState, sync: JournalHooks, buffers: ModelBuffers, notify: Callable[[str, str], None]
) -> JournalRecorder | None:
    """Open the journal, or return None if it is off or unsupported by the sync method. All ranks must call this."""
    if state.config.journal.steps == OFF:
        return None
    is_hidden = state.config.sync.hidden and session.world_size > 1
    why = "the hidden exchange" if is_hidden else unsupported_feature(sync, state)
    if state.parallel is not None:  # The shards may be exchanged in different ways, but alike in all replicas.
        reasons = MeshReplica(state.parallel).gather(why)
        why = next(filter(None, reasons), None)
    if why is not None:
        notify(
            "journal", f"The journal does not cover {why}: after a failure this run resumes from its newest snapshot."
        )
        return None
    peers = shard_peers(session)
    replica = peers.index(session.rank)
    rows = {replica, (replica - 1) % len(peers)}  # the replicas whose messages this rank stores
    if is_first_on_disk(session):  # each disk must be enough for a replay of its shards
        rows |= {row for row, rank in enumerate(peers) if session.disks.leader_of[rank] != session.disks.leader}
    if sync.round_messages is not None:
        collector = RoundCollector(sync.round_messages, rows)
    else:
        messages = gradient_messages(sync, state)
        assert messages is not None
        collector = GradientCollector(messages, state.local_model, rows, state.clip_norm)
    constants: dict[str, Any] = {}
    if state.parallel is not None:
        constants[LAYOUT_KEY] = describe_layout(state)
        if isinstance(state.config, Recipe):
            constants[BATCH_KEY] = state.config.samples_per_step(session.data_ranks)
    return JournalRecorder(session, state.config.journal, collector, buffers, notify, constants=constants)


def shard_peers(session: Session) -> range:
    """Return the ranks that hold the same shard as this one, by replica. Without a mesh, these are all ranks."""
    replica_ranks = 1 if session.mesh is None else session.world_size // session.mesh.degrees.replicate
    return range(session.rank % replica_ranks, session.world_size, replica_ranks)


def is_first_on_disk(session: Session) -> bool:
    """Return whether no lower rank with the same shard uses this rank's disk."""
    leader_of = session.disks.leader_of
    return session.rank == next(rank for rank in shard_peers(session) if leader_of[rank] == session.disks.leader)


def describe_layout(state: TrainState) -> list[Any] | None:
    """Return what determines the shards of a replica's ranks, as JSON values, or None for whole replicas."""
    if state.parallel is None:
        return None
    stages = state.parallel.stages
    partition = [] if stages is None else [list(stages.blocks), [list(own) for own in stages.by_rank]]
    return [str(replace(state.parallel.mesh.degrees, replicate=1)), *partition]


class JournalRecorder:
    """Writes one rank's journal.

    Args:
        collector: Supplies each step's messages.
        buffers: The model's buffers. Records include them, so they are broadcast after every gradient exchange.
        notify: Called with (event, text) for notices to the user.
        constants: Further shared state of every record.
    """

    def __init__(
        self,
        session: Session,
        section: JournalSection,
        collector: MessageCollector,
        buffers: ModelBuffers,
        notify: Callable[[str, str], None],
        constants: Mapping[str, Any] | None = None,
    ) -> None:
        self.notify = notify
        self._writes = True
        self._session = session
        self._collector = collector
        self._buffers = buffers
        self._constants = constants or {}
        self._peers = shard_peers(session)
        self._stores_buffers = session.rank in self._peers[:BUFFER_RANKS] or is_first_on_disk(session)
        self._run = _run_id(session)
        self._recorded: dict[str, dict[str, Any]] = {}
        self._written: dict[str, int] = {}
        self._random_before: dict[str, Any] = {}
        self._warned: set[str] = set()
        self._begun_after: int | None = None
        self._writer = JournalWriter(
            session.run.journal,
            fsync_s=section.fsync_s,
            queue_bytes=round(section.queue_mb * 1e6),
            leader=session.disks.leader,
        )

    @property
    def probes(self) -> bool:
        """Whether the next record needs checksums of the state before the update."""
        return self._writes and self._collector.probes

    def write(self, on: bool) -> None:
        """Turn journaling on or off. All ranks must pass the same value. After a gap, replay needs a new snapshot."""
        self._writes = on
        self._collector.listen(on)

    @property
    def mark(self) -> dict[str, Any]:
        """The run ID and attempt number to store in a snapshot, which link it to its journal segments."""
        return {"run": self._run, "attempt": self._session.attempt}

    def follows(self, state: Mapping[str, Any]) -> int | None:
        """Return the number of the run attempt that saved `state`, or None if it was saved without this journal."""
        mark = state.get(MARK) or {}
        return mark["attempt"] if mark.get("run") == self._run else None

    @property
    def written_bytes(self) -> int:
        """The number of journal bytes passed to the operating system so far."""
        return self._writer.written_bytes

    @property
    def waited_s(self) -> float:
        """Seconds that steps waited for the journal's queue."""
        return self._writer.waited_s

    def begin(self, step: int, *, base_attempt: int) -> None:
        """Start a journal segment after `step`. `base_attempt` is the attempt of the run that computed that step."""
        self._recorded, self._written, self._random_before, self._begun_after = {}, {}, {}, step
        self._collector.forget()
        snapshot_steps = [
            place.step
            for place in layout.list_snapshot_folders(self._session.run.snapshots)
            if place.kind == layout.PUBLISHED
        ]
        self._writer.begin(
            Origin(
                run=self._run,
                attempt=self._session.attempt,
                rank=self._session.rank,
                world_size=self._session.world_size,
                base_step=step,
                base_attempt=base_attempt,
                replica_ranks=self._peers.step,
            ),
            oldest_step=min(snapshot_steps, default=0),
        )

    def saved(self, step: int) -> None:
        """Start a new segment for the snapshot of `step`, unless one already starts there."""
        if step != self._begun_after:
            self.begin(step, base_attempt=self._session.attempt)

    def take_messages(self, step: int, result: StepResult, *, follows_write: bool = False) -> StepMessages | None:
        """Collect the messages of a committed or skipped step, or return None if the journal is paused.

        This is a collective if the model has buffers.

        Args:
            follows_write: Whether user code has changed the shared weights since the previous record.
        """
        if not self._writes:
            return None
        if self._collector.aligns:
            self._buffers.align()
        messages = self._collector.take_messages(result)
        if follows_write:
            gap = "follows a write to the weights, which the journal does not record"
            messages = replace(messages, numbers={**messages.numbers, "written": True}, gap=gap)
        if messages.gap is not None:
            self._warn_once(step, messages.gap)
        return messages

    def has_random_state_changed(self) -> bool:
        """Return whether anything has drawn random numbers since the latest record of this segment."""
        return bool(self._writes and self._random_before) and self._random_before != generator_states()

    def append(self, step: int, result: StepResult, messages: StepMessages, extra: Mapping[str, Any]) -> None:
        """Write the result of `take_messages`, together with the loop state, RNG states and buffers as they are now."""
        head = {
            "numbers": dict(messages.numbers),
            "shared": self._diff_from_previous("shared", {**messages.shared, **self._constants}),
            "own": self._diff_from_previous("own", {"extra": dict(extra)}),
            "probe": dict(messages.probe),
            "loss": result.loss,
            "tokens": result.tokens,
        }
        self._writer.append(step, head, {**messages.blobs, **self._encode_rng_states(), **self._buffer_blobs()})
        for text in self._writer.problems():
            self.notify("journal", text)

    def discard_step(self) -> None:
        """Discard the messages of a step that is about to be retried."""
        self._collector.forget()

    def close(self) -> None:
        """Flush the queued records and close the journal."""
        self._collector.listen(False)
        self._writer.close()

    def _diff_from_previous(self, kind: str, current: dict[str, Any]) -> dict[str, Any]:
        """Return the changes since the previous record, as a copy because the state may be modified in place."""
        before = self._recorded.get(kind, {})
        changed = copy.deepcopy(differing(before, current))
        self._recorded[kind] = patched(before, changed)
        return changed

    def _encode_rng_states(self) -> dict[str, bytes]:
        before, self._random_before = self._random_before, generator_states()
        changed = {part: value for part, value in self._random_before.items() if before.get(part) != value}
        return {
            f"random/{part}": json.dumps(rng_state_to_json(part, value)).encode() for part, value in changed.items()
        }

    def _buffer_blobs(self) -> dict[str, bytes]:
        if not self._stores_buffers:
            return {}
        copies = {name: HostCopy(buffer) for name, buffer in self._buffers.persistent().items()}
        if copies:
            Event(self._session.device).synchronize()  # one wait for all of them
        return self._changed_blobs({f"buffer/{name}": buffer_bytes(copy.wait()) for name, copy in copies.items()})

    def _changed_blobs(self, blobs: dict[str, bytes]) -> dict[str, bytes]:
        sums = {name: zlib.crc32(blob) for name, blob in blobs.items()}
        changed = {name: blob for name, blob in blobs.items() if self._written.get(name) != sums[name]}
        self._written |= sums
        return changed

    def _warn_once(self, step: int, why: str) -> None:
        if why in self._warned:
            return
        self._warned.add(why)
        self.notify(
            "journal", f"Step {step} {why}: after a failure the run resumes before this step, or from a later snapshot."
        )


@dataclass(frozen=True)
class StepMessages:
    """The journal data of one step.

    Args:
        numbers: Values that are equal on all ranks and change with every step.
        shared: Values that are equal on all ranks and rarely change.
        blobs: The messages, by name.
        probe: Checksums of the state before the update. Empty if a replay does not run the optimizer.
        gap: Why this step cannot be replayed, phrased to follow "Step N", or None if it can.
    """

    numbers: Mapping[str, Any]
    shared: Mapping[str, Any]
    blobs: Mapping[str, bytes] = field(default_factory=dict)
    probe: Mapping[str, int] = field(default_factory=dict)
    gap: str | None = None


class MessageCollector(Protocol):
    """Collects the messages of each step. It starts collecting when it is constructed."""

    aligns: bool
    """Whether a step's record holds buffers that are the same on all ranks."""

    @property
    def probes(self) -> bool:
        """Whether the step that has just exchanged its gradients needs checksums of the state before its update."""
        ...

    def take_messages(self, result: StepResult) -> StepMessages:
        """Return the messages since the previous call, and the values that a replay of this step needs."""
        ...

    def forget(self) -> None:
        """Discard the collected messages."""
        ...

    def listen(self, on: bool) -> None:
        """Start or stop collecting."""
        ...


def unsupported_feature(sync: JournalHooks, state: TrainState) -> str | None:
    """Name the feature of `sync` that the journal does not support, or return None."""
    return sync.no_messages if gradient_messages(sync, state) is None and sync.round_messages is None else None


def gradient_messages(sync: JournalHooks, state: TrainState) -> GradientMessages | None:
    """Return `sync.gradient_messages`, or an empty stand-in on a rank whose part of the model is frozen."""
    is_frozen = state.parallel is not None and not trainable_elements(state.local_model)
    return NoGradients() if is_frozen else sync.gradient_messages


class NoGradients:
    """The `GradientMessages` of a rank that trains nothing. Its records still hold its buffers and loop state."""

    def __init__(self) -> None:
        self.tap: BucketTap | None = None
        self.wire_format: list[Any] = []

    def progress(self) -> dict[str, Any]:
        """Return an empty state."""
        return {}

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        """Do nothing."""

    def replay_gradients(self, messages: Iterable[BucketMessages]) -> dict[str, torch.Tensor]:
        """Return no gradients."""
        return {}


class GradientCollector:
    """Collects the compressed gradients of each step."""

    aligns = True

    def __init__(
        self, sync: GradientMessages, model: nn.Module, rows: Collection[int], clip_norm: float | None
    ) -> None:
        self._sync = sync
        self._names = parameter_names(unwrap_model(model))
        self._is_frozen = isinstance(sync, NoGradients)
        self._rows = rows
        self._clip_norm = clip_norm
        self._pending: list[tuple[BucketMessages, dict[int, bytes]]] = []
        self.listen(True)

    @property
    def probes(self) -> bool:
        """Whether the current step has sent compressed gradients. No other step can be replayed from checksums."""
        return bool(self._pending) or self._is_frozen

    def take_messages(self, result: StepResult) -> StepMessages:
        """Return the messages since the previous call, with what a replay of this step needs."""
        pending, self._pending = self._pending, []
        if result.is_hidden:  # Other ranks may not have skipped it, and a replay would lack the trial weights.
            pending, result = [], replace(result, committed=True)
        rows = enumerate(rows for _, rows in pending)
        blobs = {row_name(index, row): data for index, each in rows for row, data in each.items()}
        return StepMessages(
            numbers={
                "committed": result.committed,
                "norm": result.grad_norm.hex(),
                "lrs": [lr.hex() for lr in result.lrs],
                **_clipping_factors(result),
            },
            shared=self._describe_buckets(pending, result),
            blobs=blobs if result.committed else {},
            probe=result.probe,
            gap=_why_not_replayable(result, has_compressed_gradients=bool(pending) or self._is_frozen),
        )

    def forget(self) -> None:
        """Discard the collected messages."""
        self._pending = []

    def listen(self, on: bool) -> None:
        """Start or stop collecting messages."""
        self._sync.tap = self._collect if on else None

    def _collect(self, agreed: BucketMessages) -> None:
        """Copy a bucket's messages before the next step overwrites them. Runs on a gradient exchange thread."""
        rows = (row for row in self._rows if row < len(agreed.rows))  # fewer ranks may own shards
        self._pending.append((agreed, {row: agreed.rows[row].numpy().tobytes() for row in rows}))

    def _describe_buckets(
        self, pending: list[tuple[BucketMessages, dict[int, bytes]]], result: StepResult
    ) -> dict[str, Any]:
        return {
            "covered": bool(pending) or self._is_frozen,
            "buckets": [list(agreed.names) for agreed, _ in pending],
            "ways": [[a.codec, a.level.codec, a.level.normalise, a.scale] for a, _ in pending],
            "absent": [name for p, name in self._names.items() if p.requires_grad and p.grad is None],
            "clip_norm": self._clip_norm,
            "groups": {str(index): dict(group) for index, group in enumerate(result.groups)},
            "unrecorded": find_unencoded_setting(result.groups),
            "sync": self._sync.progress(),
            "wire": self._sync.wire_format,
        }


class RoundCollector:
    """Collects the sync rounds of local steps. A replay can end only at a step that applied a round.

    Each rank decides alone whether to skip a local step, so the records do not include that decision.
    """

    aligns = False
    probes = False

    def __init__(self, sync: RoundMessages, rows: Collection[int]) -> None:
        self._sync = sync
        self._rows = rows
        self._pending: list[tuple[int, list[dict[int, bytes]], int | None]] = []
        self.listen(True)

    def take_messages(self, result: StepResult) -> StepMessages:
        """Return the messages since the previous call, with what a replay of this step needs."""
        pending, self._pending = self._pending, []
        agreed = {"agreed": self._sync.global_crc32()} if pending else {}
        ages = [age for _, _, age in pending if age is not None]
        loaded = {"loaded_age": min(ages)} if ages else {}
        rows = enumerate(rows for _, messages, _ in pending for rows in messages)
        return StepMessages(
            numbers={"committed": True, "ends": bool(pending), **agreed, **loaded},
            shared={
                "covered": True,
                "buckets": [fragment for fragment, messages, _ in pending for _ in messages],
                "sync": self._sync.progress(),
                "wire": self._sync.wire_format,
            },
            blobs={row_name(index, row): data for index, each in rows for row, data in each.items()},
        )

    def forget(self) -> None:
        """Discard the collected messages."""
        self._pending = []

    def listen(self, on: bool) -> None:
        """Start or stop collecting messages."""
        self._sync.tap = self._collect if on else None

    def _collect(self, landed: FragmentMessages) -> None:
        messages = [{row: rows[row].numpy().tobytes() for row in self._rows} for rows in landed.rows]
        self._pending.append((landed.fragment, messages, landed.loaded_age))


def buffer_bytes(buffer: torch.Tensor) -> bytes:
    """Return the raw bytes of a buffer in row-major order."""
    return buffer.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes()


def _run_id(session: Session) -> str:
    """Return the ID that ties the journal to its snapshots, and store it on each disk. All ranks must call this."""
    path, group, doing = session.run.journal / RUN_ID_FILE, session.snapshot_group, "opening the journal"

    def read() -> tuple[str, str]:
        exists = session.disks.is_leader and path.exists()
        return path.read_text(encoding="utf-8").strip() if exists else "", uuid.uuid4().hex

    def write() -> None:
        if session.disks.is_leader and stored[session.rank] != agreed:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(path, agreed + "\n")

    stored, proposed = zip(*on_all_ranks(group, read, doing=doing), strict=True)
    agreed = next(filter(None, stored), proposed[0])
    # After a regrouping, every disk usually has the ID already.
    if any(stored[leader] != agreed for leader in session.disks.leaders):
        on_all_ranks(group, write, doing=doing)
    return agreed


def _clipping_factors(result: StepResult) -> dict[str, Any]:
    """Return the per-tensor clipping factors, if the step has any."""
    return {"factors": {name: factor.hex() for name, factor in result.factors.items()}} if result.factors else {}


def _why_not_replayable(result: StepResult, *, has_compressed_gradients: bool) -> str | None:
    unrecorded = find_unencoded_setting(result.groups)
    if result.is_hidden:
        return "hid its exchange behind the next step, which the journal does not cover"
    if result.committed and not has_compressed_gradients:
        return "sent no compressed gradients, and the journal keeps only those"
    if result.committed and unrecorded is not None:
        return f"was taken with a setting of the optimizer that cannot be recorded ({unrecorded})"
    return None
