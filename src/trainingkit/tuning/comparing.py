"""Measure the error of a result against a reference.

A tensor's error is relative to its norm, or to 1% of the total norm if that is larger. Without this floor, a gradient
that consists only of rounding noise would fail the comparison.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch.utils._pytree import tree_flatten

NORM_FLOOR_FRACTION = 0.01


def max_relative_error(found: Any, reference: Any) -> float:
    """Return the largest relative error of a tensor in `found` against `reference`, or 0 if they are bitwise equal.

    The error is infinite if the structures differ, or if only one of two values is finite.
    """
    (values, structure), (expected, expected_structure) = tree_flatten(found), tree_flatten(reference)
    if structure != expected_structure:
        return math.inf
    floats = [each.double().norm().item() for each in expected if _is_float(each)]
    min_norm = NORM_FLOOR_FRACTION * math.hypot(*floats)
    return max((_relative_error(*pair, min_norm) for pair in zip(values, expected, strict=True)), default=0.0)


def _is_float(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.is_floating_point()


def _relative_error(value: Any, expected_value: Any, min_norm: float) -> float:
    if not (isinstance(value, torch.Tensor) and isinstance(expected_value, torch.Tensor)):
        return 0.0 if type(value) is type(expected_value) and value == expected_value else math.inf
    value, expected_value = value.detach().cpu(), expected_value.detach().cpu()
    if value.shape != expected_value.shape or value.dtype != expected_value.dtype:
        return math.inf
    if torch.equal(_bits(value), _bits(expected_value)):
        return 0.0
    if not expected_value.is_floating_point():
        return math.inf
    distance = (value.double() - expected_value.double()).norm().item()
    norm = max(expected_value.double().norm().item(), min_norm)
    if not math.isfinite(distance):
        return math.inf
    return max(distance / norm, math.ulp(0.0)) if norm else math.inf


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.contiguous().reshape(-1).view(torch.uint8)
