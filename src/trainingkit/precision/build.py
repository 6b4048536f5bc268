"""Build a loop's `ComputePrecision` from the [precision] section and the capabilities of its devices."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from trainingkit.core.errors import ConfigError
from trainingkit.models.quantization import QuantizedLinear
from trainingkit.precision.by_loss_rate import LossRatePolicy
from trainingkit.precision.by_measurement import MeasuredPolicy, hidden_linear_layers
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.device_formats import FormatOption, available_formats, fp8_option
from trainingkit.precision.override import FormatOverride
from trainingkit.precision.policy import MaxReduce
from trainingkit.precision.policy_file import read_formats
from trainingkit.precision.section import PrecisionSection

WITHOUT_BF16 = ["fp16", "fp32"]
"""The formats of GPUs such as the T4 and V100."""


def build_compute(
    section: PrecisionSection,
    usual: str,
    device: torch.device,
    model: nn.Module,
    *,
    worst: MaxReduce,
    gather: Callable[[Any], list[Any]],
    resumed: bool = False,
) -> ComputePrecision:
    """Set up mixed precision for `model`. All ranks must call this together.

    Args:
        usual: The default compute format.
        gather: All-gathers one value per rank.
        resumed: Whether the formats will come from a snapshot, in which case the policy file may be missing.

    Raises:
        ConfigError: If the device lacks the requested format, or the policy file cannot be read.
    """
    compute = partial(ComputePrecision, usual, device, model, weights=section.weights)
    if section.compute == "loss-rate":
        return compute(policy=LossRatePolicy(section.loss_rate, worst=worst))
    if section.compute == "fp8":
        option = fp8_option(device, emulate=section.emulate)
        own = {
            name: FormatOverride(layer, device)
            for name, layer in hidden_linear_layers(model).items()
            if option.is_faster(layer)
        }
        for each in own.values():
            each.product = option.product
        return compute(own=own)
    if section.compute != "auto":
        return compute()
    begin = _initial_formats(section.policy, gather, resumed=resumed) if section.policy is not None else {}
    known = available_formats(device, usual, emulate=section.emulate, fp8=section.fp8)
    formats = [option.format for option in known]
    layers: dict[str, nn.Module] = dict(hidden_linear_layers(model))
    heads: dict[str, nn.Module] = {}
    if formats == WITHOUT_BF16 and section.fp16_base:
        layers |= {name: each for name, each in model.named_modules() if isinstance(each, QuantizedLinear)}
        heads = _frozen_heads(model)
    offers = gather([formats, list(layers)])
    if any(rank_formats == WITHOUT_BF16 for rank_formats, _ in offers):
        # Newer GPUs keep their default format. They run the policy without layers, to share the loss scale.
        offers = [offer for offer in offers if offer[0] == WITHOUT_BF16]
        if formats != WITHOUT_BF16:
            known, layers, usual = [FormatOption(name) for name in WITHOUT_BF16], {}, "fp32"
    if len(known) == 1 or any(rank_formats != offers[0][0] for rank_formats, _ in offers):
        return compute(peers_use_low_precision=any(rank_formats != ["fp32"] for rank_formats, _ in offers))
    names = dict.fromkeys(name for _, rank_layers in offers for name in rank_layers)
    own = {name: FormatOverride(layer, device) for name, layer in layers.items()}
    policy = MeasuredPolicy(own, known, usual, worst=worst, least_db=section.least_db, names=list(names), begin=begin)
    fixed = {name: FormatOverride(layer, device) for name, layer in heads.items()}
    for each in fixed.values():
        each.always_fp16 = True
    return compute(own=own | fixed, policy=policy)


def _frozen_heads(model: Any) -> dict[str, nn.Module]:
    """Return a language model's frozen output head by name. It cannot be measured, as its logits may never exist."""
    head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
    layer = getattr(head, "original_module", head)  # peft wraps a head of which some rows are trained.
    if not isinstance(layer, nn.Linear) or layer.weight.requires_grad:
        return {}
    return {name: each for name, each in model.named_modules() if each is head}


def _initial_formats(path: Path, gather: Callable[[Any], list[Any]], *, resumed: bool) -> dict[str, str]:
    """Return the formats in rank 0's policy file. Other hosts may lack the file or have a different one."""
    found: dict[str, str] | ConfigError = {}
    if path.exists() or not resumed:
        try:
            found = read_formats(path)
        except ConfigError as error:
            found = error
    first = gather(found)[0]
    if isinstance(first, ConfigError):
        raise first
    return first
