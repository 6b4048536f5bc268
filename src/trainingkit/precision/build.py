"""Build a loop's `ComputePrecision` from the [precision] section and the capabilities of its devices.

A run writes its per-layer formats to `precision.json`, from which another run can start.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from trainingkit.core.errors import ConfigError
from trainingkit.core.files import write_atomic
from trainingkit.models.quantization import QuantizedLinear
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.matmuls import FORMATS, FormatOption, available_formats, fp8_option
from trainingkit.precision.override import FormatOverride
from trainingkit.precision.policies import LossRatePolicy, MaxReduce, MeasuredPolicy, hidden_linear_layers
from trainingkit.precision.section import PrecisionSection

POLICY_FILE_VERSION = 1
EXPECTED_FILE = "the precision.json of a run whose precision.compute was 'auto'"

WITHOUT_BF16 = ["fp16", "fp32"]
"""The formats of GPUs such as the T4 and V100."""


def build_compute(
    section: PrecisionSection,
    default: str,
    device: torch.device,
    model: nn.Module,
    *,
    max_reduce: MaxReduce,
    gather: Callable[[Any], list[Any]],
    resumed: bool = False,
    offers: list[Any] | None = None,
) -> ComputePrecision:
    """Set up mixed precision for `model`. All ranks must call this together.

    Args:
        default: The default compute format.
        gather: All-gathers one value per rank.
        resumed: Whether the formats will come from a snapshot, in which case the policy file may be missing.
        offers: The `ComputePrecision.offers` of a run that this rank joins. They decide instead of the gathered ones.

    Raises:
        ConfigError: If the device lacks the requested format, or the policy file cannot be read.
    """
    compute = partial(ComputePrecision, default, device, model, weights=section.weights)
    if section.compute == "loss-rate":
        return compute(policy=LossRatePolicy(section.loss_rate, max_reduce=max_reduce))
    if section.compute == "fp8":
        option = fp8_option(device, emulate=section.emulate)
        overrides = {
            name: FormatOverride(layer, device)
            for name, layer in hidden_linear_layers(model).items()
            if option.is_faster(layer)
        }
        for each in overrides.values():
            each.product = option.product
        return compute(overrides=overrides)
    if section.compute != "auto":  # Hosts may differ in whether they set bf16 or fp32.
        return compute(offers=offers or _distinct(gather([[default], []])))
    initial = _initial_formats(section.policy, gather, resumed=resumed) if section.policy is not None else {}
    options = available_formats(device, default, emulate=section.emulate, fp8=section.fp8)
    formats = [option.format for option in options]
    layers: dict[str, nn.Module] = dict(hidden_linear_layers(model))
    heads: dict[str, nn.Module] = {}
    if formats == WITHOUT_BF16 and default == "fp32":
        layers |= {name: each for name, each in model.named_modules() if isinstance(each, QuantizedLinear)}
        heads = _frozen_heads(model)
    offers = offers or _distinct(gather([formats, list(layers)]))
    offers = [offer for offer in offers if offer[0] == WITHOUT_BF16] or offers
    shared = offers[0][0]
    if default == "fp16" and shared != WITHOUT_BF16:  # The run that this rank joins has no loss scale.
        compute = partial(ComputePrecision, "fp32", device, model, weights=section.weights)
    if len(shared) == 1 or any(rank_formats != shared for rank_formats, _ in offers):
        return compute(offers=offers)
    if formats != shared:
        # Keep the default format, but run the policy without layers, to share its collectives and the loss scale.
        options, layers, heads = [FormatOption(name) for name in shared], {}, {}
        default = "fp16" if shared == WITHOUT_BF16 and section.auto_fp16 else "fp32"
    names = list(dict.fromkeys(name for _, rank_layers in offers for name in rank_layers))
    overrides = {name: FormatOverride(layer, device) for name, layer in layers.items()}
    policy = MeasuredPolicy(
        overrides,
        options,
        default,
        max_reduce=max_reduce,
        least_db=section.least_db,
        names=names,
        initial=initial,
    )
    fixed = {name: FormatOverride(layer, device) for name, layer in heads.items()}
    for each in fixed.values():
        each.always_fp16 = True
    return compute(overrides=overrides | fixed, policy=policy, offers=offers)


def loses_fp16(own: list[Any], offers: list[Any]) -> bool:
    """Return whether joining a run forces a rank from fp16 to fp32. Both arguments are `ComputePrecision.offers`."""
    alone, in_run = (any(formats == WITHOUT_BF16 for formats, _ in each) for each in (own, offers))
    return alone and not in_run


def _distinct(offers: list[Any]) -> list[Any]:
    return [offer for index, offer in enumerate(offers) if offer not in offers[:index]]


def _frozen_heads(model: Any) -> dict[str, nn.Module]:
    """Return a language model's frozen output head by name. Its rounding error is not measured."""
    head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
    layer = getattr(head, "original_module", head)  # peft wraps a head of which some rows are trained.
    if not isinstance(layer, nn.Linear) or layer.weight.requires_grad:
        return {}
    return {name: each for name, each in model.named_modules() if each is head}


def _initial_formats(path: Path, gather: Callable[[Any], list[Any]], *, resumed: bool) -> dict[str, str]:
    """Return the formats in rank 0's policy file. Other hosts may lack the file or have a different one."""
    formats: dict[str, str] | ConfigError = {}
    if path.exists() or not resumed:
        try:
            formats = read_formats(path)
        except ConfigError as error:
            formats = error
    first = gather(formats)[0]
    if isinstance(first, ConfigError):
        raise first
    return first


def write_formats(path: Path, formats: Mapping[str, str]) -> None:
    """Write the formats by layer name."""
    content = {"version": POLICY_FILE_VERSION, "formats": dict(sorted(formats.items()))}
    write_atomic(path, json.dumps(content, indent=1) + "\n")


def read_formats(path: Path) -> dict[str, str]:
    """Read the formats by layer name.

    Raises:
        ConfigError: If the file is missing or is not a policy file.
    """
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else f"invalid JSON: {error}"
        raise _policy_file_error(f"{path} ({reason})") from error
    if not isinstance(content, dict) or not isinstance(content.get("formats"), dict):
        raise _policy_file_error(f"{path}, without formats")
    if content.get("version") != POLICY_FILE_VERSION:
        raise _policy_file_error(f"{path} of version {content.get('version')!r}", f"version {POLICY_FILE_VERSION}")
    wrong = next((f"{name} = {each!r}" for name, each in content["formats"].items() if each not in FORMATS), None)
    if wrong is not None:
        raise _policy_file_error(f"{path}, with {wrong}", "one of " + ", ".join(FORMATS))
    return content["formats"]


def _policy_file_error(found: str, expected: str = EXPECTED_FILE) -> ConfigError:
    return ConfigError(
        "The precision policy file cannot be read.",
        field="precision.policy",
        found=found,
        expected=expected,
        next_step="Name a valid policy file, or remove the setting to measure the formats from scratch.",
    )
