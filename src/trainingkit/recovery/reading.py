"""Read a snapshot whose files the caller has verified, for example with `newest_good`.

`open_tensors` leaves the tensors on disk, so that restoring needs memory for one tensor at a time: callers can check
all names, shapes and dtypes before they change anything, and then copy each tensor to its place. `best_snapshot` finds
the snapshot with the lowest validation loss (`snapshot.keep_best`).
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from trainingkit.compat.parallel import dtensor_like, local_shard
from trainingkit.compat.tensors import NO_TORCH_FUNCTION, tensor_without_storage
from trainingkit.core.errors import CheckpointError
from trainingkit.core.units import format_names
from trainingkit.recovery import jsonstate, layout, manifest
from trainingkit.recovery.file_plan import owner_of
from trainingkit.recovery.layout import SnapshotStatus, newest_good, verify_snapshot
from trainingkit.recovery.manifest import (
    FROZEN,
    MODEL,
    PER_RANK,
    STATE,
    owner_of_file,
    read_holders,
    read_index,
)
from trainingkit.recovery.read_errors import retrying
from trainingkit.recovery.store import Reader, TensorSpec, spec_of
from trainingkit.recovery.writing import SHARED, rank_file

NAMES_SHOWN = 3

Placer = Callable[[str, TensorSpec], Tensor | None]

IMPROVEMENTS = "improvements"
"""Key in a snapshot's shared state: [step, loss] of each evaluation so far that beat all earlier ones, best first."""
VALIDATION = "validation"
"""Key in a snapshot's shared state that identifies the samples on which those losses were measured."""


def read_states(path: Path, ranks: int) -> list[dict[str, Any]]:
    """Return the JSON states of the first `ranks` ranks, without verifying them."""
    return [read_state(path, rank) for rank in range(ranks)]


def read_state(path: Path, rank: int) -> dict[str, Any]:
    """Return the JSON state of one rank, without verifying it."""
    return jsonstate.loads(retrying((path / rank_file(rank)).read_bytes), where=rank_file(rank))


def read_shared(path: Path) -> dict[str, Any]:
    """Return the state that was equal on all ranks, without verifying it."""
    return jsonstate.loads(retrying((path / SHARED).read_bytes), where="shared")


def read_improvements(folder: Path) -> list[tuple[int, float]]:
    """Return each step that has lowered the validation loss, with that loss. The best comes first."""
    newest, _ = newest_good(folder)
    return read_shared(newest.path).get(IMPROVEMENTS, []) if newest else []


def best_snapshot(folder: Path) -> tuple[SnapshotStatus, float] | None:
    """Return the best intact snapshot in `folder` and its validation loss, or None if the run has kept none."""
    improvements = read_improvements(folder)
    entries = [entry for entry in layout.list_snapshot_folders(folder) if entry.kind != "removed"]
    ranked = ((verify_snapshot(entry), loss) for step, loss in improvements for entry in entries if entry.step == step)
    return next(((status, loss) for status, loss in ranked if status.is_intact()), None)


def open_reader(path: Path, rank: int, files: Iterable[str] | None = None) -> Reader:
    """Open all files of a verified snapshot, except those with the tensors of other ranks."""
    names = manifest.read(path).files if files is None else files
    return Reader(path, (name for name in names if owner_of_file(name) in (None, rank)))


def stored_specs(reader: Reader, rank: int, only: str = "") -> dict[str, TensorSpec]:
    """Return the shape and dtype of each tensor that a snapshot holds for `rank`."""
    return {n: spec for n, spec in reader.specs.items() if owner_of(n) in (None, rank) and n.startswith(only)}


def check_all_shards(path: Path) -> None:
    """Raise CheckpointError if some of the model's shards are only on other hosts' disks."""
    index, missing = read_index(path), manifest.absent_shards(path, MODEL, FROZEN)
    if index and missing:
        raise CheckpointError(
            f"This disk has only some of the model's shards for {path.name}.",
            field="snapshot",
            found=f"the other shards were written on {index.hosts_of(missing)}",
            expected="all shards in one run folder",
            next_step=f"A finished run leaves its last step on {index.hosts[0]} (rank 0), if that disk has room. "
            "Otherwise copy the run folder of each of those hosts to this machine, then run: "
            f"trainingkit recover {shlex.quote(str(path.parent.parent))} --collect COPY",
        )


def check_specs(tensors: Mapping[str, Tensor], specs: Mapping[str, TensorSpec]) -> None:
    """Raise CheckpointError unless `tensors` has exactly the names, shapes and dtypes of `specs`."""
    check_names(found=specs, expected=tensors)
    for name, tensor in tensors.items():
        if spec_of(tensor) != specs[name]:
            raise CheckpointError(
                "A tensor in the snapshot has a different shape or dtype than expected.",
                field=name,
                found=str(specs[name]),
                expected=str(spec_of(tensor)),
                next_step="Resume with the recipe that made the snapshot.",
            )


