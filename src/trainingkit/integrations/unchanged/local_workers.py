"""Give each worker of a host its GPU, and order their access to shared files before training.

They have no process group yet, so they use files in a folder that lasts for one launch.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from trainingkit.compat.trainer import replaced
from trainingkit.config.script_settings import NEEDS_ALL_GPUS
from trainingkit.core.errors import ConfigError, OutOfMemory
from trainingkit.device import find_cuda
from trainingkit.integrations.patching import wrapped
from trainingkit.trainer.session.session import OWN_GPU_VARIABLE

POLL_S = 0.1


class LocalWorkers:
    """Coordinates one worker with the others on its host, until `undo` is closed."""

    def __init__(self, folder: Path, local_rank: int, undo: contextlib.ExitStack) -> None:
        self._folder = folder
        self._is_first = local_rank == 0
        self._undo = undo
        self._blocks = itertools.count()
        self._has_device_map = False
        self._training_mark = folder / "script-trains"
        self._end_mark = folder / "script-has-ended"
        _show_one_gpu(local_rank)
        undo.enter_context(self._explaining_lack_of_memory())
        if self._is_first:
            undo.callback(self._end_mark.touch)

    def announce_training(self) -> None:
        """Tell the other workers that the script does more than evaluate."""
        self._training_mark.touch()

    def patch_arguments(self, module: Any) -> None:
        """Make `TrainingArguments.main_process_first` hold the other workers back."""
        self._undo.enter_context(replaced(module.TrainingArguments, "main_process_first", self._one_worker_first))

    def patch_accelerate(self, module: Any) -> None:
        """Make accelerate's `main_process_first` hold the other workers back."""
        for name in ("main_process_first", "local_main_process_first"):
            self._undo.enter_context(replaced(module.PartialState, name, self._one_worker_first))

    def patch_trainer(self, module: Any) -> None:
        """Let only the first worker write the results of a script that evaluates without training."""
        self._after(module.Trainer, "evaluation_loop", self._exit_unless_training)

    def patch_device_map(self, module: Any) -> None:
        """Notice when `device_map="auto"` offloads layers, because it cannot see the other workers' GPUs."""
        if hasattr(module, "infer_auto_device_map"):
            self._after(module, "infer_auto_device_map", self._check_device_map)

    def _after(self, owner: Any, name: str, observe: Callable[[Any], None]) -> None:
        def observed(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
            result = original(*arguments, **keywords)
            observe(result)
            return result

        self._undo.enter_context(wrapped(owner, name, observed))

    @contextlib.contextmanager
    def _one_worker_first(self, *_: object, **__: object) -> Iterator[None]:
        """Let the first worker that arrives run the block alone. The others then run it together."""
        with open(self._folder / f"block-{next(self._blocks)}", "ab", buffering=0) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            try:
                if lock.seek(0, os.SEEK_END):
                    fcntl.flock(lock, fcntl.LOCK_UN)
                yield
                lock.write(b"done")
            finally:
                fcntl.flock(lock, fcntl.LOCK_UN)  # Closing is not enough if the block has forked.

    def _exit_unless_training(self, _output: object) -> None:
        while not (self._is_first or self._training_mark.exists()):
            if self._end_mark.exists():
                raise SystemExit(0)
            time.sleep(POLL_S)

    def _check_device_map(self, device_map: dict[str, Any]) -> None:
        self._has_device_map = find_cuda().count > 0
        if self._has_device_map and {"cpu", "disk"} & set(device_map.values()):
            raise _needs_all_gpus()

    @contextlib.contextmanager
    def _explaining_lack_of_memory(self) -> Iterator[None]:
        try:
            yield
        except (OutOfMemory, torch.OutOfMemoryError) as error:
            if self._has_device_map:
                raise _needs_all_gpus() from error
            raise


def _needs_all_gpus() -> ConfigError:
    return ConfigError(NEEDS_ALL_GPUS, field="--workers", next_step="Use --workers 1. That worker sees all GPUs.")


def _show_one_gpu(local_rank: int) -> None:
    """Hide the other workers' GPUs, since a Trainer that sees several uses them all."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    own = str(local_rank) if visible is None else "".join(visible.split(",")[local_rank : local_rank + 1])
    os.environ.update({"CUDA_VISIBLE_DEVICES": own, OWN_GPU_VARIABLE: "1"})
