"""Rounding statistics of a layer's operands, with normal values, outliers and overflows."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from trainingkit.precision.matmuls import FORMATS
from trainingkit.precision.operands import UNKNOWN, OperandSamples, RoundingStats
from trainingkit.precision.policies import MIN_GAIN


def layer_stats(channel: float = 1.0, *, of: str = "x", name: str = "fp8", value: float = 1.0) -> RoundingStats:
    """Return a layer's rounding statistics after scaling a channel of `of` by `channel` and one input by `value`."""
    torch.manual_seed(0)
    layer, x, g = nn.Linear(128, 256), torch.randn(512, 128), torch.randn(512, 256)
    (x if of == "x" else g)[:, 5] *= channel
    x[3, 7] *= value
    samples, output = OperandSamples(), layer(x)
    samples.watch(layer, x, output)
    output.backward(g)
    return samples.rounding_stats([layer], [FORMATS[name]])[0][0]


def test_measured_snr_matches_the_format() -> None:
    assert layer_stats().snr_db == pytest.approx(31.5, abs=0.5)
    assert layer_stats(name="bf16").snr_db == pytest.approx(55.5, abs=0.5)
    assert layer_stats().overflow == 0.0


@pytest.mark.parametrize("operand", ["x", "g"])
def test_snr_falls_below_its_threshold_before_gradient_gain_does(operand: str) -> None:
    for channel in (1e2, 1e3, 3e3, 1e4, 1e5):
        found = layer_stats(channel, of=operand)
        if found.snr_db < 27:
            break
    assert found.snr_db < 27
    assert found.gain > MIN_GAIN


def test_out_of_range_and_nan_values_count_as_overflow() -> None:
    assert layer_stats(1e6, name="fp16").overflow > 0.0
    assert layer_stats(1e6, name="bf16").overflow == 0.0
    assert layer_stats(value=float("nan")).overflow == 1.0


def test_unused_layer_has_unknown_statistics() -> None:
    assert OperandSamples().rounding_stats([nn.Linear(2, 2)], [FORMATS["fp8"]]) == [[UNKNOWN]]
