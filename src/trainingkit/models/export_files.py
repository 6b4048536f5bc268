"""Copy a base model's small files into an export, and patch only what training changed.

`save_pretrained` of transformers 5 rewrites these files. transformers 4, and the servers and converters that are built
on it, then misread them: a missing `rope_theta`, for example, silently becomes 10,000.
"""

from __future__ import annotations

import copy
import json
import shutil
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath
from typing import Any

from pydantic import TypeAdapter

from trainingkit.core import hub
from trainingkit.core.errors import ModelError
from trainingkit.core.logging import LOG
from trainingkit.models.config_changes import rope_table
from trainingkit.models.model_folder import PARTIAL_DOWNLOAD_SUFFIXES, WEIGHT_SUFFIXES, read_config

CONFIG = "config.json"
GENERATION_CONFIG = "generation_config.json"
CHAT_CONFIG = "chat_config.json"
CARD = "README.md"
BASE_CARD = "README.base.md"
"""The base model's card, which may hold its terms of use."""
TOKENIZER_CONFIG = "tokenizer_config.json"
TEMPLATE_FILE = "chat_template.jinja"
TOKENIZER_FILES = (*(pattern for pattern in hub.PREPROCESSING_FILES if "processor" not in pattern), "tekken.json")
"""Patterns for the tokenizer and its chat templates."""

_SKIPPED_SUFFIXES = WEIGHT_SUFFIXES | PARTIAL_DOWNLOAD_SUFFIXES | {".onnx", ".onnx_data", ".tflite", ".npz", ".pkl"}
_DATA_SUFFIXES = {".jsonl", ".csv", ".tsv", ".parquet", ".arrow", ".zip", ".tar", ".gz", ".zst", ".log"}
_STALE = ("adapter_config.json", "model_config.json", "Modelfile", "trainer_state.json", "*_results.json", "*tfevents*")
"""Files that describe how the base was trained or converted, and would be wrong for the export."""
_TRAINED_KEYS = ("id2label", "label2id", "problem_type", "pad_token_id", "vocab_size", "tie_word_embeddings")
"""The settings in config.json that training can change."""
_ADDED_TOKEN_FLAGS = ("single_word", "lstrip", "rstrip", "normalized", "special")


@dataclass(frozen=True)
class Prompting:
    """The prompt settings from training that are not in the chat template. An export saves them in `CHAT_CONFIG`.

    Attributes:
        system, tools: The system prompt and the tool definitions that all training rows had.
        fixed_date: Whether the template prints a date, which was fixed in training.
        question_format: The format string that built the questions from columns.
    """

    system: str | None = None
    tools: list[Any] | None = None
    fixed_date: bool = False
    question_format: str | None = None

    def save(self, folder: Path) -> None:
        """Write the file, unless the template alone reproduces the prompts."""
        update_json(folder / CHAT_CONFIG, {key: value for key, value in asdict(self).items() if value})

    @staticmethod
    def load(folder: Path) -> Prompting:
        """Read the file, if there is one. Raise ModelError if it is damaged."""
        try:
            return TypeAdapter(Prompting).validate_python(read_json(folder / CHAT_CONFIG))
        except (ValueError, RecursionError) as error:
            raise ModelError(
                f"{CHAT_CONFIG} is damaged.", found=str(folder), next_step="Delete it, or export the run again."
            ) from error


def read_json(path: Path) -> dict[str, Any]:
    """Return a JSON object, or an empty one if the file does not exist."""
    return json.loads(path.read_text(encoding="utf-8-sig")) if path.is_file() else {}


