"""Collect the messages that the journal stores: compressed gradients, or the sync rounds of local steps.

Every rank decodes the messages of all ranks, so it can store any of them without extra communication.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from torch import nn

from trainingkit.recovery.journal import row_name
from trainingkit.recovery.training_state import unwrap_model
from trainingkit.sync.contract import Sync
from trainingkit.sync.parameters import parameter_names
from trainingkit.sync.protocols import BucketMessages, FragmentMessages, GradientMessages, RoundMessages
from trainingkit.trainer.checkpoint.journal.optimizer_settings import find_unencoded_setting
from trainingkit.trainer.loop.step_result import StepResult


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
    probes: bool
    """Whether records need checksums of the state before each update."""

    def take(self, result: StepResult) -> StepMessages:
        """Return the messages since the previous call, and the values that a replay of this step needs."""
        ...

    def forget(self) -> None:
        """Discard the collected messages."""
        ...

    def listen(self, on: bool) -> None:
        """Start or stop collecting."""
        ...


def message_collector(sync: Sync, model: nn.Module, rows: Collection[int], clip_norm: float | None) -> MessageCollector:
    """Build the collector for a sync method that the journal supports.

    Args:
        rows: The ranks whose messages this rank stores.
    """
    if sync.round_messages is not None:
        return RoundCollector(sync.round_messages, rows)
    assert sync.gradient_messages is not None
    return GradientCollector(sync.gradient_messages, model, rows, clip_norm)


def unsupported_feature(sync: Sync) -> str | None:
    """Name the feature of `sync` that the journal does not support, or return None."""
    return sync.no_messages if sync.gradient_messages is None and sync.round_messages is None else None


class GradientCollector:
    """Collects the compressed gradients of each step."""

    aligns = True
    probes = True

    def __init__(
        self, sync: GradientMessages, model: nn.Module, rows: Collection[int], clip_norm: float | None
    ) -> None:
        self._sync = sync
        self._names = parameter_names(unwrap_model(model))
        self._rows = rows
        self._clip_norm = clip_norm
        self._pending: list[tuple[BucketMessages, dict[int, bytes]]] = []
        self.listen(True)

    def take(self, result: StepResult) -> StepMessages:
        """See `MessageCollector`."""
        pending, self._pending = self._pending, []
        rows = enumerate(rows for _, rows in pending)
        blobs = {row_name(index, row): data for index, each in rows for row, data in each.items()}
        return StepMessages(
            numbers={
                "committed": result.committed,
                "norm": result.grad_norm.hex(),
                "lrs": [lr.hex() for lr in result.lrs],
                **_factors(result),
            },
            shared=self._describe_buckets(pending, result),
            blobs=blobs if result.committed else {},
            probe=result.probe,
            gap=_gap(result, covered=bool(pending)),
        )

    def forget(self) -> None:
        """See `MessageCollector`."""
        self._pending = []

    def listen(self, on: bool) -> None:
        """See `MessageCollector`."""
        self._sync.tap = self._collect if on else None

    def _collect(self, agreed: BucketMessages) -> None:
        """Copy a bucket's messages before the next step overwrites them. Runs on the exchange's last thread."""
        self._pending.append((agreed, {row: agreed.rows[row].numpy().tobytes() for row in self._rows}))

    def _describe_buckets(
        self, pending: list[tuple[BucketMessages, dict[int, bytes]]], result: StepResult
    ) -> dict[str, Any]:
        return {
            "covered": bool(pending),
            "buckets": [list(agreed.names) for agreed, _ in pending],
            "ways": [[a.codec, a.level.codec, a.level.normalise, a.scale] for a, _ in pending],
            "absent": [name for p, name in self._names.items() if p.requires_grad and p.grad is None],
            "clip_norm": self._clip_norm,
            "groups": {str(index): dict(group) for index, group in enumerate(result.groups)},
            "unrecorded": find_unencoded_setting(result.groups),
            "sync": self._sync.progress(),
            "wire": self._sync.wire_format,
        }


def _factors(result: StepResult) -> dict[str, Any]:
    """Return the per-tensor clipping factors, if the step has any."""
    return {"factors": {name: factor.hex() for name, factor in result.factors.items()}} if result.factors else {}


def _gap(result: StepResult, *, covered: bool) -> str | None:
    unrecorded = find_unencoded_setting(result.groups)
    if result.committed and not covered:
        return "sent no compressed gradients, and the journal keeps only those"
    if result.committed and unrecorded is not None:
        return f"was taken with a setting of the optimizer that cannot be recorded ({unrecorded})"
    return None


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

    def take(self, result: StepResult) -> StepMessages:
        """See `MessageCollector`."""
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
        """See `MessageCollector`."""
        self._pending = []

    def listen(self, on: bool) -> None:
        """See `MessageCollector`."""
        self._sync.tap = self._collect if on else None

    def _collect(self, landed: FragmentMessages) -> None:
        messages = [{row: rows[row].numpy().tobytes() for row in self._rows} for rows in landed.rows]
        self._pending.append((landed.fragment, messages, landed.loaded_age))