def check_names(*, found: Iterable[str], expected: Iterable[str]) -> None:
    """Raise CheckpointError if a snapshot has missing or unexpected tensor names, and list the first few."""
    found, expected = set(found), set(expected)
    parts = [
        f"{label}: {format_names(sorted(names), NAMES_SHOWN)}"
        for label, names in (("missing", expected - found), ("extra", found - expected))
        if names
    ]
    if parts:
        raise CheckpointError(
            "The snapshot's tensor names do not match this run.",
            field="snapshot tensors",
            found="; ".join(parts),
            expected=f"exactly the {len(expected)} names of this run",
            next_step="Resume with the model and optimizer that made the snapshot.",
        )


class StoredTensor(Tensor):
    """A read-only CPU tensor whose values are reloaded from disk on every use. Clone it to keep them in memory.

    Args:
        fill: Reads the values into a tensor of the same shape.
    """

    _fill: Callable[[Tensor], None]
    __torch_function__ = NO_TORCH_FUNCTION

    def __new__(cls, spec: TensorSpec, fill: Callable[[Tensor], None]) -> StoredTensor:
        """Create a tensor without storage."""
        tensor = tensor_without_storage(cls, spec.shape, dtype=spec.dtype, device=torch.device("cpu"))
        tensor._fill = fill
        return tensor

    @classmethod
    def __torch_dispatch__(  # pyright: ignore[reportIncompatibleMethodOverride]
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        aten, first = torch.ops.aten, args[0]
        if isinstance(first, StoredTensor):
            assert not func.overloadpacket.__name__.endswith("_"), f"{func} would modify a stored tensor"
            if func is aten.detach.default or (func is aten.view.default and tuple(args[1]) == first.shape):
                return StoredTensor(spec_of(first), first._fill)
            if func is aten.clone.default and not kwargs:
                return first._load()
        elif func is aten.copy_.default and first.shape == args[1].shape:
            args[1]._fill(first)
            return first
        return func(*materialize(args), **materialize(kwargs or {}))

    def _load(self) -> Tensor:
        values = torch.empty(self.shape, dtype=self.dtype, device="cpu")
        self._fill(values)
        return values


def unsharded_template(_name: str, spec: TensorSpec) -> Tensor:
    """Return a meta tensor that requests the full, unsharded tensor. This is the default `place` of `open_tensors`."""
    return torch.empty(spec.shape, dtype=spec.dtype, device="meta")


class SameShards(NamedTuple):
    """A hint that this rank holds the same shards as the old `rank` did, including the tensors in `names`."""

    rank: int
    names: Collection[str]


def open_tensors(
    folder: Callable[[], Path],
    *,
    rank: int = 0,
    place: Placer = unsharded_template,
    same: SameShards | None = None,
    files: Iterable[str] | None = None,
) -> dict[str, Tensor]:
    """Return the common tensors of a verified snapshot and those of `rank`, as `StoredTensor`s or DTensors of them.

    Args:
        folder: Returns the snapshot's folder, which can be renamed when files arrive from a peer.
        place: Returns a meta tensor or DTensor that describes the wanted shard, or None to skip the tensor.
        same: Open only the files that this rank held, unless they turn out to lack something.
        files: The names in the manifest, which spare thousands of ranks from reading it again.

    Raises:
        CheckpointError: If a shard is missing.
    """
    path = folder()
    if same is not None and (index := read_holders(path)) is not None:
        held = index.files(MODEL, FROZEN, STATE, rank=same.rank) | index.files(PER_RANK, rank=rank)
        with contextlib.suppress(CheckpointError):  # The shards have moved, or another disk has some of the files.
            reader = Reader(path, held)
            if reader.specs.keys() >= set(same.names):
                return _open_lazily(reader, folder, rank, place)
    return _open_lazily(open_reader(path, rank, files), folder, rank, place)


def _open_lazily(reader: Reader, folder: Callable[[], Path], rank: int, place: Placer) -> dict[str, Tensor]:
    def open_shard(name: str, template: Tensor) -> Tensor:
        reads = reader.plan(name, template)
        spec = spec_of(local_shard(template))
        return StoredTensor(spec, lambda target: reader.execute(reads, {name: target}, folder()))

    tensors: dict[str, Tensor] = {}
    for name, spec in stored_specs(reader, rank).items():
        if (template := place(name, spec)) is not None:
            shard = open_shard(name, template)
            tensors[name] = dtensor_like(shard, template) if isinstance(template, DTensor) else shard
    return tensors


def materialize(state: Any) -> Any:
    """Return a nested state with each `StoredTensor` loaded, for code that may keep or modify its tensors."""
    if type(state) is dict:
        return {key: materialize(item) for key, item in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(materialize, state))
    return state._load() if isinstance(state, StoredTensor) else state
