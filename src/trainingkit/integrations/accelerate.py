"""Compression for a training loop that uses Accelerate."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from accelerate import DistributedDataParallelKwargs
from torch import nn

from trainingkit.integrations.rank_files import FOLDER, load_rank_files, save_rank_file, start_compression
from trainingkit.sync.codec_setting import AUTO_CODEC
from trainingkit.sync.contract import Sync


class SkipInitialBroadcast(DistributedDataParallelKwargs):
    """Passes `init_sync=False` to DDP. `compress` then sends only the weights that differ between ranks."""

    def to_kwargs(self) -> dict[str, Any]:
        """Return the arguments for DDP."""
        return {**super().to_kwargs(), "init_sync": False}


def compress(
    accelerator: Any, model: nn.Module, codec: str = AUTO_CODEC, *, optimizer: Any = None, **options: Any
) -> Sync:
    """Call `trainingkit.compress`, and include each rank's state in `accelerator.save_state` and `load_state`.

    Call it after `accelerator.prepare`. All ranks must then call `save_state` and `load_state`.

    Args:
        options: Further arguments of `trainingkit.compress`.

    Example:
        model, optimizer, data = accelerator.prepare(model, optimizer, data)
        sync = compress(accelerator, model, optimizer=optimizer)
    """
    sync = start_compression(model, codec, optimizer, accelerator.scaler, options)
    accelerator.register_save_state_pre_hook(lambda _models, _weights, path: save_rank_file(sync, Path(path, FOLDER)))
    accelerator.register_load_state_pre_hook(lambda _models, path: load_rank_files(sync, Path(path, FOLDER)))
    return sync
