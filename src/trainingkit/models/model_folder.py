"""The folder of a transformers model: locate it, read its configuration, and verify its weight files."""

from __future__ import annotations

import contextlib
import hashlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

from trainingkit.compat.transformers import hide_torchao_import_warnings
from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, ModelError
from trainingkit.core.files import cache_folder, write_atomic
from trainingkit.core.textfile import LFS_REMEDY, is_lfs_pointer_file
from trainingkit.core.units import format_bytes, format_names

WEIGHTS_FILE = "model.safetensors"
WEIGHTS_INDEX = "model.safetensors.index.json"
PICKLE_FILES = ("pytorch_model.bin", "pytorch_model.bin.index.json")
ADAPTER_WEIGHTS = "adapter_model.safetensors"
WEIGHT_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".h5", ".msgpack", ".gguf", ".ot"}
PARTIAL_DOWNLOAD_SUFFIXES = {".incomplete", ".part", ".partial", ".crdownload", ".download", ".aria2", ".tmp"}
MAX_HEADER_BYTES = 100 * 10**6
"""The largest header, in bytes, that the safetensors format allows."""
FROM_SCRATCH_HINT = "or set model.from_scratch = true to begin with random weights"
PRETRAINING_LR = "trainingkit_pretraining_lr"
"""The key in config.json from which the default learning rates of a fine-tune follow."""


def model_files(path: Path, revision: str | None, files: tuple[str, ...]) -> Path:
    """Resolve `model.path` with `hub.resolve`, and report failures as ModelError like other missing models."""
    with _as_model_error():
        return hub.resolve(path, revision=revision, files=files, field="model.path").path


def download_absent_shards(path: Path, folder: Path) -> None:
    """Download the missing weight shards of a partly cached Hub model, and print the progress."""
    files = hub.absent_shards(path, folder)
    for index, file in enumerate(files):
        left = format_bytes(sum(each.size for each in files[index:]))
        sys.stderr.write(f"Downloading missing weight file {index + 1} of {len(files)} of {path} ({left} left).\n")
        with _as_model_error():
            file.download()


@contextlib.contextmanager
def _as_model_error() -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        raise ModelError(
            error.problem, field=error.field, found=error.found, expected=error.expected, next_step=error.next_step
        ) from error


def model_folder(path: Path, revision: str | None = None) -> Path:
    """Return the local folder for a model folder, a file inside one, or a Hub name. Weights are not downloaded.

    Raises:
        ModelError: If the folder has no config.json, or a Hub name cannot be resolved.
    """
    folder = model_files(path, revision, hub.METADATA_FILES)
    if folder.is_file() and (folder.parent / "config.json").is_file():
        folder = folder.parent
    if (folder / "config.json").is_file():
        return folder
    is_adapter = (folder / "adapter_config.json").is_file()
    raise ModelError(
        "The model folder has no config.json." if folder.exists() else "There is no such model folder.",
        field="model.path",
        found=str(path),
        expected="a folder with the config.json of a transformers model, or a Hub name (OWNER/NAME)",
        next_step=f"This is an adapter. Pass its base model as --model, and add --set lora.adapter={path}."
        if is_adapter
        else "Check the path.",
    )


def config_folder(text: str) -> Path:
    """Return a model folder in the cache that holds only a config.json with this text."""
    folder = cache_folder("configs") / hashlib.sha256(text.encode()).hexdigest()[:32]
    try:
        if not (folder / "config.json").is_file():
            folder.mkdir(parents=True, exist_ok=True)
            write_atomic(folder / "config.json", text)
    except OSError as error:
        raise ModelError(
            f"The model's configuration cannot be cached: {error.strerror}.",
            field="model.config",
            found=str(folder),
            next_step="Set XDG_CACHE_HOME to a writable folder.",
        ) from error
    return folder.absolute()


