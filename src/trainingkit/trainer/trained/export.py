"""Export a run as a transformers folder or a peft adapter: a copy of its base, with what training changed."""

from __future__ import annotations

import math
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn

from trainingkit.core import hub
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, ModelError, TrainingKitError
from trainingkit.core.files import user_path
from trainingkit.core.records import EvalRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes
from trainingkit.core.urls import is_url
from trainingkit.data.batch import Batch, eval_batches
from trainingkit.data.weighted_sources import named_paths
from trainingkit.models import export
from trainingkit.models import export_files as files
from trainingkit.models.context_length import declare_trained_length
from trainingkit.models.deferred import absent_files, materialize, replace_data, values_of
from trainingkit.models.export_shards import (
    BaseTensor,
    CheckpointLayout,
    fits_one_shard,
    match_checkpoint,
    save_model,
    save_weights,
)
from trainingkit.models.lora import remove_adapters
from trainingkit.models.model_folder import PRETRAINING_LR, check_weights, read_config
from trainingkit.models.quiet_loading import without_progress_bars
from trainingkit.tasks.chat_template import TEMPLATE_DATE
from trainingkit.trainer.evaluate import eval_limit
from trainingkit.trainer.setup.open_data import load_preprocessor, open_data, saved_data_info
from trainingkit.trainer.setup.run_data import open_run_data
from trainingkit.trainer.trained.load import TrainedModel
from trainingkit.trainer.trained.publish import write_model_card

ROUNDING_CHECK_S = 5.0
"""The rounding check takes no further validation samples after this many seconds."""

Notify = Callable[[str], object]
NOTABLE_LOSS_RATIO = 1.02
"""Rounding the weights is harmful if it raises the validation loss by more than this factor."""
NOTABLE_SHARE_OF_GAIN = 0.03
"""It is also harmful if the rise exceeds this share of what training gained, which is little in a short fine-tune."""
COMPARED_MATRICES = 8
"""The number of matrices that are compared with the base model's to see how much of their update survives rounding."""
OTHER_FILES_BYTES = 100_000_000
"""The disk space that is reserved for the tokenizer and the other files of an export."""
VLLM_MAX_RANK = 16
"""The default of vLLM's --max-lora-rank."""


class Exported(NamedTuple):
    """Whether an export is an adapter, and whether it is in fp32 because rounding would have harmed it."""

    is_adapter: bool
    is_widened: bool


def export_model(
    trained: TrainedModel, folder: Path, *, merge: bool, dtype: str, notify: Notify, may_widen: bool = True
) -> Exported:
    """Write the model with its base's other files and a model card. This modifies `trained.model`.

    Args:
        trained: The model to export, loaded with `deferred=True`.
        folder: An existing, empty folder.
        merge: Whether to merge LoRA adapters into the weights instead of saving them alone.
        dtype: "fp32", "bf16", "fp16", or "auto": each tensor's dtype in the base, or fp32 for an adapter or new model.
        notify: Receives messages for the user.
        may_widen: Whether "auto" means fp32 if rounding would undo a notable part of the training.

    Raises:
        ModelError: If the model needs fp32, and the disk has no room for that.
    """
    model: Any = trained.model
    recipe, section = trained.recipe, trained.recipe.model_section()
    export.check_exportable(model)
    base = section.pretrained_folder()
    unused = _unused_towers(model) if section.is_pretrained() else set()
    # The rounding check is faster if it need not read the weights for each sample.
    if fits_one_shard(model) and not absent_files(model.parameters()):
        materialize(model)
    if merge:
        model = _merge_adapters(trained, notify)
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
    layout = CheckpointLayout()
    if base is not None and not recipe.model.get("from_scratch") and not is_adapter:
        layout = _match_base(trained, base, notify)
        _restore_towers(model, layout, unused)
    forced = export.DTYPES.get(dtype)
    is_widened = False
    if forced or recipe.model["kind"] != "python":
        targets = {
            parameter: forced or layout.dtypes.get(name, layout.dtype)
            for name, parameter in model.named_parameters()
            if parameter.is_floating_point() and (parameter.requires_grad or not is_adapter)
        }
        free_bytes = shutil.disk_usage(folder).free if may_widen and not forced else None
        is_widened = _cast(trained, targets, layout, notify, free_bytes=free_bytes)
        forced = torch.float32 if is_widened else forced
    if recipe.model["kind"] != "python":
        export.restore_inference_config(model, base)

    tokenizer = run_preprocessor(trained)
    token_ids = _save_other_files(trained, tokenizer, folder, base, complete=not is_adapter, notify=notify)
    if is_adapter and recipe.lora.rank and base is not None:
        commit = section.hub_commit()
        name = str(recipe.model["path"] if commit or is_url(recipe.model["path"]) else base.resolve())
        export.save_adapter(model, folder, base_name=name, revision=commit)
    elif base is not None:
        _save_checkpoint(model, folder, base, layout, forced, token_ids, notify)
    elif recipe.model["kind"] == "python":
        materialize(model)
        with without_progress_bars():
            model.save_pretrained(folder)
    else:
        save_model(model, folder, notify)
    _complete_config(trained, folder, notify)
    for note in _save_generation_files(model, trained.info, tokenizer, folder, base, token_ids):
        notify(f"Note: {note}")
    write_model_card(trained, folder, is_adapter=is_adapter)
    return Exported(is_adapter, is_widened)


