"""Verify the weight files of a transformers folder before loading them."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

from trainingkit.core.errors import ModelError
from trainingkit.core.textfile import NEXT_STEP, is_pointer_file

SINGLE = "model.safetensors"
INDEX = "model.safetensors.index.json"
PICKLED = ("pytorch_model.bin", "pytorch_model.bin.index.json")
ADAPTER = "adapter_model.safetensors"
OTHER_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".h5", ".msgpack", ".gguf", ".ot"}
PARTIAL_DOWNLOAD_SUFFIXES = {".incomplete", ".part", ".partial", ".crdownload", ".download", ".aria2", ".tmp"}
MAX_HEADER_BYTES = 100 * 10**6
"""The largest header, in bytes, that the safetensors format allows."""
FROM_SCRATCH_HINT = "or set model.from_scratch = true to begin with random weights"


def has_weights(folder: Path) -> bool:
    """Return True if the folder has complete weights, or False if it has no weight files at all.

    Raises:
        ModelError: If weights are partly missing, truncated, git-lfs pointers, pickled, or have unsupported names.
    """
    if (folder / INDEX).is_file():
        _check_index(folder)
    elif (folder / SINGLE).is_file():
        check_weight_file(folder / SINGLE)
    else:
        _check_no_unsupported_weights(folder)
        return False
    return True


def weight_files(folder: Path) -> list[Path]:
    """Return the files that transformers would load from a folder that has weights."""
    return [folder / name for name in ([SINGLE] if (folder / SINGLE).is_file() else _indexed_names(folder))]


def _indexed_names(folder: Path) -> list[str]:
    return sorted(set(json.loads((folder / INDEX).read_text(encoding="utf-8-sig"))["weight_map"].values()))


def _check_index(folder: Path) -> None:
    try:
        names = _indexed_names(folder)
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        pointer = is_pointer_file(folder / INDEX)
        raise _incomplete_error(folder / INDEX, "a git-lfs pointer" if pointer else "not a list of weights") from error
    missing = [name for name in names if not (folder / name).is_file()]
    if missing:
        raise _incomplete_error(
            folder, f"{len(missing)} of {len(names)} files of weights are missing: {_abbreviate(missing)}"
        )
    for name in names:
        check_weight_file(folder / name)


def check_weight_file(path: Path) -> None:
    """Check that a safetensors file has exactly the size that its header declares."""
    if is_pointer_file(path):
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
    except (OSError, ValueError, KeyError, TypeError, IndexError, AttributeError):
        pass
    raise _incomplete_error(path, f"{size} bytes, cut off or damaged")


def _check_no_unsupported_weights(folder: Path) -> None:
    """Raise ModelError if the folder has weights only in a form that cannot be loaded."""
    names = sorted(path.name for path in folder.iterdir() if path.is_file())
    pickled = next((name for name in PICKLED if name in names), None)
    if pickled is not None:
        raise ModelError(
            "The model's weights are pickled, and pickle files are not loaded.",
            field="model.path",
            found=str(folder / pickled),
            expected=SINGLE,
            next_step="Load and save it with transformers once, or set model.from_scratch = true for random weights.",
        )
    if ADAPTER in names:
        raise ModelError(
            "This folder holds an adapter, not the whole model.",
            field="model.path",
            found=str(folder / ADAPTER),
            expected=SINGLE,
            next_step=f"Merge it with peft (merge_and_unload, then save_pretrained), {FROM_SCRATCH_HINT}.",
        )
    others = [name for name in names if {suffix.lower() for suffix in Path(name).suffixes} & OTHER_SUFFIXES]
    others += [name for name in names if Path(name).suffix.lower() in PARTIAL_DOWNLOAD_SUFFIXES and name not in others]
    if others:
        raise _incomplete_error(folder, f"{_abbreviate(others)}, without {SINGLE} or {INDEX}")


def _incomplete_error(path: Path, what: str) -> ModelError:
    fetch = NEXT_STEP if "git-lfs" in what else "Fetch the missing files again"
    return ModelError(
        "The model's weights are not complete.",
        field="model.path",
        found=f"{path}: {what}",
        expected=f"{SINGLE}, or {INDEX} with all files that it names",
        next_step=f"{fetch}, {FROM_SCRATCH_HINT}.",
    )


def _abbreviate(names: Iterable[str], shown: int = 3) -> str:
    every = list(names)
    return ", ".join(every[:shown]) + (f" and {len(every) - shown} more" if len(every) > shown else "")