def read_config(folder: Path) -> Any:
    """Load the folder's config.json as a transformers configuration.

    Raises:
        ModelError: If transformers cannot load it.
    """
    hide_torchao_import_warnings()
    from transformers import AutoConfig

    try:
        return AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    except (ValueError, OSError, KeyError) as error:
        if "trust_remote_code" in str(error):
            raise ModelError(
                "The model needs its own Python code, which TrainingKit does not run.",
                field="model.path",
                found=str(folder),
                expected="an architecture that this version of transformers implements",
                next_step="Choose another model, or load this one in your own script and use `trainingkit.attach`.",
            ) from error
        raise ModelError(
            f"config.json cannot be used: {error}",
            field="model.path",
            found=str(folder),
            expected="a configuration that this version of transformers knows",
            next_step="Save the model again with transformers' save_pretrained.",
        ) from error


def bitsandbytes_format(folder: Path) -> str | None:
    """Return "nf4", "fp4" or "int8" if bitsandbytes quantized the checkpoint. This does not import transformers."""
    try:
        settings = json.loads((folder / "config.json").read_bytes())["quantization_config"]
        if settings.get("load_in_4bit"):
            return settings.get("bnb_4bit_quant_type", "fp4")
        return "int8" if settings.get("load_in_8bit") else None
    except OSError, ValueError, KeyError, TypeError, AttributeError:  # `read_config` reports a damaged file.
        return None


def recorded_pretraining_lr(folder: Path) -> float:
    """Return `PRETRAINING_LR` from config.json, or 0 if it has no valid one. This does not import transformers."""
    try:
        rate = json.loads((folder / "config.json").read_bytes())[PRETRAINING_LR]
        return rate if 0 < rate < 1 else 0.0
    except OSError, ValueError, KeyError, TypeError:
        return 0.0


def mask_token(folder: Path, config: Any, vocab_size: int | None, *, bytes_are_tokens: bool) -> int:
    """Return the tokenizer's mask token id, or else the first id that the data does not use.

    Args:
        vocab_size: The vocabulary size of the data.
        bytes_are_tokens: Whether the data consists of raw bytes, so that the folder's tokenizer does not apply.

    Raises:
        ModelError: If no id is available.
    """
    from transformers import AutoTokenizer

    if not bytes_are_tokens:
        try:
            mask_id = AutoTokenizer.from_pretrained(
                folder, local_files_only=True, trust_remote_code=False
            ).mask_token_id
        except Exception:  # the tokenizer is missing, or unknown to this version of transformers
            mask_id = None
        if mask_id is not None and mask_id < config.vocab_size:
            return int(mask_id)
    if vocab_size is not None and vocab_size < config.vocab_size:
        return vocab_size
    raise ModelError(
        "Masked language modeling needs a mask token, and this model has none.",
        field="model.path",
        found=f"{folder} without a tokenizer that has a mask token; the data use all {config.vocab_size} tokens",
        expected="the model's tokenizer beside config.json, or a vocab_size above that of the data",
        next_step="Copy the tokenizer's files into the folder, or raise vocab_size in config.json.",
    )


def check_weights(folder: Path) -> None:
    """Check that the folder has complete weights.

    Raises:
        ModelError: If weights are absent, partly missing, truncated, git-lfs pointers, pickled, or have unsupported
            names.
    """
    if (folder / WEIGHTS_INDEX).is_file():
        _check_index(folder)
    elif (folder / WEIGHTS_FILE).is_file():
        check_weight_file(folder / WEIGHTS_FILE)
    else:
        _refuse_without_weights(folder)


def weight_files(folder: Path) -> list[Path]:
    """Return the files that transformers would load from a folder that has weights."""
    return [folder / name for name in ([WEIGHTS_FILE] if (folder / WEIGHTS_FILE).is_file() else _shard_names(folder))]


def _shard_names(folder: Path) -> list[str]:
    return sorted(set(json.loads((folder / WEIGHTS_INDEX).read_text(encoding="utf-8-sig"))["weight_map"].values()))


