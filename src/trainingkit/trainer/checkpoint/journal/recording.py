"""Record each step in the journal, so that `trainer.checkpoint.journal.replay` can apply it again.

One rank's record of a step contains:

    numbers   values of this step that are equal on all ranks, such as the gradient norm
    shared    changes to the state that all ranks share, such as bucket layout and codec
    probe     checksums of the parameters and optimizer state before the update
    own       changes to this rank's data position and other loop state
    blobs     row/<bucket>/<owner>  the messages of this rank and the previous one; on a disk's leader
                                    also those of the ranks on other disks
              random/<generator>    RNG states that changed
              buffer/<name>         buffers that changed, on ranks 0 and 1 and on each disk's leader
"""

from __future__ import annotations

import copy
import json
import uuid
import zlib
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from trainingkit.config.sections import JournalSection
from trainingkit.core.files import write_atomic
from trainingkit.device import Event, HostCopy
from trainingkit.recovery import layout
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.journal import MARK, JournalWriter, Origin, differing, patched
from trainingkit.sync.contract import Sync
from trainingkit.trainer.checkpoint.journal.messages import MessageCollector, message_collector, unsupported_feature
from trainingkit.trainer.loop.buffers import ModelBuffers
from trainingkit.trainer.loop.rng import generator_states, rng_state_to_json
from trainingkit.trainer.loop.step_result import StepResult
from trainingkit.trainer.setup.session import Session

RUN_ID = "run-id"
OFF = "off"
BUFFER_RANKS = 2


def open_journal(
    session: Session,
    section: JournalSection,
    *,
    sync: Sync,
    model: nn.Module,
    buffers: ModelBuffers,
    clip_norm: float | None,
    notify: Callable[[str, str], None],
) -> JournalRecorder | None:
    """Open the journal, or return None if it is off or unsupported by the sync method. All ranks must call this."""
    if section.steps == OFF:
        return None
    why = unsupported_feature(sync)
    if why is not None:
        notify(
            "journal", f"The journal does not cover {why}: after a failure this run resumes from its newest snapshot."
        )
        return None
    rows = {session.rank, (session.rank - 1) % session.world_size}
    if session.disks.is_leader and not session.disks.shared:  # each disk must be enough for a replay
        rows |= set(range(session.world_size)) - set(session.disks.local_ranks)
    return JournalRecorder(session, section, message_collector(sync, model, rows, clip_norm), buffers, notify)


class JournalRecorder:
    """Writes one rank's journal.

    Args:
        collector: Supplies each step's messages.
        buffers: The model's buffers. Records include them, so they are broadcast after every gradient exchange.
        notify: Called with (event, text) for notices to the user.
    """

    def __init__(
        self,
        session: Session,
        section: JournalSection,
        collector: MessageCollector,
        buffers: ModelBuffers,
        notify: Callable[[str, str], None],
    ) -> None:
        self.notify = notify
        self._writes = True
        self._session = session
        self._collector = collector
        self._buffers = buffers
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
        """Turn recording on or off, equally on all ranks. After a gap, replay needs a new snapshot to start from."""
        self._writes = on
        self._collector.listen(on)

    @property
    def mark(self) -> dict[str, Any]:
        """The run ID and attempt that a snapshot stores, so that journal segments can refer to it."""
        return {"run": self._run, "attempt": self._session.attempt}

    def follows(self, state: Mapping[str, Any]) -> int | None:
        """Return the attempt that saved `state`, or None if it was saved without this journal."""
        mark = state.get(MARK) or {}
        return mark["attempt"] if mark.get("run") == self._run else None

    @property
    def written_bytes(self) -> int:
        """Bytes handed to the kernel so far."""
        return self._writer.written_bytes

    @property
    def waited_s(self) -> float:
        """Seconds that steps waited for the journal's queue."""
        return self._writer.waited_s

    def begin(self, step: int, *, base_attempt: int) -> None:
        """Start a segment after `step`, whose state was produced by `base_attempt`."""
        self._recorded, self._written, self._random_before, self._begun_after = {}, {}, {}, step
        self._collector.forget()
        kept = [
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
            ),
            oldest_step=min(kept, default=0),
        )

    def saved(self, step: int) -> None:
        """Start a new segment for the snapshot of `step`, unless one already starts there."""
        if step != self._begun_after:
            self.begin(step, base_attempt=self._session.attempt)

    def step(self, step: int, result: StepResult, extra: Mapping[str, Any]) -> None:
        """Record a committed or skipped step. This is a collective if the model has buffers.

        Args:
            extra: This rank's data position and other loop state.
        """
        if not self._writes:
            return
        if self._collector.aligns:
            self._buffers.align()
        taken = self._collector.take(result)
        if taken.gap is not None:
            self._warn_once(step, taken.gap)
        head = {
            "numbers": dict(taken.numbers),
            "shared": self._diff_from_previous("shared", dict(taken.shared)),
            "own": self._diff_from_previous("own", {"extra": dict(extra)}),
            "probe": dict(taken.probe),
            "loss": result.loss,
            "tokens": result.tokens,
        }
        self._writer.append(step, head, {**taken.blobs, **self._encode_rng_states(), **self._buffer_blobs()})
        for text in self._writer.problems():
            self.notify("journal", text)

    def discard_step(self) -> None:
        """Discard the messages of a step that is about to be retried."""
        self._collector.forget()

    def close(self) -> None:
        """Flush the queued records and close the journal."""
        self._collector.listen(False)
        self._writer.close()

    def _diff_from_previous(self, kind: str, now: dict[str, Any]) -> dict[str, Any]:
        """Return the changes since the previous record, as a copy because the state may be modified in place."""
        before = self._recorded.get(kind, {})
        changed = copy.deepcopy(differing(before, now))
        self._recorded[kind] = patched(before, changed)
        return changed

    def _encode_rng_states(self) -> dict[str, bytes]:
        before, self._random_before = self._random_before, generator_states()
        changed = {part: value for part, value in self._random_before.items() if before.get(part) != value}
        return {
            f"random/{part}": json.dumps(rng_state_to_json(part, value)).encode() for part, value in changed.items()
        }

    def _buffer_blobs(self) -> dict[str, bytes]:
        if self._session.rank >= BUFFER_RANKS and not self._session.disks.is_leader:
            return {}
        copies = {name: HostCopy(buffer) for name, buffer in self._buffers.persistent().items()}
        if copies:
            Event(self._session.device).synchronize()  # one wait for all of them
        return self._changed({f"buffer/{name}": buffer_bytes(copy.wait()) for name, copy in copies.items()})

    def _changed(self, blobs: dict[str, bytes]) -> dict[str, bytes]:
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


def buffer_bytes(buffer: torch.Tensor) -> bytes:
    """Return the raw bytes of a buffer in row-major order."""
    return buffer.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes()


def _run_id(session: Session) -> str:
    """Return the ID that ties the journal to its snapshots, and store it on each disk. All ranks must call this."""
    path, group, doing = session.run.journal / RUN_ID, session.snapshot_group, "opening the journal"

    def read() -> tuple[str, str]:
        exists = session.disks.is_leader and path.exists()
        return path.read_text(encoding="utf-8").strip() if exists else "", uuid.uuid4().hex

    def write() -> None:
        if session.disks.is_leader and stored[session.rank] != agreed:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(path, agreed + "\n")

    stored, proposed = zip(*on_all_ranks(group, read, doing=doing), strict=True)
    agreed = next(filter(None, stored), proposed[0])
    on_all_ranks(group, write, doing=doing)
    return agreed