def _complete_config(trained: TrainedModel, folder: Path, notify: Notify) -> None:
    """Add to config.json what its readers need beyond the model's own settings."""
    recipe = trained.recipe
    # A user's function may have loaded pretrained weights.
    is_from_scratch = recipe.model["kind"] != "python" and not recipe.model_section().is_pretrained()
    if is_from_scratch:  # A fine-tune keeps the format in which its base was published.
        files.add_version_4_keys(folder / files.CONFIG)
    _record_pretraining_lr(trained, folder / files.CONFIG)
    _declare_context(trained, folder, notify, is_from_scratch=is_from_scratch)


def _declare_context(trained: TrainedModel, folder: Path, notify: Notify, *, is_from_scratch: bool) -> None:
    """Write the trained context length to config.json. An adapter has none, so say if it exceeds its base's."""
    config: Any = getattr(trained.model, "config", None)
    if not hasattr(config, "get_text_config"):  # A user's own class may have another kind of configuration.
        return
    recipe = trained.recipe
    seq_len = max(trained.info.seq_len or 0, recipe.phase.longest_seq_len or 0)
    if (folder / files.CONFIG).is_file():
        declare_trained_length(folder, config, seq_len, is_from_scratch=is_from_scratch)
        return
    declared = getattr(config.get_text_config(), "max_position_embeddings", None) or 0
    if 0 < declared < seq_len:
        notify(
            f"Note: The adapter was trained on up to {seq_len:,} tokens, but servers keep its base's context of "
            f"{declared:,}. For longer prompts, export with --merge."
        )


def _record_pretraining_lr(trained: TrainedModel, config: Path) -> None:
    """Add a pretraining run's AdamW learning rate to its config.json, so that a fine-tune can derive its own."""
    recipe = trained.recipe
    is_pretraining = recipe.data["kind"] == "corpus" and not recipe.model_section().is_pretrained()
    if is_pretraining and recipe.model["kind"] == "hf" and recipe.optimizer["kind"] in ("adamw", "muon"):
        rate = recipe.optimizer_section().model_dump()["lr"] / (recipe.phase.rate_share or 1)
        files.update_json(config, files.read_json(config) | {PRETRAINING_LR: rate})


def run_preprocessor(trained: TrainedModel) -> Any:
    """Return the tokenizer or image processor that training used, or None. A run without a saved one needs its data."""
    if saved_data_info(trained.run) is None:
        return open_data(trained.recipe).preprocessor
    return load_preprocessor(trained.run)


def run_prompting(info: DataInfo, tokenizer: Any) -> files.Prompting:
    """Return how a run's model was prompted in training."""
    template = getattr(tokenizer, "chat_template", None)
    if not info.is_chat and info.objective != "sft":
        return files.Prompting()
    return files.Prompting(
        info.system_prompt,
        list(info.tools) or None,
        fixed_date="strftime_now" in str(template),
        question_format=info.question_format,
    )


def _save_generation_files(
    model: Any, info: DataInfo, tokenizer: Any, folder: Path, base: Path | None, token_ids: dict[str, int]
) -> list[str]:
    """Save the generation config and prompt format, and return warnings about what inference tools will ignore."""
    new_stops = files.save_generation_config(
        model, folder, base, end_of_turn_id=info.end_of_turn_id, end_of_call_id=info.end_of_call_id, token_ids=token_ids
    )
    if info.objective not in ("sft", "causal_lm"):
        return []
    prompting = run_prompting(info, tokenizer)
    prompting.save(folder)
    notes = list(_prompting_notes(prompting))
    if info.bytes_per_token and not info.is_chat and getattr(tokenizer, "chat_template", None):
        notes.append("The model was trained on plain text, but chat programs will apply the base's chat template.")
    if base is not None and (folder / export.ADAPTER_CONFIG).is_file():
        notes += _adapter_notes(folder, base, tokenizer, new_stops)
    return notes