def update_json(path: Path, values: dict[str, Any]) -> None:
    """Write `values` to a JSON file, unless the file already contains the same values."""
    if values != read_json(path):
        path.write_text(json.dumps(values, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def copy_files(files: list[Path], source: Path, target: Path) -> bool:
    """Copy files below `source` to the same relative paths below `target`, and return whether there were any."""
    for path in files:
        copied = target / path.relative_to(source)
        copied.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copied)
    return bool(files)


def other_files(base: Path, *, exclude: Iterable[Path] = ()) -> list[Path]:
    """Return the base model's files, except for weights, configuration, tokenizer and anything under `exclude`."""
    excluded = [path.resolve() for path in exclude if not base.resolve().is_relative_to(path.resolve())]
    paths = {path.relative_to(base).as_posix(): path for pattern in ("*", "*/*") for path in base.glob(pattern)}
    files = [paths[name] for name in _select_other_files(name for name, path in paths.items() if path.is_file())]
    return [path for path in files if not any(path.resolve().is_relative_to(other) for other in excluded)]


def download_other_files(name: str, commit: str, base: Path, notify: Callable[[str], object]) -> None:
    """Download a Hub model's auxiliary files, which training did not need, into its cached folder `base`."""
    from huggingface_hub import HfApi, hf_hub_download

    try:
        siblings = HfApi().model_info(name, revision=commit, timeout=hub.CACHED_TIMEOUT_S).siblings or []
        names = [file.rfilename for file in siblings]
        for file in (*_select_other_files(names), *(file for file in names if _matches(file, TOKENIZER_FILES))):
            if not (base / file).is_file():
                hf_hub_download(name, file, revision=commit)
    except Exception:  # The HTTP library and its exception types differ between huggingface_hub versions.
        notify(f"Note: Could not check the Hub for more files of {name}, such as its license. Cached files are used.")


def _select_other_files(names: Iterable[str]) -> list[str]:
    """Return the relative paths of auxiliary files, skipping subfolders that hold another model or a training run."""
    paths = [path for path in map(PurePosixPath, names) if not any(part.startswith(".") for part in path.parts)]
    weights = {path for path in paths if _SKIPPED_SUFFIXES & {suffix.lower() for suffix in path.suffixes}}
    skipped = {path.parts[0] for path in paths if path in weights or path.name in ("recipe.toml", "pyvenv.cfg")}
    return sorted(
        str(path)
        for path in paths
        if path.parts[0] not in (*skipped, "__pycache__")
        and len(path.parts) <= 2
        and path.suffix.lower() not in _DATA_SUFFIXES
        and not _matches(path.name, _STALE)
        and not _matches(str(path), (CONFIG, GENERATION_CONFIG, CHAT_CONFIG, *TOKENIZER_FILES))
    )


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch(name, pattern) and name.count("/") == pattern.count("/") for pattern in patterns)


def save_config(
    model: Any, base: Path, path: Path, *, keeps_class: bool, dtype: str | None, token_ids: dict[str, int]
) -> None:
    """Write the base model's config.json to `path`, with the settings that training changed.

    Args:
        keeps_class: Whether the weights are those of the class that the base names.
        dtype: PyTorch's name of the dtype that all weights were converted to, if they were.
        token_ids: Settings such as `eos_token_id` for the special tokens that the recipe replaced.
    """
    shutil.copyfile(base / CONFIG, path)
    values, before, after = read_json(path), read_config(base), model.config
    text_before, text_after = before.get_text_config(), after.get_text_config()
    nested = next(
        (values[key] for key in before.sub_configs if getattr(before, key) is text_before and key in values), None
    )
    if type(after) is not type(before) and not keeps_class:  # The new class takes only a part of the configuration.
        values = copy.deepcopy(nested or values) | {"model_type": after.model_type}
        before, nested = text_before, None
    for key in _TRAINED_KEYS:
        if type(after) is type(before):
            _update_changed_key(values, key, before, after)
        if text_before is not before:
            _update_changed_key(nested or values, key, text_before, text_after)
    for level in (values, nested or {}):
        level |= {key: id_ for key, id_ in token_ids.items() if key in level or level is (nested or values)}
        level.pop("quantization_config", None)
    if "vocab_size" in values and getattr(text_before, "vocab_size", None) == values["vocab_size"]:
        values["vocab_size"] = text_after.vocab_size
    if not keeps_class or not values.get("architectures"):
        values["architectures"] = [_class_name(model, before)]
    if dtype is not None and not _patch_dtype(values, dtype):
        values["torch_dtype"] = dtype
    update_json(path, values)


def _update_changed_key(values: dict[str, Any], key: str, before: Any, after: Any) -> None:
    value = getattr(after, key, None)
    if value != getattr(before, key, None):
        values[key if key in values else before.attribute_map.get(key, key)] = json.loads(json.dumps(value))
        if key == "id2label":
            values |= {name: len(after.id2label) for name in ("num_labels", "_num_labels") if name in values}


def _patch_dtype(values: dict[str, Any], dtype: str) -> bool:
    """Replace `dtype` and `torch_dtype` in a config dict, recursively. Return whether the top level had either."""
    for key, value in values.items():
        if key.endswith("_config") and isinstance(value, dict):
            _patch_dtype(value, dtype)
    keys = [key for key in ("dtype", "torch_dtype") if key in values]
    values |= dict.fromkeys(keys, dtype)
    return bool(keys)


def _class_name(model: Any, config: Any) -> str:
    """Return the model's class, or the class of the whole checkpoint if the model is only its language model."""
    from transformers.models.auto import modeling_auto as auto

    multimodal = auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES.get(config.model_type)
    return multimodal if multimodal and type(model.config) is not type(config) else type(model).__name__


