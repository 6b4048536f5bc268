"""Compression for Lightning's DDP strategy.

Lightning writes a checkpoint on rank 0 only, and does not tell callbacks its path. Gathering all ranks' states there
would take long on a slow link. The callback therefore wraps the methods that save and remove a checkpoint, and keeps
each rank's state in a folder beside it, such as "last.ckpt.trainingkit".
"""

from __future__ import annotations

import functools
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lightning import Callback

from trainingkit.compat.ddp import lightning_ddp_arguments, remove_reducer
from trainingkit.core.logging import LOG
from trainingkit.integrations.rank_files import FOLDER, load_rank_files, save_rank_file, start_compression
from trainingkit.sync.codec_setting import AUTO_CODEC
from trainingkit.sync.contract import Sync


class Compress(Callback):
    """Compresses the traffic between the ranks of a Lightning Trainer.

    The ranks' models are merged before each validation and save. Each rank stores its own state beside every
    checkpoint, and `fit(ckpt_path=...)` restores it.

    Args:
        codec: See `trainingkit.compress`.
        options: Further arguments of `trainingkit.compress`, such as `embeddings`.

    Attributes:
        sync: The synchronizer, once training has started.

    Example:
        trainer = lightning.Trainer(strategy="ddp", callbacks=[Compress()])
    """

    sync: Sync

    def __init__(self, codec: str = AUTO_CODEC, **options: Any) -> None:
        self.codec = codec
        self._options = options
        self._trainer: object = None
        self._model: Any = None
        self._is_training = False
        self._resumed_from: str | None = None

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Turn off DDP's initial broadcast, and take part in saving and removing checkpoints."""
        self._resumed_from = None  # `validate` and `test` also load checkpoints, which a later `fit` does not resume
        if stage == "fit" and trainer is not self._trainer:
            self._trainer = trainer
            lightning_ddp_arguments(trainer.strategy).setdefault("init_sync", False)
            trainer.save_checkpoint = self._with_rank_file(trainer, trainer.save_checkpoint)
            trainer.strategy.remove_checkpoint = _removing_rank_files(trainer.strategy.remove_checkpoint)

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Remember the checkpoint's path until the model is wrapped."""
        self._resumed_from = trainer.ckpt_path

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Compress the model that Lightning has wrapped, and restore this rank's state if it resumes."""
        model = trainer.strategy.model
        if model is not self._model:
            if self._model is not None:
                self.sync.close()
                remove_reducer(self._model)
            optimizer = trainer.optimizers[0] if len(trainer.optimizers) == 1 else None
            scaler = getattr(trainer.precision_plugin, "scaler", None)
            self.sync = start_compression(model, self.codec, optimizer, scaler, self._options)
            self._model = model
        path = self._resumed_from
        self._resumed_from = None
        self._is_training = True
        if path is not None:
            load_rank_files(self.sync, _rank_folder(Path(path).resolve()), step=trainer.global_step)

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        """Synchronize any pending updates, so that all ranks validate the same model."""
        self._settle()

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Synchronize any pending updates, so that all ranks have the same weights."""
        self._settle()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Synchronize any pending updates, so that all ranks end with the same weights."""
        self._settle()
        self._is_training = False

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Disable further synchronization by this callback, because other ranks may have failed."""
        self._is_training = False

    def _settle(self) -> None:
        if self._is_training:
            self.sync.settle()

    def _with_rank_file(self, trainer: Any, save: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(save)
        def save_checkpoint(filepath: Any, weights_only: bool | None = None, *args: Any, **kwargs: Any) -> None:
            self._settle()
            save(filepath, weights_only, *args, **kwargs)
            if weights_only or self._model is None:
                return
            if "://" in str(filepath):
                LOG.warning("A resume from %s will not be exact: the ranks' states need a local path.", filepath)
            else:
                save_rank_file(self.sync, _rank_folder(filepath), step=trainer.global_step)

        return save_checkpoint


def _removing_rank_files(remove: Callable[[Any], None]) -> Callable[[Any], None]:
    @functools.wraps(remove)
    def remove_checkpoint(filepath: Any) -> None:
        remove(filepath)
        shutil.rmtree(_rank_folder(filepath), ignore_errors=True)  # ranks on one disk all remove it

    return remove_checkpoint


def _rank_folder(checkpoint: str | Path) -> Path:
    return Path(f"{checkpoint}.{FOLDER}")
