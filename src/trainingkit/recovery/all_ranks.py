"""Run a task on all ranks of a group, and fail on all of them when it fails on one.

A task may outlast the group's timeout as long as it calls `heartbeat.keep_alive`. Its first heartbeat takes the place
of its answer. All ranks then repeat a small all-reduce until none is busy, and answer again.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.distributed import ProcessGroup

from trainingkit.cluster.messages import all_gather_json, reduce_max
from trainingkit.core.errors import CheckpointError, PeerLost, TrainingKitError
from trainingkit.recovery import jsonstate
from trainingkit.recovery.heartbeat import sending_heartbeats

MAX_RESULT_BYTES = 1 << 28
"""Size limit of one rank's result as JSON, before compression."""
_BUSY = ""
"""The message of a rank whose task is still running."""
_TYPE = "@type"
_ERROR_FIELDS = ("problem", "field", "found", "expected", "next_step")

type Outcome[T] = tuple[T | None, CheckpointError | None]


def on_all_ranks[T](group: ProcessGroup | None, task: Callable[[], T], *, doing: str) -> list[T]:
    """Run `task` on every rank and return all results in rank order. This is also a barrier.

    Args:
        group: All its ranks must call this. None means a single process.
        task: Must return values that `jsonstate` can encode, paths, or this package's dataclasses, named tuples and
            errors.
        doing: Names the activity if a peer is lost, for example "writing a snapshot".

    Raises:
        CheckpointError: On every rank, the error of the lowest rank whose task failed. Also if a peer is lost.
    """
    outcomes: list[Any] = gather_outcomes(group, task, doing=doing)
    for _, problem in outcomes:
        if problem is not None:
            raise problem
    return [value for value, _ in outcomes]


def gather_outcomes[T](group: ProcessGroup | None, task: Callable[[], T], *, doing: str) -> list[Outcome[T]]:
    """Run `task` on every rank, and return each rank's (result, error). Only a lost peer raises an error."""
    if group is None:
        return [try_task(task)]

    def answer(outcome: Outcome[T] | None) -> list[str] | None:
        message = _BUSY
        if outcome is not None:
            packed, unsendable = try_task(lambda: pack_message(outcome))
            message = packed or pack_message((None, unsendable))
        with detecting_lost_peer(doing):
            messages = all_gather_json(message, group)
        return None if _BUSY in messages else messages

    _, messages = _run_and_answer(group, task, answer, doing)
    return _unpack_all(messages)


def run_together[T](group: ProcessGroup | None, task: Callable[[], T], *, doing: str) -> T:
    """Run `task` on every rank, and return only this rank's result, which therefore need not be encodable.

    Errors are raised as in `on_all_ranks`. Without an error, the cost does not grow with the ranks.
    """
    result: Any
    result, errors = gather_errors(group, task, doing=doing)
    for error in errors.values():
        raise error
    return result


def gather_errors[T](
    group: ProcessGroup | None, task: Callable[[], T], *, doing: str
) -> tuple[T | None, dict[int, CheckpointError]]:
    """Run `task` on every rank, and return this rank's result and the errors by rank. Only a lost peer raises one."""
    if group is None:
        result, error = try_task(task)
        return result, {} if error is None else {0: error}

    def answer(outcome: Outcome[T] | None) -> bool | None:
        is_busy, has_failed = _reduce_flags(group, [outcome is None, bool(outcome and outcome[1])], doing)
        return None if is_busy else has_failed

    (result, error), has_failed = _run_and_answer(group, task, answer, doing)
    errors = on_all_ranks(group, lambda: error, doing=doing) if has_failed else []
    return result, {rank: each for rank, each in enumerate(errors) if each is not None}


def any_rank(group: ProcessGroup | None, flag: bool, *, doing: str) -> bool:
    """Return whether `flag` is set on any rank. All ranks must call this."""
    return flag if group is None else _reduce_flags(group, [flag], doing)[0]


def _reduce_flags(group: ProcessGroup, flags: Sequence[bool], doing: str) -> list[bool]:
    with detecting_lost_peer(doing):
        return reduce_max(torch.tensor(flags, dtype=torch.int64, device="cpu"), group).bool().tolist()


def _run_and_answer[T, Answers](
    group: ProcessGroup, task: Callable[[], T], answer: Callable[[Outcome[T] | None], Answers | None], doing: str
) -> tuple[Outcome[T], Answers]:
    """Run `task` with heartbeats, and return its outcome and the answers of all ranks.

    Args:
        answer: A collective that takes the outcome, or None from a busy rank. It returns None if any rank is busy.
    """
    has_reported_busy = False
    lost: Exception | None = None

    def send_heartbeat() -> None:
        nonlocal has_reported_busy, lost
        if lost is not None:
            raise lost
        try:
            if has_reported_busy:
                any_rank(group, True, doing=doing)
            else:
                answer(None)
        except Exception as error:
            lost = error
            raise
        has_reported_busy = True

    with sending_heartbeats(send_heartbeat):
        outcome = try_task(task)
    if lost is not None:
        raise lost  # Another collective would wait for the timeout again.
    answers = None if has_reported_busy else answer(outcome)
    if answers is None:
        while any_rank(group, False, doing=doing):
            pass
        answers = answer(outcome)
    assert answers is not None
    return outcome, answers


