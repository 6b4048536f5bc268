"""Frozen pretrained weights, which snapshots omit because the recipe can load them again.

A snapshot records a digest of each omitted tensor. Loading it into a model with other pretrained weights is an error.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import partial
from pathlib import Path

import torch
import xxhash
from torch import nn
from torch.distributed import ProcessGroup

from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.core.errors import CheckpointError
from trainingkit.models.deferred import DeferredTensor, absent_files, value_chunks
from trainingkit.models.partial_checkpoint import allows_absent_files
from trainingkit.recovery import manifest, store
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.file_plan import owner_of
from trainingkit.recovery.manifest import STATE, owner_of_file
from trainingkit.recovery.reading import check_all_shards, check_specs, read_shared
from trainingkit.recovery.training_state import model_tensors, unwrap_model

PRETRAINED = "pretrained"
"""Key of the omitted tensors' digests in a snapshot's shared state."""
_ATTRIBUTE, _POSTPONED = "_trainingkit_pretrained", "_trainingkit_unhashed"


def mark_pretrained(model: nn.Module, names: Iterable[str]) -> None:
    """Declare that the parameters `names` never change, and that building the model again reproduces them.

    Call this before the model is cast, moved or sharded, so that the digests depend on none of these. Inside
    `allow_absent_files`, deferred parameters are not read until `take_digests` asks for them.
    """
    parameters = dict(model.named_parameters())
    marked = {name: parameters[name].detach() for name in names}
    later = {name: each for name, each in marked.items() if isinstance(each, DeferredTensor) and allows_absent_files()}
    setattr(model, _POSTPONED, later)
    set_pretrained_digests(model, {name: _digest(each) for name, each in marked.items() if name not in later})


def take_digests(model: nn.Module, names: Collection[str]) -> dict[str, str]:
    """Compute the postponed digests of `names`, discard the other postponed tensors, and return all known digests."""
    postponed = vars(model).pop(_POSTPONED, {})
    return pretrained_digests(model) | {name: _digest(each) for name, each in postponed.items() if name in names}


def set_pretrained_digests(model: nn.Module, digests: dict[str, str]) -> None:
    """Replace the digests of the weights that snapshots omit."""
    setattr(model, _ATTRIBUTE, digests)


def _digest(parameter: torch.Tensor) -> str:
    """Return `tensor_digest` of the values. A deferred matrix is upcast in blocks that fit in the CPU's cache."""
    if not isinstance(parameter, DeferredTensor):
        return tensor_digest(parameter)
    digest = xxhash.xxh3_64(f"{parameter.dtype}{tuple(parameter.shape)}".encode())
    for rows in value_chunks(parameter):
        digest.update(rows.contiguous().view(torch.uint8).numpy().data)
    return digest.hexdigest()


def copy_pretrained_marks(model: nn.Module, wrapper: nn.Module) -> None:
    """Copy what `mark_pretrained` recorded from `model` to its `wrapper`, such as a pipeline stage."""
    setattr(wrapper, _ATTRIBUTE, pretrained_digests(model))


def pretrained_digests(model: nn.Module) -> dict[str, str]:
    """Return the digests that `mark_pretrained` recorded, by parameter name."""
    return getattr(unwrap_model(model), _ATTRIBUTE, {})


def agreed_digests(digests: dict[str, str], group: ProcessGroup | None) -> dict[str, str]:
    """Return the digests that are equal on all ranks. All ranks must call this.

    A tensor that differs is overwritten with rank 0's. Not every host could reload it, so snapshots must store it.
    """
    doing = "comparing the pretrained weights"
    if len(set(on_all_ranks(group, lambda: combined_digest(digests.values()), doing=doing))) == 1:
        return digests
    by_rank = on_all_ranks(group, lambda: digests, doing=doing)
    return {name: digest for name, digest in digests.items() if all(each.get(name) == digest for each in by_rank)}


def check_pretrained(loaded: Mapping[str, str], omitted: Mapping[str, str]) -> None:
    """Raise CheckpointError unless the `loaded` digests match those of the weights that a snapshot `omitted`."""
    changed = [name for name, digest in omitted.items() if loaded.get(name) != digest]
    if changed:
        raise CheckpointError(
            "The pretrained weights differ from those that this run was trained with.",
            field="model.path",
            found=f"{len(changed)} of {len(omitted)} frozen tensors are different or missing, such as {changed[0]}",
            expected="the original weights, because snapshots do not store frozen pretrained weights",
            next_step="Restore the original model files. If they have moved, change model.path in the run's "
            "recipe.toml and delete that file's first line.",
        )


def load_weights(snapshot: Path, model: nn.Module, *, preferred_prefix: str = "model/") -> None:
    """Load a verified snapshot's parameters and buffers into `model`, and check the pretrained weights that it omits.

    Deferred parameters stay deferred, with the snapshot as their source. Absent Hub files are not verified: the run's
    recorded commit identifies them.

    Args:
        preferred_prefix: Tensors that are also stored under this prefix are read from there. They may be flat.

    Raises:
        CheckpointError: If the snapshot cannot be read, lacks shards or does not match the model.
    """
    omitted = read_shared(snapshot).get(PRETRAINED, {})
    absent = {name for name, each in getattr(model, _POSTPONED, {}).items() if absent_files([each])}
    present = {name: digest for name, digest in omitted.items() if name not in absent}
    check_pretrained(take_digests(model, present), present)
    tensors = {f"model/{name}": tensor for name, tensor in model_tensors(model).items() if name not in omitted}
    check_all_shards(snapshot)
    # The optimizer's files and those of other ranks hold most of a snapshot's header entries.
    names = [name for name in manifest.read(snapshot).files if not name.startswith(STATE)]
    reader = store.Reader(
        snapshot, (name for name in names if owner_of_file(name) in (None, owner_of(preferred_prefix)))
    )
    check_specs(tensors, {name: spec for name, spec in reader.specs.items() if name.startswith("model/")})
    reader.read({name: tensor for name, tensor in tensors.items() if not isinstance(tensor, DeferredTensor)})
    for name, tensor in tensors.items():
        preferred = preferred_prefix + name.removeprefix("model/")
        source = preferred if preferred in reader.specs else name
        read = partial(_read_tensor, snapshot, reader, source, tensor.shape)
        if isinstance(tensor, DeferredTensor):
            tensor.data = DeferredTensor(read, tensor.detach().contiguous(), stored_dtype=tensor.dtype)
        elif source != name:
            tensor.detach().copy_(read())


def _read_tensor(snapshot: Path, reader: store.Reader, name: str, shape: torch.Size) -> torch.Tensor:
    if not snapshot.exists():
        raise CheckpointError(
            "The snapshot was deleted while it was being read, probably because the run has saved newer ones.",
            field="snapshot.keep",
            found=str(snapshot),
            next_step="Stop the run first, or use a copy of its folder.",
        )
    tensor = torch.empty(reader.specs[name].shape, dtype=reader.specs[name].dtype)
    reader.read({name: tensor})
    return tensor.view(shape)
