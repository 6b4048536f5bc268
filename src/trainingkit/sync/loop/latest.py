"""Give a script's evaluations and saves the latest steps, without a collective.

The shared weights are equal on all ranks, but a few steps old. A rank's own weights are current, but differ from the
others'. The *latest weights* of a step are both: the shared weights plus one rank's quantized progress since.

The first rank publishes its progress in the job's store when its script evaluates or saves. Another rank downloads it
only if its script does the same in that step, so a save by the first rank alone waits for nobody. If the first rank
does not come, the waiting rank publishes its own. One atomic write decides whose progress counts.

Training never sees the latest weights, so its results do not depend on when a script evaluates or saves.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from trainingkit.codec import Codec
from trainingkit.compat.distributed import default_store
from trainingkit.sync.control import next_group_key
from trainingkit.sync.local_steps.bucket import ModelBucket
from trainingkit.sync.merge_rule import allowance_s, count_passes
from trainingkit.sync.modes.local import LocalMode

CHUNK_ELEMENTS = 1 << 20
"""The elements of one message. A store accepts values of up to 8 MB."""
PATIENCE_S = 5.0
"""How long a rank waits for the first one, whose progress makes the result independent of timing."""
POLL_S = 0.005
HABIT_STEPS = 3
UNCLAIMED = ""


class Habit:
    """Detects something that a script does in `HABIT_STEPS` steps in a row."""

    def __init__(self) -> None:
        self._steps = range(-1, -1)

    def count(self, step: int) -> bool:
        """Note that it has happened in this step, and return whether it is a habit."""
        if step not in self._steps:
            first = self._steps.start if step == self._steps.stop else step
            self._steps = range(first, step + 1)
        return len(self._steps) >= HABIT_STEPS


class Position(NamedTuple):
    """Identifies the shared weights of a step on all ranks. `starts` counts the loaded states and changes of mode."""

    starts: int
    rounds: int
    steps: int


class LatestWeights:
    """Holds the progress that turns the shared weights into the latest ones. All ranks must construct it.

    Args:
        group: The ranks that hold the same parameters or shards.
        predict_pass_s: Returns the seconds that the link needs for a dense message, or None if it was not measured.
    """

    def __init__(self, group: dist.ProcessGroup, predict_pass_s: Callable[[], float | None]) -> None:
        self._store: Any = default_store()  # A script may save after it has destroyed its process group.
        self._prefix = next_group_key("latest", dist.get_process_group_ranks(group))
        self._rank = group.rank()
        self._predict_pass_s = predict_pass_s
        self._began_s = time.monotonic()
        self._spent_s = 0.0
        self._starts = 0
        self._awaits_first_rank = self._rank > 0
        self._habit = Habit()  # A script that asks in every step keeps a moving average, and saves nothing.
        self._published: list[tuple[Position, list[str]]] = []
        self._position = Position(0, 0, 0)
        self._progress: dict[ModelBucket, Tensor] | None = None
        self._replaced: set[str] = set()
        self._is_used: bool | None = None  # Whether this step uses the latest weights, once that is decided.

    def restart(self) -> None:
        """Note that local steps have started, changed or loaded a state. All ranks must call this."""
        self._starts += 1

    def release(self) -> None:
        """Free the progress. If the script asks again in the same step, the store still has it."""
        self._progress = None

    def forget(self, local: LocalMode, names: Collection[str]) -> None:
        """Note that user code has replaced these parameters, whose latest values are therefore the shared ones."""
        self._follow(local)
        self._replaced.update(names)
        self._zero_replaced()

    def is_used(self, local: LocalMode) -> bool:
        """Return whether this rank has asked for the latest weights in this step."""
        self._follow(local)
        return bool(self._is_used)

    def decide(self, local: LocalMode, *, is_used: bool) -> None:
        """Choose between the latest and the shared weights for the rest of this step."""
        self._follow(local)
        self._is_used = is_used

    def find_progress(
        self, local: LocalMode, read_own: Callable[[], Mapping[str, Tensor]], *, is_save: bool
    ) -> Mapping[ModelBucket, Tensor]:
        """Return the latest minus the shared weights, as flat fp32 tensors. It is empty if sending them does not pay.

        Args:
            read_own: Returns this rank's own weights by name, without those that user code has written.
            is_save: Whether the script saves, and so has no use for older weights.
        """
        self._follow(local)
        if self._is_used is False:
            return {}
        if self._progress is None:
            self._is_used = True
            codec = Codec(local.spec.dense_codec)
            is_habit = self._habit.count(local.steps)
            passes = self._choose_passes(local, codec, is_save=is_save, is_habit=is_habit)
            messages = self._agree(local, lambda: _encode_progress(local, read_own(), codec, passes))
            self._progress = _decode_progress(local, messages, codec)
            self._zero_replaced()
            if messages:
                self._spent_s += passes * (self._predict_pass_s() or 0.0)
        return self._progress

    def _follow(self, local: LocalMode) -> None:
        position = Position(self._starts, local.rounds, local.steps)
        if position != self._position:
            self._position = position
            self._progress = None
            self._replaced = set()
            self._is_used = None

    def _choose_passes(self, local: LocalMode, codec: Codec, *, is_save: bool, is_habit: bool) -> int:
        pass_s = self._predict_pass_s()
        # A codec that the user has named comes without a measurement of the link.
        is_wanted = is_save or local.backlog.is_young or pass_s is None
        return count_passes(
            codec.message_bytes(local.elements),
            pass_s,
            allowance_s(time.monotonic() - self._began_s) - self._spent_s,
            is_needed=local.has_surged or (is_wanted and not is_habit),
        )

    def _agree(self, local: LocalMode, encode: Callable[[], list[bytes]]) -> list[bytes]:
        """Return the messages of the rank whose progress counts in this step."""
        position = self._position
        key = "/".join([self._prefix, *map(str, position)])
        try:
            claim = self._wait_for_claim(key)
            if claim == UNCLAIMED:
                messages = encode()
                self._delete_old_messages(local)
                claim = self._publish(position, key, messages)
                if claim == self._format_claim(messages):
                    self._awaits_first_rank = False
                    return messages
            source, count = map(int, claim.split())
            self._awaits_first_rank = source == 0 and self._rank > 0
            keys = _list_keys(key, source, count)
            return self._store.multi_get(keys) if keys else []
        except dist.DistError:  # The process that served the store has finished, and this rank is alone.
            return encode()

    def _wait_for_claim(self, key: str) -> str:
        """Return who has published how many messages. A blocking read would log its timeout as an error."""
        deadline_s = time.monotonic() + (PATIENCE_S if self._awaits_first_rank else 0.0)
        while not self._store.check([key]):
            if time.monotonic() >= deadline_s:
                return UNCLAIMED
            time.sleep(POLL_S)
        return self._store.get(key).decode()

    def _format_claim(self, messages: list[bytes]) -> str:
        return f"{self._rank} {len(messages)}"

    def _publish(self, position: Position, key: str, messages: list[bytes]) -> str:
        """Offer this rank's messages, and return the claim that counts."""
        keys = _list_keys(key, self._rank, len(messages))
        for name, message in zip(keys, messages, strict=True):
            self._store.set(name, message)
        self._published.append((position, [key, *keys]))
        return self._store.compare_set(key, UNCLAIMED, self._format_claim(messages)).decode()

    def _delete_old_messages(self, local: LocalMode) -> None:
        """Delete what no rank can ask for any more, because all have contributed to a later sync round."""
        every = local.spec.every
        while self._published:
            position, keys = self._published[0]
            if position.starts == self._starts and local.steps - position.steps <= every.steps + every.lag:
                return
            del self._published[0]
            with contextlib.suppress(NotImplementedError):  # A script's own kind of store may keep all keys.
                for key in keys:
                    self._store.delete_key(key)

    def _zero_replaced(self) -> None:
        for bucket, progress in (self._progress or {}).items():
            for key, piece in bucket.slices.items():
                if piece.name in self._replaced:
                    progress[bucket.spans[key]] = 0.0


