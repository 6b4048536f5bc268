"""Check that all ranks have the same version, settings, model configuration and data.

Without this check, ranks with different settings crash inside a collective or silently train different models.
"""

from __future__ import annotations

import hashlib
import json
import socket
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from trainingkit.cluster.messages import all_gather_json
from trainingkit.config.local_settings import HOST_KEYS, covered_by, flatten, input_paths, setting_of
from trainingkit.config.recipe import KitConfig, Recipe, resolved_text
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.core.version import __version__
from trainingkit.sync.control import detect_lost_peers

_COMPARED_BY_CONTENT = (
    "model.path",
    "model.revision",
    "lora.adapter",
    "lora.adapter_revision",
    "data.path",
    "data.extra_paths",
    "data.sources",
    "data.revision",
    "data.validation_revision",
    "data.validation_path",
    "data.tokenizer",
    "data.tokenizer_revision",
    "data.chat_template",
    "data.chat_template_revision",
    "phase.run",
)
_MODEL_CONFIG_METADATA = ("_name_or_path", "transformers_version", "dtype", "torch_dtype")
_OPTIMIZER_IMPLEMENTATION = ("params", "param_names", "foreach", "fused", "capturable")
_ADVICE = {
    "version": "Install the same version of TrainingKit on all hosts.",
    "torch": "Install the same build of PyTorch on all hosts, because NCCL connects them.",
    "data": "Copy the same data to all hosts. To train on different data on each, add --set data.per_host=true.",
    "train_dataset": "Copy the same data to all hosts, or send it with --share. Give every random split a seed.",
    "eval_dataset": "Copy the same data to all hosts, or send it with --share. Give every random split a seed.",
    "id2label": "Give all hosts the same labels, and number them in a fixed order, for example with `sorted`.",
    "run ID": "The run folders hold different runs. Join with --folder PATH, naming the right folder or a new one.",
    "tokenizer": "Use the same tokenizer and chat template on all hosts.",
}
_MORE_KEYS_SHOWN = 5


def settings_fingerprint(config: KitConfig) -> dict[str, Any]:
    """Return the version and the settings that must be equal on all ranks."""
    table = tomllib.loads(resolved_text(config))
    settings = flatten(table) | {setting_of(key): path.name for key, path in input_paths(table).items()}
    for key in ("precision.policy", "sync.replay"):
        if key in settings:
            settings[key] = Path(settings[key]).name
    if config.precision.compute in ("bf16", "fp32"):  # neither scales the loss, so hosts may choose by hardware
        settings["precision.compute"] = "bf16 or fp32"
    exempt = [*HOST_KEYS, *_COMPARED_BY_CONTENT]
    if not isinstance(config, Recipe) and config.precision.weights != "bf16":
        exempt.append("run.seed")  # a script orders its own data; only stochastic rounding needs a common seed
    return {"version": __version__} | {key: value for key, value in settings.items() if not covered_by(key, exempt)}


def optimizer_fingerprint(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the class and the numeric hyperparameters of a script's optimizer."""
    fingerprint: dict[str, Any] = {"optimizer": type(optimizer).__name__}
    for index, group in enumerate(optimizer.param_groups):
        for key, value in group.items():
            numbers = value if isinstance(value, (tuple, list)) else [value]
            if key not in _OPTIMIZER_IMPLEMENTATION and all(isinstance(each, (int, float)) for each in numbers):
                fingerprint[f"optimizer.param_groups[{index}].{key}"] = value
    return fingerprint


def inputs_fingerprint(recipe: Recipe, info: DataInfo) -> dict[str, Any]:
    """Describe the content of the model configuration, tokenizer and data, independently of their paths."""
    fingerprint: dict[str, Any] = {}
    folder = recipe.model_section().pretrained_folder()
    if folder is not None:
        config = json.loads((folder / "config.json").read_bytes())
        fingerprint = {
            f"{key} in the model's config.json": value
            for key, value in config.items()
            if key not in _MODEL_CONFIG_METADATA
        }
    fingerprint["tokenizer"] = info.tokenizer_sha256
    if not recipe.data_section().per_host:
        # The digest of Python data covers the path of its source file, and not the samples.
        digest = "" if "ref" in recipe.data else f", SHA-256 {info.sha256[:16]}"
        fingerprint["data"] = f"{info.train_samples} + {info.validation_samples} samples{digest}"
    for name in ("objective", "vocab_size", "classes", "label_names", "image_shape"):
        fingerprint[f"the data's {name}"] = getattr(info, name)
    return fingerprint


def check_ranks_agree(fingerprint: Mapping[str, Any], group: dist.ProcessGroup | None) -> None:
    """Compare every rank's fingerprint with that of rank 0. If they are equal, only digests are sent.

    Raises:
        ConfigError: On all ranks, naming the first host and key that differ.
    """
    with detect_lost_peers():  # a rank that could not open its data never arrives
        digests = all_gather_json(hashlib.sha256(_to_canonical_json(fingerprint).encode()).hexdigest(), group)
    if len(set(digests)) == 1:
        return
    gathered = all_gather_json([socket.gethostname(), fingerprint], group)
    hosts = [f"{host} (rank {rank})" for rank, (host, _) in enumerate(gathered)]
    compare_fingerprints(hosts, [each for _, each in gathered])


def compare_fingerprints(hosts: Sequence[str], fingerprints: Sequence[Mapping[str, Any]]) -> None:
    """Raise `ConfigError` naming the first host and key that differ from the first host's fingerprint."""
    expected = fingerprints[0]
    for host, fingerprint in zip(hosts, fingerprints, strict=True):
        keys = [
            key
            for key in {**expected, **fingerprint}
            if _to_canonical_json(expected.get(key)) != _to_canonical_json(fingerprint.get(key))
        ]
        if keys:
            key, *more = keys
            also = f" Also different: {', '.join(more[:_MORE_KEYS_SHOWN])}." if more else ""
            raise ConfigError(
                f"{host} and {hosts[0]} differ in {key}.{also}",
                field=key,
                found=f"{fingerprint.get(key)!r:.200} on {host}",
                expected=f"{expected.get(key)!r:.200}, as on {hosts[0]}",
                next_step=_ADVICE.get(key, "Use the same value on all hosts, then start again."),
            )


def _to_canonical_json(value: Any) -> str:
    return json.dumps(value, sort_keys=True)
