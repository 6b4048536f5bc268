"""Send the best checkpoint to the hosts that lack it. Frameworks save it on rank 0, and load it on all ranks."""

from __future__ import annotations

import contextlib
import inspect
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch.distributed as dist

from trainingkit.cluster.messages import all_gather_json
from trainingkit.compat.trainer import LOG_SAVE_EVALUATE
from trainingkit.integrations.patching import after_import, wrapped
from trainingkit.launch.workers.program import is_readable
from trainingkit.recovery.file_copies import send_files

LABEL = "Copying the best checkpoint"
MODEL_FILES = ("model*.safetensors*", "pytorch_model*", "adapter_*", "config.json")
"""What a Trainer reads to load a model. The optimizer's state is larger, and is not needed."""


def evaluate_best_in_lightning(original: Callable[..., Any], trainer: Any, *arguments: Any, **options: Any) -> Any:
    """Send the best checkpoint if its folder is not shared. Lightning saves it on rank 0, and loads it on all."""
    call = inspect.signature(original).bind(trainer, *arguments, **options)
    requested = call.arguments.get("ckpt_path")
    if requested is None and call.arguments.get("model") is None:
        requested = "best"
    best = getattr(trainer.checkpoint_callback, "best_model_path", "")
    group = dist.group.WORLD
    if group is None or trainer.world_size == 1 or not best or str(requested) not in ("best", best):
        return original(trainer, *arguments, **options)
    path = Path(best)
    receivers = [rank for rank, has_file in enumerate(all_gather_json(is_readable(path), group)) if not has_file]
    if not receivers or 0 in receivers:
        return original(trainer, *arguments, **options)
    name = "best.ckpt"
    with tempfile.TemporaryDirectory() as folder:
        send_files(group, [name], {name: path}, Path(folder), source=0, receivers=receivers, label=LABEL)
        if group.rank() in receivers:
            call.arguments["ckpt_path"] = str(Path(folder, name))
        return original(*call.args, **call.kwargs)


def send_before_trainer_loads(undo: contextlib.ExitStack) -> None:
    """Give all ranks the files that a Trainer's `load_best_model_at_end` reads, until `undo` closes."""

    def end_step(original: Callable[..., Any], trainer: Any, *arguments: Any, **options: Any) -> Any:
        result = original(trainer, *arguments, **options)
        # FSDP distributes a checkpoint itself.
        if trainer.args.load_best_model_at_end and trainer.control.should_training_stop and not trainer.is_fsdp_enabled:
            _send_best_model(trainer.state, undo)
        return result

    def patch_trainer(module: Any) -> None:
        undo.enter_context(wrapped(module.Trainer, LOG_SAVE_EVALUATE, end_step))

    undo.enter_context(after_import("transformers.trainer", patch_trainer))


def _send_best_model(state: Any, undo: contextlib.ExitStack) -> None:
    """Point the Trainer's state of each rank to a folder that holds rank 0's best model. All ranks must call this."""
    group = dist.group.WORLD
    if group is None:
        return
    own = Path(state.best_model_checkpoint) if state.best_model_checkpoint else None
    files = {}
    if own is not None and group.rank() == 0:
        files = {str(path.relative_to(own)): path for pattern in MODEL_FILES for path in own.rglob(pattern)}
    folder_name, names = all_gather_json([own and own.name, sorted(files)], group)[0]
    # A host without the weights may still have the folder, because every rank saves its random state there.
    has_model = own is not None and own.name == folder_name and all(is_readable(own / name) for name in names)
    receivers = [rank for rank, is_complete in enumerate(all_gather_json(has_model, group)) if not is_complete]
    if not names or not receivers:
        return
    copy = Path(undo.enter_context(tempfile.TemporaryDirectory()), folder_name)
    send_files(group, names, files, copy, source=0, receivers=receivers, label=LABEL)
    if not has_model:
        state.best_model_checkpoint = str(copy)
