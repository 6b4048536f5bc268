"""Open weight files, and map their tensor names to a model's, on every supported safetensors and transformers.

transformers 5 renames and fuses tensors by the rules in `core_model_loading`. Version 4 only renames them.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import safetensors

from trainingkit.compat.transformers import set_weight_conversions
from trainingkit.compat.versions import minor_release


class LoadedName(NamedTuple):
    """The model's name for a checkpoint's tensor, and whether loading fuses or splits that tensor."""

    name: str
    is_converted: bool


def open_weights(path: Path) -> Any:
    """Open a safetensors file. From safetensors 0.8, this avoids mapping the whole file."""
    if minor_release(vars(safetensors)["__version__"]) < (0, 8):
        return safetensors.safe_open(path, framework="pt")
    return safetensors.safe_open(path, framework="pt", backend="pread")


def tensor_names(file: Any) -> list[str]:
    """Return the names in an open file, in the order of their offsets if safetensors can tell it."""
    return getattr(file, "offset_keys", file.keys)()


def loaded_names(model: Any, stored: Sequence[str], state: Mapping[str, Any]) -> dict[str, LoadedName]:
    """Return where `from_pretrained` puts each stored tensor, and make the model remember the conversions used."""
    if not _has_conversion_rules():
        return _names_in_version_4(model, stored, state)
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key

    rules = get_model_conversion_mapping(model)
    renamings = [rule for rule in rules if isinstance(rule, WeightRenaming)]
    converters = [rule for rule in rules if isinstance(rule, WeightConverter)]
    names = {}
    for key in stored:
        name, pattern = rename_source_key(key, renamings, converters, model.base_model_prefix, state)
        names[key] = LoadedName(name, pattern is not None)
    # Early releases of version 5 do not record which rules matched.
    set_weight_conversions(model, [rule for rule in rules if not hasattr(rule, "was_used") or rule.was_used()])
    return names


def revert_conversions(model: Any, tensors: dict[str, Any]) -> dict[str, Any]:
    """Undo the renaming and fusing that transformers applies when it loads a checkpoint."""
    if not _has_conversion_rules():
        return tensors  # Version 4 also loads tensors under the model's own names.
    from transformers.core_model_loading import revert_weight_conversion

    return revert_weight_conversion(model, tensors)


def with_shapes(model: Any, names: Sequence[str], files: Sequence[Path]) -> list[tuple[str, Any, Any]]:
    """Add the stored and the expected shape to each mismatched key, which transformers 4 reports only by name."""
    stored = {}
    for path in files:
        with open_weights(path) as file:
            stored |= {key: file.get_slice(key).get_shape() for key in tensor_names(file)}
    state = model.state_dict(keep_vars=True)
    shapes = {loaded.name: stored[key] for key, loaded in loaded_names(model, list(stored), state).items()}
    return [(name, shapes[name], state[name].shape) for name in names]


def _has_conversion_rules() -> bool:
    return importlib.util.find_spec("transformers.core_model_loading") is not None


def _names_in_version_4(model: Any, stored: Sequence[str], state: Mapping[str, Any]) -> dict[str, LoadedName]:
    prefix = f"{model.base_model_prefix}."
    names = {}
    for key, name in model._get_key_renaming_mapping(stored, model._checkpoint_conversion_mapping).items():
        candidates = (name, prefix + name, name.removeprefix(prefix))
        names[key] = LoadedName(next((each for each in candidates if each in state), name), is_converted=False)
    return names
