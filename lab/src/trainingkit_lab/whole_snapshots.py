"""Verify a snapshot and load all of its tensors at once, so that benchmarks and tests can compare them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.distributed import ProcessGroup

from trainingkit.core.errors import CheckpointError
from trainingkit.core.logging import LOG
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.all_ranks import run_together
from trainingkit.recovery.layout import PUBLISHED, SnapshotFolder, verify_snapshot
from trainingkit.recovery.manifest import Manifest
from trainingkit.recovery.reading import check_all_shards, check_specs, open_reader, read_state, stored_specs
from trainingkit.recovery.store import TensorSpec

_READING = "reading a snapshot"


def load(
    path: Path,
    tensors: Mapping[str, Tensor],
    *,
    rank: int = 0,
    world_size: int = 1,
    group: ProcessGroup | None = None,
    only: str = "",
) -> dict[str, Any]:
    """Verify a snapshot, fill `tensors` in place, and return this rank's state.

    Args:
        path: A snapshot folder, such as the `path` of a result of `newest_good`.
        tensors: Must have exactly the names, shapes and dtypes that the snapshot holds for this rank.
        group: A Gloo group whose ranks must all call this, or None for a single process.
        only: Load only the tensors whose names start with this prefix, for example "model/".

    Returns:
        The `state` that this rank saved. It is empty if `only` is given. It is also empty, with a logged warning, if
        this rank did not exist when the snapshot was taken.

    Raises:
        CheckpointError: On every rank of `group`, if the snapshot is damaged or does not match `tensors`.
    """
    snapshot = _verify(path, rank, world_size, group)
    run_together(group, lambda: check_all_shards(path), doing=_READING)
    reader = run_together(group, lambda: open_reader(path, rank), doing=_READING)
    run_together(group, lambda: check_specs(tensors, stored_specs(reader, rank, only)), doing=_READING)
    run_together(group, lambda: reader.read(tensors), doing=_READING)
    return {} if only else _read_rank_state(path, snapshot, rank, world_size)


def load_new(
    path: Path,
    *,
    rank: int = 0,
    world_size: int = 1,
    group: ProcessGroup | None = None,
    only: str = "",
    of: int | None = None,
    place: Callable[[str, TensorSpec], Tensor | None] | None = None,
    verify: bool = True,
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Load all of a rank's tensors into new CPU tensors, and return them with its state. See `load`.

    Args:
        of: The rank whose tensors and state to load, if not this one. The state is then returned even with `only`.
        place: Allocates the tensor or DTensor to load into, given its name and spec, or returns None to skip it.
        verify: False if the caller has verified the files already.
    """
    owner = rank if of is None else of
    snapshot = _verify(path, rank, world_size, group) if verify else manifest.read(path)
    if place is None:
        run_together(group, lambda: check_all_shards(path), doing=_READING)
    reader = run_together(group, lambda: open_reader(path, owner), doing=_READING)
    specs = stored_specs(reader, owner, only)
    make = place or (lambda _name, spec: torch.zeros(spec.shape, dtype=spec.dtype))
    allocated = {name: make(name, spec) for name, spec in specs.items()}
    tensors = {name: tensor for name, tensor in allocated.items() if tensor is not None}
    run_together(group, lambda: reader.read(tensors), doing=_READING)
    if of is not None:
        return tensors, read_state(path, of)
    return tensors, {} if only else _read_rank_state(path, snapshot, owner, world_size)


def _verify(path: Path, rank: int, world_size: int, group: ProcessGroup | None) -> Manifest:
    """Verify every file and return the manifest. The ranks of `group` share the work and must see the same folder."""
    if group is None:  # No other rank verifies a share.
        rank = 0
        world_size = 1
    entry = SnapshotFolder(layout.step_of(path) or 0, PUBLISHED, path)

    def check() -> Manifest:
        status = verify_snapshot(entry, rank=rank, ranks=range(world_size), world_size=world_size)
        if not status.is_intact():
            raise _damaged_error(path, str(status.problem))
        return manifest.read(path)

    return run_together(group, check, doing=_READING)


def _damaged_error(path: Path, problem: str) -> CheckpointError:
    return CheckpointError(
        f"The snapshot {path.name} is damaged: {problem}.",
        field="snapshot",
        found=str(path),
        expected="files that match the manifest",
        next_step="Use the previous snapshot; `trainingkit resume` does so automatically.",
    )


def _read_rank_state(path: Path, snapshot: Manifest, rank: int, world_size: int) -> dict[str, Any]:
    if world_size < snapshot.world_size and rank == 0:
        LOG.warning("%s: the state of ranks %d to %d is not used", path.name, world_size, snapshot.world_size - 1)
    if rank >= snapshot.world_size:
        LOG.warning("%s was made by %d ranks: rank %d starts without state", path.name, snapshot.world_size, rank)
        return {}
    return read_state(path, rank)