@contextlib.contextmanager
def detecting_lost_peer(doing: str) -> Iterator[None]:
    """Convert the failure of a collective into `SavingPeerLost`."""
    try:
        yield
    except RuntimeError as error:
        raise peer_lost(doing, error) from error


class SavingPeerLost(CheckpointError, PeerLost):
    """Another rank exited while a snapshot was being written or read. That rank's error is the root cause."""


def peer_lost(doing: str, error: Exception) -> SavingPeerLost:
    """Return the error for a surviving rank whose collective failed."""
    first_line = str(error).strip().splitlines()[:1]
    return SavingPeerLost(
        f"Another rank was lost while {doing}.",
        field="snapshots",
        found=first_line[0].split(". ")[0] if first_line else type(error).__name__,
        expected="every rank to take part",
        next_step="Look at the other rank's message, then resume from the snapshot before this one.",
    )


def try_task[T](task: Callable[[], T]) -> Outcome[T]:
    """Run `task` and return (result, None) or (None, error)."""
    try:
        return task(), None
    except CheckpointError as error:
        return None, error
    except Exception as error:
        return None, wrap_unexpected_error(error)


def wrap_unexpected_error(error: BaseException) -> CheckpointError:
    """Wrap an unexpected exception in a user-facing error."""
    return CheckpointError(
        f"A snapshot failed: {type(error).__name__}: {error}",
        field="snapshots",
        next_step="See the log for the traceback; earlier snapshots are intact.",
    )


def pack_message(value: Any) -> str:
    """Encode a value as compressed JSON. Results list many similar tensor names, and the link may be slow."""
    raw = jsonstate.dumps(_to_plain(value), where="message").encode()
    if len(raw) > MAX_RESULT_BYTES:
        raise ValueError(f"a message of {len(raw):,} bytes exceeds the limit of {MAX_RESULT_BYTES:,}")
    return base64.b64encode(zlib.compress(raw)).decode()


def _unpack_all(messages: Sequence[str]) -> list[Any]:
    """Decode the messages of all ranks. Most are equal, and those that hold nothing mutable are decoded once."""
    immutable: dict[str, Any] = {}
    outcomes = []
    for message in messages:
        outcome = immutable.get(message)
        if outcome is None:
            outcome = unpack_message(message)
            with contextlib.suppress(TypeError):
                hash(outcome)
                immutable[message] = outcome
        outcomes.append(outcome)
    return outcomes


def unpack_message(message: str) -> Any:
    """Decode a result of `pack_message`."""
    raw = zlib.decompressobj().decompress(base64.b64decode(message), MAX_RESULT_BYTES)
    return _from_plain(jsonstate.loads(raw, where="message"))


def _to_plain(value: Any) -> Any:
    """Replace paths, records and errors with type-tagged dicts. A dict that already has a tag is escaped."""
    return jsonstate.map_leaves(_encode_tagged, value, is_leaf=_is_tagged)


def _from_plain(value: Any) -> Any:
    return jsonstate.map_leaves(_decode_tagged, value, is_leaf=_is_tagged)


def _is_tagged(mapping: Mapping[Any, Any]) -> bool:
    return _TYPE in mapping


def _encode_tagged(leaf: Any, _path: str) -> Any:
    kind = type(leaf)
    if isinstance(leaf, Mapping):
        return {_TYPE: "dict", "value": {key: _to_plain(item) for key, item in leaf.items()}}
    if isinstance(leaf, Path):
        return {_TYPE: "path", "value": str(leaf)}
    if isinstance(leaf, TrainingKitError):
        fields = {name: str(getattr(leaf, name)) for name in _ERROR_FIELDS if getattr(leaf, name) is not None}
    elif names := _field_names(kind):
        fields = {name: _to_plain(getattr(leaf, name)) for name in names}
    else:
        return leaf
    return {_TYPE: f"{kind.__module__}:{kind.__name__}", "value": fields}


def _decode_tagged(leaf: Any, _path: str) -> Any:
    if not isinstance(leaf, dict):
        return leaf
    if leaf[_TYPE] == "path":
        return Path(leaf["value"])
    fields = {key: _from_plain(item) for key, item in leaf["value"].items()}
    return fields if leaf[_TYPE] == "dict" else _record_type(leaf[_TYPE])(**fields)


def _field_names(kind: type) -> list[str]:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind) if field.init]
    return list(getattr(kind, "_fields", ()))


def _record_type(name: str) -> type:
    """Look up one of this package's record or error types. A message cannot import a module or name a function."""
    module, _, attribute = name.partition(":")
    kind: Any = getattr(sys.modules.get(module), "__dict__", {}).get(attribute, object)
    is_ours = isinstance(kind, type) and kind.__module__.startswith("trainingkit.")
    if is_ours and (issubclass(kind, TrainingKitError) or _field_names(kind)):
        return kind
    raise CheckpointError(
        "Another rank sent a message of an unknown type.",
        found=repr(name),
        next_step="Install the same version of TrainingKit on all hosts.",
    )
