"""Resolve a preset in `presets.toml`, a `config.json`, a model folder or a module to a model shape."""

from __future__ import annotations

import json
import re
import tomllib
from functools import lru_cache
from importlib import resources
from pathlib import Path
from typing import Any

from trainingkit.core.errors import ModelError
from trainingkit.core.files import user_path
from trainingkit.core.textfile import read_text
from trainingkit.core.units import report_reading
from trainingkit.planner.models.huggingface import from_config
from trainingkit.planner.models.shapes import ConvNet, Transformer
from trainingkit.planner.spelling import correct_spelling

IGNORED_WORDS = {"meta", "instruct", "chat", "it", "hf", "pt"}
"""Words in a model name that indicate its publisher or training and do not affect its shape."""
_WORD = re.compile(r"\d+(?:\.\d+)?(?:x\d+(?:\.\d+)?)?[bmkt](?![a-z0-9])|\d+(?:\.\d+)?|[a-z]+")

_HUB = re.compile(r"(?:https?://)?(?:www\.)?(?:huggingface\.co|hf\.co)/([^/\s]+/[^/\s?#]+).*")
_HUB_NAME = re.compile(r"(?:[\w.-]+/)?[\w.-]+")


def find_model(source: Any) -> Transformer | ConvNet:
    """Return the model shape that `source` describes.

    Args:
        source: A shape, a preset's name or Hugging Face Hub name, the path of a `config.json` or its folder, or an
            object whose `config` has `to_dict`. The last covers transformers models, including those on the meta
            device, and does not import PyTorch.

    Raises:
        ModelError: If `source` is none of these. The message explains how to download a `config.json`.
    """
    if isinstance(source, (Transformer, ConvNet)):
        return source
    as_dict = getattr(getattr(source, "config", None), "to_dict", None)
    if as_dict is not None:
        return from_config(type(source).__name__, as_dict() | _architectures(source))
    text = str(source)
    path = user_path(text)
    exact = preset(text)
    if exact is not None:
        return exact
    if path.exists():
        return _read_config_file(path)
    name = match_preset(_strip_hub_url(text))
    if name is None:
        raise _unknown_model_error(text)
    report_reading(text, name)
    shape = preset(name)
    assert shape is not None
    return shape


def _architectures(source: Any) -> dict[str, Any]:
    """Take `architectures` from the module's class, because its config may name a different head."""
    kinds = [kind.__name__ for kind in type(source).__mro__ if kind.__module__.startswith("transformers.models.")]
    return {"architectures": kinds[:1]} if kinds else {}


def _strip_hub_url(text: str) -> str:
    """Strip the Hub's URL prefix from `text`."""
    match = _HUB.fullmatch(text.strip())
    return match[1] if match else text


def _read_config_file(path: Path) -> Transformer | ConvNet:
    file = path / "config.json" if path.is_dir() else path
    try:
        values = json.loads(read_text(file, field="--model"))
        if not isinstance(values, dict):
            raise ValueError("it is not a JSON object")
    except (OSError, ValueError, RecursionError) as error:
        nested = isinstance(error, RecursionError)
        raise ModelError(
            "This file is not a model's configuration.",
            field="--model",
            found=f"{file}: {'tables nested too deeply' if nested else error}",
            expected="the config.json of a Hugging Face model",
            next_step="Choose another file, or a preset: " + ", ".join(preset_names()),
        ) from error
    return from_config(file.resolve().parent.name or file.stem, values)


def _unknown_model_error(text: str) -> ModelError:
    close, hub = correct_spelling(text, preset_names()), _strip_hub_url(text)
    folder = hub.rpartition("/")[2]
    repo = hub if "/" in hub else f"ORGANIZATION/{hub}"
    fetch = f"Fetch its config.json: hf download {repo} config.json --local-dir {folder}; then use --model {folder}."
    return ModelError(
        f"There is no model called {text!r}.",
        field="--model",
        found=repr(text),
        expected="a config.json, its folder, or one of " + ", ".join(preset_names()),
        next_step=f"Did you mean {close!r}?"
        if close
        else fetch
        if _HUB_NAME.fullmatch(hub) and not hub.endswith(".json")
        else "Choose one of these, or write the path of a config.json.",
    )


@lru_cache(maxsize=1)
def _presets() -> dict[str, dict[str, Any]]:
    text = resources.files("trainingkit.planner.models").joinpath("presets.toml").read_text(encoding="utf-8")
    return tomllib.loads(text)


@lru_cache(maxsize=1)
def _presets_by_words() -> dict[tuple[str, ...], str]:
    return {
        _name_words(called): name for name, values in _presets().items() for called in (name, *values.get("also", ()))
    }


def preset_names() -> list[str]:
    """Return the sorted preset names."""
    return sorted(_presets())


def match_preset(name: str) -> str | None:
    """Return the preset that matches a name or Hub name, or None.

    All words and numbers must match, except those that do not affect the shape, such as "Instruct".
    """
    return _presets_by_words().get(_name_words(name.rpartition("/")[2]))


def preset(name: str) -> Transformer | ConvNet | None:
    """Return the shape of the preset `name`, or None."""
    if name not in _presets():
        return None
    values = {key: value for key, value in _presets()[name].items() if key != "also"}
    if "model_type" in values:
        return from_config(name, values)
    if "depth" in values:
        return ConvNet(name=name, **values)
    model_type = values.pop("runs_as")
    return Transformer(name=name, model_type=model_type, **{"kv_heads": values["heads"], **values})


def _name_words(name: str) -> tuple[str, ...]:
    """Split a model name into words for preset lookup. A final "base" is dropped after a number ("Qwen3-8B-Base")."""
    words = tuple(word for word in _WORD.findall(name.lower()) if word not in IGNORED_WORDS)
    return words[:-1] if words[-1:] == ("base",) and any(word[0].isdigit() for word in words) else words