def _list_keys(key: str, source: int, count: int) -> list[str]:
    return [f"{key}/{source}/{number}" for number in range(count)]


def _list_chunks(local: LocalMode) -> Iterator[tuple[ModelBucket, slice]]:
    for bucket in local.schedule.buckets:
        for start in range(0, len(bucket.global_weights), CHUNK_ELEMENTS):
            yield bucket, slice(start, start + CHUNK_ELEMENTS)


def _encode_progress(local: LocalMode, own: Mapping[str, Tensor], codec: Codec, passes: int) -> list[bytes]:
    """Return `passes` messages for each chunk of own minus shared weights, or none if those are not finite."""
    if not passes:
        return []
    progress = {bucket: _subtract_shared(bucket, own) for bucket in local.schedule.buckets}
    messages = []
    for bucket, span in _list_chunks(local):
        unsent = bucket.workspace.load(progress[bucket][span])
        message = torch.empty(codec.message_bytes(len(unsent)), dtype=torch.uint8, device=unsent.device)
        for _ in range(passes):
            error = torch.empty_like(unsent)
            if not codec.encode(unsent, None, message, error):
                return []
            messages.append(message.cpu().numpy().tobytes())
            unsent = error
    return messages


def _subtract_shared(bucket: ModelBucket, own: Mapping[str, Tensor]) -> Tensor:
    weights = bucket.global_weights.clone()
    for key, piece in bucket.slices.items():
        if piece.name in own:
            values = piece._replace(parameter=own[piece.name]).values
            weights[bucket.spans[key]].view(values.shape).copy_(values)
    return weights.sub_(bucket.global_weights)


def _decode_progress(local: LocalMode, messages: list[bytes], codec: Codec) -> dict[ModelBucket, Tensor]:
    if not messages:
        return {}
    chunks = list(_list_chunks(local))
    passes = len(messages) // len(chunks)
    progress = {bucket: torch.zeros_like(bucket.global_weights) for bucket in local.schedule.buckets}
    for number, message in enumerate(messages):
        bucket, span = chunks[number // passes]
        code = torch.frombuffer(bytearray(message), dtype=torch.uint8)
        with bucket.workspace.editing(progress[bucket][span]) as values:
            codec.decode(code.to(values.device), values, accumulate=True)
    return progress