def _check_index(folder: Path) -> None:
    try:
        names = _shard_names(folder)
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        problem = "a git-lfs pointer" if is_lfs_pointer_file(folder / WEIGHTS_INDEX) else "not a list of weights"
        raise _incomplete_error(folder / WEIGHTS_INDEX, problem) from error
    # A received model must not make this host train on its other weights.
    if outside := [name for name in names if ".." in Path(name).parts or Path(name).is_absolute()]:
        raise _incomplete_error(folder / WEIGHTS_INDEX, f"files outside the model's folder: {format_names(outside, 3)}")
    missing = [name for name in names if not (folder / name).is_file()]
    if missing:
        problem = f"{len(missing)} of {len(names)} files of weights are missing: {format_names(missing, 3)}"
        raise _incomplete_error(folder, problem)
    for name in names:
        check_weight_file(folder / name)


def check_weight_file(path: Path) -> None:
    """Check that a safetensors file has exactly the size that its header declares."""
    if is_lfs_pointer_file(path):
        raise _incomplete_error(path, "a git-lfs pointer, not the weights themselves")
    size = path.stat().st_size
    try:
        with open(path, "rb") as handle:
            length = int.from_bytes(handle.read(8), "little")
            header = json.loads(handle.read(length)) if 0 < length <= min(size - 8, MAX_HEADER_BYTES) else None
        if header is not None:
            ends = [entry["data_offsets"][1] for name, entry in header.items() if name != "__metadata__"]
            if size == 8 + length + max(ends, default=0):
                return
    except OSError, ValueError, KeyError, TypeError, IndexError, AttributeError:
        pass
    raise _incomplete_error(path, f"{size} bytes, cut off or damaged")


def _refuse_without_weights(folder: Path) -> NoReturn:
    """Raise a ModelError that says what the folder has in place of weights that can be loaded."""
    names = sorted(path.name for path in folder.iterdir() if path.is_file())
    pickled = next((name for name in PICKLE_FILES if name in names), None)
    if pickled is not None:
        raise ModelError(
            "The model's weights are pickled, and pickle files are not loaded.",
            field="model.path",
            found=str(folder / pickled),
            expected=WEIGHTS_FILE,
            next_step="Load and save it with transformers once, or set model.from_scratch = true for random weights.",
        )
    if ADAPTER_WEIGHTS in names:
        raise ModelError(
            "This folder holds an adapter, not the whole model.",
            field="model.path",
            found=str(folder / ADAPTER_WEIGHTS),
            expected=WEIGHTS_FILE,
            next_step=f"Merge it with peft (merge_and_unload, then save_pretrained), {FROM_SCRATCH_HINT}.",
        )
    others = [name for name in names if {suffix.lower() for suffix in Path(name).suffixes} & WEIGHT_SUFFIXES]
    others += [name for name in names if Path(name).suffix.lower() in PARTIAL_DOWNLOAD_SUFFIXES and name not in others]
    if others:
        raise _incomplete_error(folder, f"{format_names(others, 3)}, without {WEIGHTS_FILE} or {WEIGHTS_INDEX}")
    raise ModelError(
        "The model folder has no weights.",
        field="model.path",
        found=f"{folder}, with {format_names(names, 4)}",
        expected=f"{WEIGHTS_FILE}, or {WEIGHTS_INDEX} with all files that it names",
        next_step=f"Finish the download, use the pretrain recipe, {FROM_SCRATCH_HINT}.",
    )


def _incomplete_error(path: Path, problem: str) -> ModelError:
    remedy = LFS_REMEDY if "git-lfs" in problem else "Fetch the missing files again"
    return ModelError(
        "The model's weights are not complete.",
        field="model.path",
        found=f"{path}: {problem}",
        expected=f"{WEIGHTS_FILE}, or {WEIGHTS_INDEX} with all files that it names",
        next_step=f"{remedy}, {FROM_SCRATCH_HINT}.",
    )
