"""Compression for transformers' Trainer, and for TRL's trainers, which derive from it."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from accelerate import DistributedDataParallelKwargs
from transformers import TrainerCallback

from trainingkit.compat.transformers import trainer_output_dir
from trainingkit.core.errors import ConfigError
from trainingkit.integrations.accelerate import SkipInitialBroadcast
from trainingkit.integrations.rank_files import FOLDER, load_rank_files, save_rank_file, start_compression
from trainingkit.optim.check_optimizer import unwrap_optimizer
from trainingkit.sync.codec_setting import AUTO_CODEC
from trainingkit.sync.contract import Sync


class Compress(TrainerCallback):
    """Compresses the traffic between the ranks of a Trainer. Add it on every rank, before `trainer.train()`.

    The ranks' models are merged before each evaluation and save. Each rank adds its own state to every checkpoint, and
    `resume_from_checkpoint` restores it.

    Args:
        codec: See `trainingkit.compress`.
        options: Further arguments of `trainingkit.compress`, such as `embeddings`.

    Attributes:
        sync: The synchronizer, once training has begun.

    Example:
        trainer.add_callback(Compress(trainer))
    """

    sync: Sync

    def __init__(self, trainer: Any, codec: str = AUTO_CODEC, **options: Any) -> None:
        self.trainer = trainer
        self.codec = codec
        self._options = options
        self._model: object = None
        self._train_arguments: dict[str, Any] = {}
        handler = trainer.accelerator.ddp_handler or DistributedDataParallelKwargs()
        trainer.accelerator.ddp_handler = SkipInitialBroadcast(**vars(handler))
        trainer.train = self._watch(trainer.train)

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Compress the model that the Trainer has wrapped, and restore this rank's state if the Trainer resumes."""
        trainer = self.trainer
        if trainer.model_wrapped is trainer.model:
            _check_trainer_is_distributed(args)
        if trainer.model_wrapped is not self._model:  # a second call of `train` keeps the wrapper
            if self._model is not None:
                self.sync.close()
            model = trainer.model_wrapped
            scaler = trainer.accelerator.scaler
            self.sync = start_compression(model, self.codec, trainer.optimizer, scaler, self._options)
            self._model = model
        if not state.global_step:
            return
        given = self._train_arguments.get("resume_from_checkpoint")
        checkpoint = Path(given) if isinstance(given, str | os.PathLike) else self._checkpoint_folder(state)
        schedule = load_rank_files(self.sync, checkpoint / FOLDER, step=state.global_step)
        if schedule is not None:
            trainer.lr_scheduler.load_state_dict(schedule["scheduler"])
            for group, rate in zip(unwrap_optimizer(trainer.optimizer).param_groups, schedule["rates"], strict=True):
                group["lr"] = rate

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Synchronize any pending updates if the Trainer is about to save or evaluate the model."""
        if control.should_save or control.should_evaluate:
            self.sync.settle()

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Synchronize any pending updates. The Trainer also calls this when it stops in the middle of an epoch."""
        self.sync.settle()

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Add this rank's state to the checkpoint that the Trainer has written."""
        if args.save_only_model:
            return
        schedule = None
        if self.sync.local_steps and self.sync.scaler is not None:  # a rank that skips a step holds its scheduler back
            rates = [group["lr"] for group in self.trainer.optimizer.param_groups]
            schedule = {"scheduler": self.trainer.lr_scheduler.state_dict(), "rates": rates}
        save_rank_file(self.sync, self._checkpoint_folder(state) / FOLDER, step=state.global_step, extra=schedule)

    def _checkpoint_folder(self, state: Any) -> Path:
        root = trainer_output_dir(self.trainer, self._train_arguments.get("trial"))
        return Path(root, f"checkpoint-{state.global_step}")

    def _watch(self, train: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `trainer.train`, because the Trainer does not tell callbacks which checkpoint it resumes from."""

        @functools.wraps(train)
        def watched(*args: Any, **kwargs: Any) -> Any:
            self._train_arguments = dict(zip(("resume_from_checkpoint", "trial"), args, strict=False)) | kwargs
            if self in self.trainer.callback_handler.callbacks:
                # Running last, this callback also sees the saves and evaluations that other callbacks request.
                self.trainer.remove_callback(self)
                self.trainer.add_callback(self)
            return train(*args, **kwargs)

        return watched


def _check_trainer_is_distributed(args: Any) -> None:
    """Raise ConfigError if several CPU ranks were launched, but the Trainer does not connect them."""
    if args.device.type == "cpu" and not args.use_cpu and os.environ.get("WORLD_SIZE", "1") != "1":
        raise ConfigError(
            "Without a GPU, the Trainer connects its ranks only if use_cpu is set. Each would train a separate model.",
            field="use_cpu",
            found=False,
            next_step="Pass use_cpu=True to TrainingArguments, or remove Compress and run `trainingkit train SCRIPT`.",
        )
