"""A rank that joins a run takes part in the same collectives as the members, whatever its device supports."""

from __future__ import annotations

import itertools
from typing import Any
from unittest import mock

import torch
from torch import nn

from trainingkit.precision import build
from trainingkit.precision.matmuls import FormatOption
from trainingkit.precision.section import PrecisionSection

DEVICES = {
    "bf16": ("bf16", ["bf16", "fp32"]),
    "t4": ("fp16", ["fp16", "fp32"]),
    "t4 from fp32": ("fp32", ["fp16", "fp32"]),
    "plain": ("fp32", ["fp32"]),
}


def negotiate_precision(
    device: str, peers: list[Any], offers: list[Any] | None = None, compute: str = "auto"
) -> tuple[Any, Any]:
    """Build a rank's precision. Return the offers, and its collective sizes and flags, which must match its peers'."""
    default, formats = DEVICES[device]
    model, reduce = nn.Sequential(*(nn.Linear(2, 2) for _ in range(3))), mock.Mock(side_effect=list)
    section, cpu = PrecisionSection.model_validate({"compute": compute}), torch.device("cpu")
    with mock.patch.object(build, "available_formats", return_value=[FormatOption(name) for name in formats]):
        built = build.build_compute(
            section, default, cpu, model, max_reduce=reduce, gather=lambda own: [own, *peers], offers=offers
        )
    built.after_step(1.0, committed=True)
    lengths = [len(call.args[0]) for call in reduce.call_args_list]
    return built.offers, (lengths, built.needs_scaling, built.uses_low_precision)


def test_joining_rank_adopts_the_precision_behavior_of_existing_ranks() -> None:
    for first, second, joiner in itertools.product(DEVICES, repeat=3):
        offers, expected = negotiate_precision(first, negotiate_precision(second, [])[0])
        assert negotiate_precision(joiner, [], offers) == (offers, expected), (first, second, joiner)
        is_only_t4 = "t4" in joiner and "t4" not in first + second
        assert build.loses_fp16(negotiate_precision(joiner, [])[0], offers) == is_only_t4, (first, second, joiner)


def test_mixed_bf16_and_fp32_ranks_both_enable_the_fp32_retry() -> None:
    offers, expected = negotiate_precision("bf16", [], compute="bf16")
    assert negotiate_precision("plain", offers, compute="fp32")[1] == expected == ([], False, True)
