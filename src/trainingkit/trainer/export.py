"""Export a run as a self-contained transformers folder or a peft adapter."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.data.batch import Batch
from trainingkit.data.evaluation import eval_batches
from trainingkit.models import export
from trainingkit.models.deferred import materialize
from trainingkit.models.export_shards import fits_one_shard, save_model
from trainingkit.models.lora import remove_adapters
from trainingkit.trainer.setup.load_model import TrainedModel
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.preprocessing import copy_files, copy_preprocessor, saved_data_info

ROUNDING_CHECK_S = 5.0
"""The rounding check takes no further validation samples after this many seconds."""

Notify = Callable[[str], object]


def export_model(trained: TrainedModel, folder: Path, *, merge: bool, dtype: str, notify: Notify) -> bool:
    """Write the model with its preprocessing and generation settings. This modifies `trained.model`.

    Args:
        trained: The model to export, loaded with `deferred=True`.
        folder: An existing, empty folder.
        merge: Whether to merge LoRA adapters into the weights instead of saving them alone.
        dtype: "fp32", "bf16", "fp16", or "auto": the pretrained model's dtype, and fp32 for an adapter or a new model.
        notify: Receives messages for the user.

    Returns:
        Whether the folder holds an adapter rather than a complete model.
    """
    model: Any = trained.model
    recipe, section = trained.recipe, trained.recipe.model_section()
    export.check_exportable(model)
    base = section.pretrained_folder()
    if fits_one_shard(model):  # The rounding check is faster if it need not read the weights for each sample.
        materialize(model)
    if merge:
        model = _merge(trained, notify)
    elif recipe.lora.rank and not section.is_pretrained():
        raise ConfigError(
            "This run has no pretrained base model that an adapter could refer to.",
            field="--merge",
            next_step="Add --merge to export the complete model.",
        )
    is_adapter = not merge and (recipe.lora.rank > 0 or hasattr(model, "merge_and_unload"))
    if recipe.quantization:
        notify(
            f"Note: Load the base model in 4 bits, as in training: bnb_4bit_quant_type={recipe.quantization!r}."
            if is_adapter
            else "Note: The adapters are merged into the dequantized 4-bit weights that they were trained on."
        )
    user_built = recipe.model["kind"] == "python"
    if dtype == "auto" and not user_built:
        inherits = not is_adapter and not recipe.model.get("from_scratch")
        dtype = export.original_dtype(base) if base is not None and inherits else "fp32"
    if dtype != "auto":
        saved = [p for p in model.parameters() if p.is_floating_point() and (p.requires_grad or not is_adapter)]
        _cast(trained, saved, dtype, notify)
    if not user_built:
        export.restore_inference_config(model, base)
    if is_adapter and recipe.lora.rank:
        commit = section.hub_commit()
        export.save_adapter(model, folder, base_name=str(recipe.model["path"] if commit else base), revision=commit)
    else:
        save_model(model, folder, notify)
    export.save_generation_config(model, folder, base, end_of_turn_id=trained.info.end_of_turn_id)
    if not _save_preprocessor(trained, folder) and base is not None:
        _copy_base_preprocessor(trained, base, folder, notify)
    return is_adapter


def _merge(trained: TrainedModel, notify: Notify) -> Any:
    model: Any = trained.model
    if trained.recipe.lora.rank:
        # Merging in fp32 leaves all rounding to `_cast`, which measures it.
        remove_adapters(model.float(), merge=True)
    elif hasattr(model, "merge_and_unload"):
        return model.merge_and_unload()
    else:
        notify("Note: This run has no adapters, so --merge changes nothing.")
    return model


def _cast(trained: TrainedModel, parameters: list[nn.Parameter], dtype: str, notify: Notify) -> None:
    """Convert parameters to `dtype`, and report how much the rounding changes the validation loss."""
    target = export.DTYPES[dtype]
    if any(p.dtype != target and not torch.equal(p.data.to(target).to(p.dtype), p.data) for p in parameters):
        notify(f"Rounding the weights to {dtype}; --dtype fp32 keeps them exact.")
        batches: list[Batch] = []
        before = None
        trained.model.float()
        try:
            before, _ = trained.evaluate(_timed_batches(trained, batches), fp32=True)
        except TrainingKitError as error:
            notify(f"The effect on the validation loss was not measured: {error.problem}")
        export.round_parameters(parameters, dtype)
        if before is not None:
            after, count = trained.evaluate(batches, fp32=True)
            total = min(trained.info.validation_samples, trained.recipe.eval.samples or trained.info.validation_samples)
            samples = f"{count} samples" if count >= total else f"only {count} of the run's {total} samples"
            losses = f"{before['loss']:.4f} exact, {after['loss']:.4f} rounded"
            notify(f"Validation loss on {samples}, computed without mixed precision: {losses}.")
    for parameter in parameters:
        parameter.data = parameter.data.to(target)


def _timed_batches(trained: TrainedModel, seen: list[Batch]) -> Iterator[Batch]:
    """Yield validation samples until `ROUNDING_CHECK_S` has passed, and append them to `seen`."""
    validation = open_data(trained.recipe).validation
    deadline = time.monotonic() + ROUNDING_CHECK_S
    for batch in eval_batches(validation, 1, limit=trained.recipe.eval.samples or None):
        seen.append(batch)
        yield batch
        if time.monotonic() > deadline:
            return


def _save_preprocessor(trained: TrainedModel, folder: Path) -> bool:
    """Write the tokenizer or image processor that training used, and return whether there was one."""
    if saved_data_info(trained.run) is not None:
        return copy_preprocessor(trained.run, folder)
    preprocessor = open_data(trained.recipe).preprocessor
    if preprocessor is not None:
        preprocessor.save_pretrained(folder)
    return preprocessor is not None


def _copy_base_preprocessor(trained: TrainedModel, base: Path, folder: Path, notify: Notify) -> None:
    """Fall back to the pretrained model's files for a run whose samples were prepared in another way."""
    if trained.info.bytes_per_token == 1.0:
        notify("Note: This run was trained on raw bytes, so the export has no tokenizer.")
    elif copy_files(hub.matching_files(base, hub.PREPROCESSING_FILES), base, folder):
        notify("Note: Copied the base model's tokenizer or image processor. Check that it matches your training data.")
