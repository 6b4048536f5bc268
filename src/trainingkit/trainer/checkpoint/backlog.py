"""Keep the most recent compressed messages in memory, so that a worker that is behind can replay them.

An entry is one step of gradient exchange, in the journal's format, or one sync round of local steps. It is found by the
`Cursor` of the state to which it applies, so a worker whose state has diverged finds none.
"""

from __future__ import annotations

import threading
import time
import weakref
import zlib
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from trainingkit.parallel.replica_sync import ReplicaSync
from trainingkit.recovery import detach_tensors
from trainingkit.sync.protocols import BucketTap, FragmentMessages, GradientMessages, JournalHooks, RoundMessages
from trainingkit.sync.synchronizer import Synchronizer
from trainingkit.trainer.checkpoint.journal import GradientCollector
from trainingkit.trainer.checkpoint.optimizer_settings import PARAMETERS
from trainingkit.trainer.state.step_result import StepResult
from trainingkit.trainer.state.train_state import TrainState

SAMPLE_ELEMENTS = 16
RECENT_ENTRIES = 8
LASTING_GAP_STEPS = 2
"""After this many consecutive steps that cannot be replayed, the next ones are expected to be the same."""
GLOBAL_MODEL_STEP = -1
"""Replaces the step in the cursor of the shared weights, which rounds change and steps do not."""

Cursor = tuple[int, int | None]
"""A step, and a checksum of a sample of the weights after it."""
Entry = dict[str, Any]