def add_version_4_keys(path: Path) -> None:
    """Add the RoPE and dtype keys that transformers 4 expects to a config.json in the format of transformers 5."""
    values = read_json(path)
    for level in (values, values.get("text_config") or {}):
        rope = rope_table(level)
        level |= {key: rope[key] for key in ("rope_theta", "partial_rotary_factor") if key in rope}
        if rope.get("rope_type", "default") != "default":
            level["rope_scaling"] = rope  # It stays whole, because transformers 5 then reads only this table.
    if "dtype" in values:
        values["torch_dtype"] = values["dtype"]
    update_json(path, values)


def save_generation_config(
    model: Any,
    folder: Path,
    base: Path | None,
    *,
    end_of_turn_id: int | None,
    token_ids: dict[str, int] | None = None,
    end_of_call_id: int | None = None,
) -> list[int]:
    """Copy the base model's generation config, add the stop tokens of training, and return those that were new."""
    if getattr(model, "generation_config", None) is None:
        return []
    path = folder / GENERATION_CONFIG
    if base is not None and (base / GENERATION_CONFIG).is_file():
        shutil.copyfile(base / GENERATION_CONFIG, path)
    try:
        settings = read_json(path)
    except ValueError:  # transformers also ignores a damaged file.
        path.unlink()
        settings = {}
    if not settings:
        from transformers import GenerationConfig

        config = model.config if base is None else read_config(base)
        settings = json.loads(GenerationConfig.from_model_config(config).to_json_string())
    patched = settings | (token_ids or {})
    eos = settings.get("eos_token_id")
    stops = [eos] if isinstance(eos, int) else eos or []
    trained = dict.fromkeys((end_of_turn_id, end_of_call_id, (token_ids or {}).get("eos_token_id")))
    new = [id_ for id_ in trained if id_ is not None and id_ not in stops]
    if new or eos is not None:
        patched["eos_token_id"] = [*stops, *new] if new else eos
    if patched != settings:
        patched.pop("_from_model_config", None)
    if patched != settings or base is None:
        update_json(path, patched)
    return new


def load_tokenizer(folder: Path, config: Any = None) -> Any:
    """Load the tokenizer in a folder without running its code. `config` stands in for a missing config.json."""
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(folder, config=config, local_files_only=True, trust_remote_code=False)


def save_tokenizer(tokenizer: Any, source: Path | None, folder: Path, *, has_config: bool = True) -> dict[str, int]:
    """Write the `tokenizer` of a run as a patched copy of the files in `source`, which it was loaded from.

    If the copy does not tokenize alike, because those files have changed or are gone, the tokenizer is saved anew.

    Args:
        has_config: Whether the export gets the config.json of `source`, which can determine the tokenizer's class.

    Returns:
        Settings such as `eos_token_id` for the special tokens that differ from those in `source`.
    """
    token_ids: dict[str, int] = {}
    if source is not None and copy_files(hub.matching_files(source, TOKENIZER_FILES), source, folder):
        try:
            config = read_config(source) if (source / CONFIG).is_file() else None
            original = load_tokenizer(source, config)
            if has_config and _fingerprint(original) == _fingerprint(tokenizer):
                return {}
            _patch_added_tokens(folder, original, tokenizer)
            token_ids = _patch_special_tokens(folder, original, tokenizer)
            if original.chat_template != tokenizer.chat_template:
                _patch_chat_template(folder, tokenizer.chat_template)
            settings = read_json(folder / TOKENIZER_CONFIG)
            if not has_config and "tokenizer_class" not in settings:
                update_json(folder / TOKENIZER_CONFIG, settings | {"tokenizer_class": _tokenizer_class(original)})
            if _fingerprint(load_tokenizer(folder, config if has_config else None)) == _fingerprint(tokenizer):
                return token_ids
        except Exception as error:  # The tokenizers library raises plain Exception.
            LOG.debug("The tokenizer in %s cannot be copied: %s", source, error)
        for path in hub.matching_files(folder, TOKENIZER_FILES):
            path.unlink()
    tokenizer.save_pretrained(folder)
    settings = read_json(folder / TOKENIZER_CONFIG)
    if isinstance(settings.get("extra_special_tokens"), list):
        settings["additional_special_tokens"] = settings.pop("extra_special_tokens")
    settings["tokenizer_class"] = _tokenizer_class(tokenizer)
    settings = {key: value for key, value in settings.items() if key not in ("name_or_path", "is_local")}
    update_json(folder / TOKENIZER_CONFIG, {key: v for key, v in settings.items() if not key.endswith("_file")})
    return token_ids