def _prompting_notes(prompting: files.Prompting) -> Iterator[str]:
    """Yield what other programs must be told in order to prompt the model as it was trained."""
    if shared := ["system prompt"] * bool(prompting.system) + ["tools"] * bool(prompting.tools):
        yield (
            f"All training rows had the same {' and '.join(shared)}, now in {files.CHAT_CONFIG}. `trainingkit chat` "
            "reads that file. With transformers or a server, send the same with each request."
        )
    if prompting.question_format:
        yield f"Write questions as in training: {prompting.question_format!r}"
    if prompting.fixed_date:
        yield f"The chat template can print today's date. Training and `trainingkit chat` use {TEMPLATE_DATE:%Y-%m-%d}."


def _adapter_notes(folder: Path, base: Path, tokenizer: Any, new_stops: list[int]) -> Iterator[str]:
    """Yield warnings about adapter features that vLLM rejects, and about tokenizer changes that servers ignore."""
    config = files.read_json(folder / export.ADAPTER_CONFIG)
    features = {"trainable_token_indices": "trained token rows", "use_dora": "DoRA", "modules_to_save": "whole layers"}
    if refused := [name for key, name in features.items() if config.get(key)]:
        yield f"vLLM cannot load an adapter with {' and '.join(refused)}. For vLLM, export with --merge."
    elif config.get("r", 0) > VLLM_MAX_RANK:
        yield f"vLLM needs --max-lora-rank of at least {config['r']} for this adapter."
    changed = ["stop tokens"] if new_stops else []
    if tokenizer is not None and hub.matching_files(base, ["tokenizer*.json"]):
        original = files.load_tokenizer(base)
        changed += ["chat template"] * (original.chat_template != tokenizer.chat_template)
        changed += ["vocabulary"] * (len(original) != len(tokenizer))
    if changed:
        yield (
            f"Training changed the {' and the '.join(changed)}, but programs that add an adapter to a base model keep "
            "those of the base. Load the tokenizer and the generation config from this folder, or export with --merge."
        )


def is_rounding_notable(run: RunFolder, step: int, *, exact: float, rounded: float) -> bool:
    """Return whether rounding notably raises the validation loss, relative to `exact` or to the gain from training."""
    records, _ = read_records(run.metrics(0))
    evals = [each for each in records if isinstance(each, EvalRecord) and each.step <= step]
    losses = {each.step: loss for each in evals if isinstance(loss := each.metrics.get("loss"), float)}
    gain = losses[min(losses)] - losses[max(losses)] if losses else 0.0
    return rounded > NOTABLE_LOSS_RATIO * exact or 0 < NOTABLE_SHARE_OF_GAIN * gain < rounded - exact


def _merge_adapters(trained: TrainedModel, notify: Notify) -> Any:
    model: Any = trained.model
    if trained.recipe.lora.rank:
        # Merging in fp32 leaves all rounding to `_cast`, which measures it.
        remove_adapters(model.float(), merge=True)
    elif hasattr(model, "merge_and_unload"):
        return model.merge_and_unload()
    else:
        notify("Note: This run has no adapters, so --merge changes nothing.")
    return model


def _match_base(trained: TrainedModel, base: Path, notify: Notify) -> CheckpointLayout:
    """Map the model's tensors to the base model's checkpoint, which may be missing if all weights were trained."""
    try:
        trained.recipe.model_section().download()
        check_weights(base)
    except ModelError:
        notify("Note: The base model's weights are not available, so the export has only the trained model's tensors.")
        dtype = read_config(base).dtype
        return CheckpointLayout(dtype=dtype if dtype in export.DTYPES.values() else torch.float32)
    layout = match_checkpoint(trained.model, base, files.read_json(base / files.CONFIG))
    if layout.omitted:
        notify(f"Note: {len(layout.omitted)} tensors of the base do not fit the export, such as {layout.omitted[0]}.")
    return layout


def _unused_towers(model: Any) -> set[int]:
    """Return the ids of the frozen parameters without adapters that lie outside a multimodal model's language model."""
    if model.config.get_text_config() is model.config or model.config.is_encoder_decoder or not model.can_generate():
        return set()
    used = [model.get_decoder(), model.get_output_embeddings()]
    used += [module for module in model.modules() if hasattr(module, "base_layer")]
    frozen = {id(parameter) for parameter in model.parameters() if not parameter.requires_grad}
    return frozen - {id(parameter) for module in used if module is not None for parameter in module.parameters()}


