"""What the integrations share: starting the compression, and storing each rank's state beside a framework's checkpoint.

Each rank writes one safetensors file, such as "rank-1-of-2.safetensors", on its own disk, and nothing is sent. The
values that are not tensors are JSON in the file's metadata.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch.distributed as dist
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from trainingkit.api.compression import compress
from trainingkit.cluster.messages import all_gather_json
from trainingkit.compat.modules import compiled_source
from trainingkit.core.logging import LOG
from trainingkit.optim.check_optimizer import unwrap_optimizer
from trainingkit.recovery import jsonstate
from trainingkit.sync.codec_setting import parse_setting
from trainingkit.sync.contract import Sync
from trainingkit.sync.gradients.plain import SingleProcess
from trainingkit.sync.resume.checkpoints import add_replica_checkpoints
from trainingkit.sync.resume.rank_states import Place, rank_entries

FOLDER = "trainingkit"
"""The name of the folder for these files, inside a checkpoint that is a folder."""
SUFFIX = ".safetensors"


def start_compression(model: nn.Module, codec: str, optimizer: Any, scaler: Any, options: dict[str, Any]) -> Sync:
    """Call `compress` on the model that a framework has wrapped. A single process needs no wrapper."""
    source = compiled_source(model)
    if isinstance(source, DistributedDataParallel):
        model = source
    if _group() is None and isinstance(model, nn.DataParallel):
        model = model.module
    if _group() is None and not isinstance(model, DistributedDataParallel) and not parse_setting(codec).local_steps:
        sync = add_replica_checkpoints(SingleProcess(model), model, optimizer and unwrap_optimizer(optimizer))
    else:
        sync = compress(model, codec, optimizer=optimizer, **options)
    if scaler is not None and scaler.is_enabled():
        sync.scaler = scaler
    return sync


def save_rank_file(sync: Sync, folder: Path, *, step: int | None = None, extra: Any = None) -> None:
    """Write this rank's state into `folder`. All ranks must call this.

    Args:
        step: Identifies the checkpoint, so that a file left by an earlier one is not loaded.
        extra: More state of this rank, which `load_rank_files` returns.
    """
    ((place, entry),) = rank_entries(sync.state_dict()).items()
    tensors, plain = jsonstate.detach_tensors({"entry": entry, "extra": extra}, "state")
    metadata = {"step": str(step), "state": jsonstate.dumps(plain, where="sync")}
    folder.mkdir(parents=True, exist_ok=True)
    partial = folder / f"{place}.partial"
    save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, partial, metadata)
    partial.replace(folder / f"{place}{SUFFIX}")
    for other, path in _list_files(folder).items():
        if (other.ranks, other.shards) != (place.ranks, place.shards):
            path.unlink(missing_ok=True)


def load_rank_files(sync: Sync, folder: Path, *, step: int | None = None) -> Any:
    """Restore the synchronizer's state from `folder`, and warn if that is not exact. All ranks must call this.

    Returns:
        The `extra` state if this rank loaded its own file, otherwise None.
    """
    own = Place.parse(sync.rank_name)
    assert own is not None
    files = {place: path for place, path in _list_files(folder).items() if _is_usable(path, step)}
    places = own.select(files)
    is_complete = bool(places) and len(places) == places[0].ranks
    reports = all_gather_json({"any": bool(places), "complete": is_complete}, _group())
    if missing := [rank for rank, report in enumerate(reports) if not report["any"]]:
        if own.rank == own.shard == 0 and (sync.compresses or sync.local_steps):
            LOG.warning(
                "The resume is not exact: ranks %s found no state of the synchronizer in %s. Training continues from "
                "the checkpoint's weights and optimizer state, without residuals or outer momentum. If that folder "
                "exists on another host, copy it to these ranks' hosts and resume again.",
                missing,
                folder,
            )
        sync.load_state_dict({})
        return None
    if not all(report["complete"] for report in reports):  # a conversion needs the same files on all ranks
        places = [next((place for place in places if place.rank == own.rank), places[0])]
    stored = {place: _read(files[place]) for place in places}
    sync.load_state_dict({str(place): each["entry"] for place, each in stored.items()})
    return stored[own]["extra"] if own in stored else None


def _group() -> dist.ProcessGroup | None:
    return dist.group.WORLD if dist.is_initialized() and dist.get_world_size() > 1 else None


def _list_files(folder: Path) -> dict[Place, Path]:
    files = {Place.parse(path.stem): path for path in folder.glob(f"*{SUFFIX}")}
    return {place: path for place, path in files.items() if place is not None}


def _read_metadata(path: Path) -> dict[str, str]:
    with safe_open(path, "pt") as file:
        return file.metadata() or {}


def _is_usable(path: Path, step: int | None) -> bool:
    """Return whether a file is complete and belongs to the checkpoint of `step`."""
    try:
        return _read_metadata(path).get("step") == str(step)
    except (SafetensorError, OSError) as error:
        LOG.warning("%s is damaged and was skipped: %s", path, error)
        return False


def _read(path: Path) -> dict[str, Any]:
    return jsonstate.attach_tensors(jsonstate.loads(_read_metadata(path)["state"], where=str(path)), load_file(path))