class Backlog:
    """A size-limited buffer of recent steps' messages. Other threads may use the methods that only read or wait.

    Attributes:
        downloads: While this is not empty, the limit is its largest value if that is higher.
        added: The number of entries so far, including those that have been dropped.
        is_listening: False while the members change.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.downloads: dict[str, int] = {}
        self.added = 0
        self.is_listening = False
        self._limit_bytes = limit_bytes
        self._lock = threading.Condition()
        self._entries: deque[tuple[Cursor, int, Entry]] = deque()
        self._recent: deque[tuple[float, int]] = deque(maxlen=RECENT_ENTRIES)
        self._bytes = 0
        self._latest: Cursor | None = None
        self._gradients: GradientCollector | None = None
        self._rounds: RoundMessages | None = None
        self._switching: Synchronizer | None = None
        self._ranks = 0
        self._gap_steps = 0

    @property
    def expects_entries(self) -> bool:
        """Whether the next steps can probably be replayed. Those of a single worker or of plain DDP cannot."""
        if self._rounds is not None or not self.is_listening:
            return True
        return self._gradients is not None and self._gap_steps < LASTING_GAP_STEPS

    @property
    def probes(self) -> bool:
        """Whether `add` needs checksums from before the update of the step that has just exchanged its gradients."""
        return self._gradients is not None and self._gradients.probes

    def listen(self, sync: JournalHooks, state: TrainState, ranks: int) -> bool:
        """Start collecting a synchronizer's messages. Return whether `add` needs each step's hyperparameters."""
        self._gradients, self._rounds, self._switching, self._ranks = None, None, None, ranks
        self._gap_steps = 0
        with self._lock:
            self._recent.clear()
            self.is_listening = True
        if not self._limit_bytes:
            return False
        if (rounds := sync.round_messages) is not None:
            self._listen_to_rounds(rounds)
            return False
        # The ranks of a split replica catch up separately. That suits sync rounds, but an update needs all of them.
        if state.parallel is not None:
            self._switching = _switching_synchronizer(sync.inner if isinstance(sync, ReplicaSync) else sync)
        elif (gradients := sync.gradient_messages) is not None:
            shared: Any = _MessageTee(gradients)
            self._gradients = GradientCollector(shared, state.model, range(ranks), state.clip_norm)
            self._switching = _switching_synchronizer(sync)
        return self._gradients is not None

    def release(self) -> None:
        """Drop the references to the synchronizer, but keep the recorded entries."""
        self._gradients = self._rounds = self._switching = None
        with self._lock:
            self.is_listening = False
            self._lock.notify_all()

    def add(self, step: int, result: StepResult) -> None:
        """Record a finished step. If it cannot be replayed, earlier entries are useless and are dropped."""
        if self._switching is not None and self._switching.local is not self._rounds:
            self._reset_after_mode_switch(self._switching)
            return
        if self._rounds is not None:
            self._latest = self._latest or self._global_cursor()
            return
        messages = self._gradients.take_messages(result) if self._gradients is not None else None
        if messages is None or messages.gap is not None:
            self._gap_steps += 1
            self.clear()
            return
        self._gap_steps = 0
        blobs = {name: torch.frombuffer(bytearray(blob), dtype=torch.uint8) for name, blob in messages.blobs.items()}
        entry = {
            "step": step,
            "ranks": self._ranks,
            "numbers": messages.numbers,
            "shared": messages.shared,
            "blobs": blobs,
        }
        self._append_entry((step - 1, messages.probe.get(PARAMETERS)), entry, latest=(step, None))

    def discard_step(self) -> None:
        """Discard the messages of a step that is about to be retried."""
        if self._gradients is not None:
            self._gradients.forget()

    def clear(self) -> None:
        """Drop all entries, because the state has changed in a way that they do not describe."""
        with self._lock:
            self._entries.clear()
            self._bytes, self._latest = 0, None

    def since(self, cursor: Sequence[Any], *, max_bytes: float) -> list[Entry] | None:
        """Return the entries recorded since `cursor`, or None if some are missing or they exceed `max_bytes`."""
        with self._lock:
            entries, latest = list(self._entries), self._latest
        first = next((index for index, (before, _, _) in enumerate(entries) if before == tuple(cursor)), None)
        if first is None:
            return [] if latest in (tuple(cursor), (cursor[0], None)) else None
        fits = sum(size for _, size, _ in entries[first:]) <= max_bytes
        return [entry for _, _, entry in entries[first:]] if fits else None

    def wait(self, added: int, timeout_s: float) -> None:
        """Wait until more than `added` entries have been added, the members change, or the timeout expires."""
        with self._lock:
            self._lock.wait_for(lambda: self.added > added or not self.is_listening, timeout_s)

    def bytes_per_s(self) -> float:
        """Return how fast the backlog has recently grown with the current workers, or 0 if that is unknown."""
        with self._lock:
            recent = list(self._recent)
        seconds = time.monotonic() - recent[0][0] if recent else 0.0
        return sum(size for _, size in recent[1:]) / seconds if seconds else 0.0

    def _listen_to_rounds(self, rounds: RoundMessages) -> None:
        journal, self._rounds = rounds.tap, rounds
        rounds.tap = lambda landed: _call_both_listeners(journal, self._add_sync_round, landed)

    def _reset_after_mode_switch(self, sync: Synchronizer) -> None:
        """Clear the backlog when "auto" starts, changes or ends local steps, because that cannot be replayed."""
        self.clear()
        self.discard_step()
        self._rounds = None
        if sync.local is not None and (rounds := sync.local.round_messages) is not None:
            self._listen_to_rounds(rounds)

    def _add_sync_round(self, fragment_messages: FragmentMessages) -> None:
        assert self._rounds is not None
        rows = {str(bucket): each.to("cpu", copy=True) for bucket, each in enumerate(fragment_messages.rows)}
        if fragment_messages.loaded_age is not None:  # a snapshot has its mean, but not its messages
            self.clear()
            return
        entry = {"wire": self._rounds.wire_format, "fragment": fragment_messages.fragment, "blobs": rows}
        entry["embeddings"] = self._switching is not None and self._switching.describe().get("embeddings", False)
        self._append_entry(self._global_cursor(), entry, latest=None)

    def _global_cursor(self) -> Cursor:
        assert self._rounds is not None
        buckets = (bucket for fragment in self._rounds.fragments for bucket in fragment.buckets)
        return global_cursor({name: each.global_weights[span] for each in buckets for name, span in each.spans.items()})

    def _append_entry(self, before: Cursor, entry: Entry, *, latest: Cursor | None) -> None:
        size = tensor_bytes(entry["blobs"])
        with self._lock:
            self.added += 1
            entry["before"] = before
            if before[0] != GLOBAL_MODEL_STEP and self._latest != (before[0], None):
                # An interrupted step left no entry, so the earlier ones no longer lead to the present.
                self._entries.clear()
                self._bytes = 0
            self._entries.append((before, size, entry))
            self._recent.append((time.monotonic(), size))
            self._bytes, self._latest = self._bytes + size, latest
            limit_bytes = max([self._limit_bytes, *self.downloads.copy().values()])
            while self._bytes > limit_bytes:
                self._bytes -= self._entries.popleft()[1]
            self._lock.notify_all()


def _switching_synchronizer(sync: JournalHooks) -> Synchronizer | None:
    """Return `sync` if "auto" may start local steps on it."""
    return sync if isinstance(sync, Synchronizer) and sync.may_switch else None


def global_cursor(parameters: Mapping[str, torch.Tensor]) -> Cursor:
    """Return the backlog position under local steps: a checksum of samples of the flat fp32 shared weights."""
    samples = [flat[:: max(1, flat.numel() // SAMPLE_ELEMENTS)] for _, flat in sorted(parameters.items())]
    return GLOBAL_MODEL_STEP, zlib.crc32(torch.cat(samples).cpu().numpy().tobytes())


class _MessageTee:
    """Passes a synchronizer's gradient messages to a second listener, in addition to the journal."""

    def __init__(self, messages: GradientMessages) -> None:
        self.tap: BucketTap | None = None
        self._messages = weakref.proxy(messages)
        self.progress = dict
        journal = messages.tap
        messages.tap = lambda bucket: _call_both_listeners(journal, self.tap, bucket)

    @property
    def wire_format(self) -> list[Any]:
        return self._messages.wire_format


def _call_both_listeners(first_listener: Any, second_listener: Any, messages: Any) -> None:
    for tap in filter(None, (first_listener, second_listener)):
        tap(messages)


def tensor_bytes(value: Any) -> int:
    """Return the size of the tensors in a nested value."""
    return sum(tensor.nbytes for tensor in detach_tensors(value, "")[0].values())