def _restore_towers(model: Any, layout: CheckpointLayout, unused: set[int]) -> None:
    """Reload the `unused` parameters from the base model, because training may have rounded them to bf16 or 4 bits."""
    for name, parameter in model.named_parameters():
        source = layout.sources.get(name)
        if id(parameter) in unused and source is not None and source.dtype and source.shape == parameter.shape:
            replace_data(parameter, source.deferred())


def _cast(
    trained: TrainedModel,
    targets: dict[nn.Parameter, torch.dtype],
    layout: CheckpointLayout,
    notify: Notify,
    *,
    free_bytes: int | None,
) -> bool:
    """Convert each parameter to its dtype, or all to fp32 if rounding is harmful. Return True in the second case.

    Args:
        free_bytes: The disk space that an fp32 model may take, or None if the dtypes are fixed.
    """
    lossy = (
        dtype
        for p, dtype in targets.items()
        if dtype not in (p.dtype, torch.float32) and not torch.equal(p.data.to(dtype).to(p.dtype), p.data)
    )
    if (first := next(lossy, None)) is not None:
        name = export.dtype_name(first)
        notify(f"Measuring the effect of rounding the weights to {name}; --dtype fp32 keeps them exact.")
        trained.model.float()
        exact = {p: p.data for p in targets if free_bytes is not None}  # Those of a large model are still on disk.
        if _round_and_compare(trained, targets, layout, notify):
            if free_bytes is not None:
                needed = 4 * sum(math.prod(each.shape) for each in (*targets, *layout.copied))
                _require_space(needed + OTHER_FILES_BYTES, free_bytes, name)
                for parameter, values in exact.items():
                    parameter.data = values
                notify(
                    f"Writing fp32 ({format_bytes(needed)}), because {name} would undo a notable part of the training. "
                    f"Load the model in fp32 too. For half the size, pass --dtype {name}."
                )
                return True
            adapter = ", or export the adapter without --merge" if trained.recipe.lora.rank and layout.sources else ""
            notify(
                "Warning: Rounding has undone a notable part of the training. Export with --dtype fp32 and load the "
                f"model in fp32{adapter}."
            )
    for parameter, dtype in targets.items():
        parameter.data = parameter.data.to(dtype)
    return False


def _require_space(needed_bytes: int, free_bytes: int, narrow_dtype: str) -> None:
    if needed_bytes > free_bytes:
        raise ModelError(
            f"The disk has too little space for fp32, and {narrow_dtype} would undo a notable part of the training.",
            field="--output",
            found=f"{format_bytes(free_bytes)} free",
            expected=format_bytes(needed_bytes),
            next_step=f"Free up disk space, or choose another disk. To accept the loss, pass --dtype {narrow_dtype}.",
        )


def _round_and_compare(
    trained: TrainedModel, targets: dict[nn.Parameter, torch.dtype], layout: CheckpointLayout, notify: Notify
) -> bool:
    """Round fp32 parameters, report the effect on the update and the loss, and return whether it is notable."""
    sources = {p: layout.originals[name] for name, p in trained.model.named_parameters() if name in layout.originals}
    batches: list[Batch] = []
    before = None
    erased = _lost_update_fraction(targets, sources)
    is_notable = erased > NOTABLE_SHARE_OF_GAIN
    if is_notable:
        notify(f"Rounding erases {erased:.0%} of the change from the base model, in a sample of the weights.")
    notify("Evaluating the exact weights (1 of 2)")
    try:
        before, _ = trained.evaluate(_timed_batches(trained, batches), fp32=True)
    except TrainingKitError as error:
        notify(f"The effect on the validation loss was not measured: {error.text()}")
    for dtype in set(targets.values()) - {torch.float32}:
        export.round_parameters([p for p in targets if targets[p] == dtype], export.dtype_name(dtype))
    if before is not None:
        notify("Evaluating the rounded weights (2 of 2)")
        after, count = trained.evaluate(batches, fp32=True)
        available = trained.info.validation_samples
        total = min(available, eval_limit(trained.recipe, trained.info, trained.model) or available)
        samples = f"{count} samples" if count >= total else f"only {count} of the run's {total} samples (to save time)"
        losses = f"{before['loss']:.4f} exact, {after['loss']:.4f} rounded"
        notify(f"Validation loss on {samples}, computed without mixed precision: {losses}.")
        is_notable |= is_rounding_notable(trained.run, trained.step, exact=before["loss"], rounded=after["loss"])
    return is_notable