def _tokenizer_class(tokenizer: Any) -> str:
    """Return the tokenizer's class by a name that transformers 4 also knows."""
    return type(tokenizer).__name__.replace("TokenizersBackend", "PreTrainedTokenizerFast")


def _fingerprint(tokenizer: Any) -> tuple[Any, ...]:
    added = {id_: (token.content, token.special) for id_, token in tokenizer.added_tokens_decoder.items()}
    probe = tokenizer(" A  probe,\n42 né. " + " ".join(content for content, _ in added.values()), verbose=False)
    return tokenizer.get_vocab(), added, _special_tokens(tokenizer), tokenizer.chat_template, probe["input_ids"]


def _special_tokens(tokenizer: Any) -> dict[str, str]:
    return {key: token for key, token in tokenizer.special_tokens_map.items() if isinstance(token, str)}


def _patch_added_tokens(folder: Path, original: Any, tokenizer: Any) -> None:
    """Write the complete list of added tokens to each tokenizer file, since a missing one would shift later ids."""
    known, added = original.added_tokens_decoder, tokenizer.added_tokens_decoder
    changed = {id_ for id_, token in added.items() if id_ not in known or known[id_].special != token.special}
    if not changed:
        return

    def completed(existing: dict[int, Any]) -> dict[int, Any]:
        new = {
            id_: {"content": token.content} | {flag: getattr(token, flag) for flag in _ADDED_TOKEN_FLAGS}
            for id_, token in added.items()
            if id_ in changed or id_ not in existing
        }
        return dict(sorted((existing | new).items()))

    backend, settings = read_json(folder / "tokenizer.json"), read_json(folder / TOKENIZER_CONFIG)
    if backend:
        tokens = completed({token["id"]: token for token in backend.get("added_tokens", [])})
        backend["added_tokens"] = [{"id": id_, **token} for id_, token in tokens.items()]
        update_json(folder / "tokenizer.json", backend)
    if "added_tokens_decoder" in settings or not backend:
        tokens = completed({int(id_): token for id_, token in settings.get("added_tokens_decoder", {}).items()})
        settings["added_tokens_decoder"] = {str(id_): token for id_, token in tokens.items()}
        update_json(folder / TOKENIZER_CONFIG, settings)
    if (path := folder / "added_tokens.json").is_file():
        update_json(path, read_json(path) | {added[id_].content: id_ for id_ in sorted(changed)})


def _patch_special_tokens(folder: Path, original: Any, tokenizer: Any) -> dict[str, int]:
    before = _special_tokens(original)
    changed = {key: token for key, token in _special_tokens(tokenizer).items() if token != before.get(key)}
    for path in (folder / TOKENIZER_CONFIG, *folder.glob("special_tokens_map.json")):
        update_json(path, read_json(path) | changed)
    named = changed.keys() & {"bos_token", "eos_token", "pad_token"}
    return {f"{key}_id": tokenizer.convert_tokens_to_ids(changed[key]) for key in sorted(named)}


def _patch_chat_template(folder: Path, template: str | dict[str, str] | None) -> None:
    """Replace the chat template in every file that holds one, because different tools read different files."""
    shutil.rmtree(folder / "additional_chat_templates", ignore_errors=True)
    settings = read_json(folder / TOKENIZER_CONFIG)
    jinja, legacy = folder / TEMPLATE_FILE, folder / "chat_template.json"
    default = template.get("default") if isinstance(template, dict) else template
    if isinstance(template, str) and jinja.is_file():
        jinja.write_bytes(template.encode())
    else:
        jinja.unlink(missing_ok=True)
    if isinstance(template, dict):
        settings["chat_template"] = [{"name": name, "template": text} for name, text in template.items()]
    elif template is None:
        settings.pop("chat_template", None)
    elif "chat_template" in settings or not jinja.is_file():
        settings["chat_template"] = template
    update_json(folder / TOKENIZER_CONFIG, settings)
    if default is None:
        legacy.unlink(missing_ok=True)
    elif legacy.is_file():
        update_json(legacy, {"chat_template": default})


def save_image_processor(processor: Any, base: Path | None, folder: Path, *, has_config: bool) -> None:
    """Update the exported image processor config with the settings that training overrode, such as the size."""
    path = folder / "preprocessor_config.json"
    if base is None or not path.is_file():
        processor.save_pretrained(folder)
        return
    before = json.loads(type(processor).from_pretrained(base, local_files_only=True).to_json_string())
    after = json.loads(processor.to_json_string())
    if not has_config and not read_json(path).keys() & {"image_processor_type", "feature_extractor_type"}:
        before.pop("image_processor_type", None)  # Without config.json, only this key identifies the class.
    update_json(path, read_json(path) | {key: value for key, value in after.items() if value != before.get(key)})