def _lost_update_fraction(targets: dict[nn.Parameter, torch.dtype], sources: dict[nn.Parameter, BaseTensor]) -> float:
    """Return the fraction of the weight update u lost to rounding: 1 - <r, u> / <u, u>, for the rounded update r."""
    matrices = [
        p for p in targets if p.dim() == 2 and p in sources and sources[p].dtype and sources[p].shape == p.shape
    ]
    kept, total, compared = 0.0, 0.0, 0
    for parameter in sorted(matrices, key=torch.numel):
        values, start = values_of(parameter), sources[parameter].read()
        update = values - start
        kept += ((values.to(targets[parameter]).float() - start) * update).sum().item()
        total += update.square().sum().item()
        compared += bool(update.any())
        if compared == COMPARED_MATRICES:
            break
    return 1 - kept / total if total else 0.0


def _timed_batches(trained: TrainedModel, seen: list[Batch]) -> Iterator[Batch]:
    """Yield validation samples until `ROUNDING_CHECK_S` has passed, and append them to `seen`."""
    validation = open_run_data(trained.recipe, trained.run).validation
    deadline = time.monotonic() + ROUNDING_CHECK_S
    for batch in eval_batches(validation, 1, limit=eval_limit(trained.recipe, trained.info, trained.model)):
        seen.append(batch)
        yield batch
        if time.monotonic() > deadline:
            return


def _save_checkpoint(
    model: Any,
    folder: Path,
    base: Path,
    layout: CheckpointLayout,
    forced: torch.dtype | None,
    token_ids: dict[str, int],
    notify: Notify,
) -> None:
    """Write the weights and config.json of a model whose configuration came from `base`."""
    for name, buffer in model.named_buffers():
        if name in layout.dtypes and buffer.is_floating_point():
            buffer.data = buffer.data.to(layout.dtypes[name] if forced is None else buffer.dtype)
    save_weights(model, folder, layout, notify, dtype=forced)
    dtype = forced or (None if layout.dtypes else layout.dtype)
    name = dtype and str(dtype).removeprefix("torch.")
    files.save_config(
        model, base, folder / files.CONFIG, keeps_class=layout.keeps_class, dtype=name, token_ids=token_ids
    )


def _save_other_files(
    trained: TrainedModel, preprocessor: Any, folder: Path, base: Path | None, *, complete: bool, notify: Notify
) -> dict[str, int]:
    """Write the tokenizer, the processors and, for a `complete` model, the base's license and other files.

    Returns:
        Settings such as `eos_token_id` for the special tokens that the recipe replaced.
    """
    recipe, section = trained.recipe, trained.recipe.model_section()
    if base is not None:
        if complete and section.is_pretrained() and (commit := section.hub_commit()):
            files.download_other_files(str(recipe.model["path"]), commit, base, notify)
        others = files.other_files(base, exclude=[folder, trained.run.root, *_data_paths(trained)])
        if not complete or not section.is_pretrained():
            terms = ("LICEN", "NOTICE", "README") if section.is_pretrained() else ()
            others = [path for path in others if "processor" in path.name or path.name.upper().startswith(terms)]
        files.copy_files(others, base, folder)
        if (folder / files.CARD).is_file():
            (folder / files.CARD).replace(folder / files.BASE_CARD)
    if hasattr(preprocessor, "get_vocab"):
        source = _tokenizer_folder(trained, base)
        return files.save_tokenizer(preprocessor, source, folder, has_config=complete and source == base)
    if preprocessor is not None:
        # Without a task, training did not use the base's processor, so none of its settings may remain.
        files.save_image_processor(preprocessor, base if trained.info.objective else None, folder, has_config=complete)
    elif base is not None and trained.info.bytes_per_token == 1.0:
        notify("Note: This run was trained on raw bytes, so the export has no tokenizer.")
    elif base is not None and hub.matching_files(base, hub.PREPROCESSING_FILES):
        files.copy_files(hub.matching_files(base, files.TOKENIZER_FILES), base, folder)
        notify("Note: Copied the base model's tokenizer or image processor. Check that it matches your training data.")
    return {}


def _data_paths(trained: TrainedModel) -> list[Path]:
    """Return the run's local data files, which must not be exported even if they lie in the base's folder."""
    paths = [user_path(name).absolute() for name in named_paths(trained.recipe.data)]
    return [*paths, *(match for path in paths if path.name for match in path.parent.glob(path.name))]


def _tokenizer_folder(trained: TrainedModel, base: Path | None) -> Path | None:
    """Return the folder that the run's tokenizer was loaded from, or None if it is no longer available."""
    data = trained.recipe.data
    if data.get("kind") != "auto" or not data.get("tokenizer"):
        return base
    try:
        return hub.resolve(data["tokenizer"], field="data.tokenizer", revision=data.get("tokenizer_revision")).path
    except ConfigError:
        return None
