"""Model the temporary copies that CPU convolutions make.

oneDNN groups channels by the vector width (nChw16c). Each convolution therefore copies its inputs into that layout and
its result back (ATen/native/mkldnn/Conv.cpp). The copies last for one operation only, but they add to the peak when
early layers have the largest tensors.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

MIN_CHANNELS = 4
"""Tensors with fewer channels, such as RGB images, are not copied."""


class ConvolutionCall(NamedTuple):
    """One oneDNN call: the sizes of its input copies, and its result, which briefly exists in both layouts."""

    inputs: Sequence[int]
    result: Tensor


def convolution_calls(func: Any, args: Sequence[Any], result: Any) -> list[ConvolutionCall]:
    """Return the oneDNN calls of an operation, or an empty list if it copies nothing."""
    if func is torch.ops.aten.convolution.default:
        image, weight = args[:2]
        return [ConvolutionCall(_copies(image, weight), result)] if _is_copied(image) else []
    if func is torch.ops.aten.convolution_backward.default:
        gradient, image, weight = args[:3]
        if not _is_copied(image):
            return []
        calls = [
            ConvolutionCall(_copies(gradient, weight), result[0]),
            ConvolutionCall(_copies(gradient, image), result[1]),
        ]
        return [each for each in calls if each.result is not None]
    return []


def _is_copied(image: Tensor) -> bool:
    """Return whether oneDNN reorders this input. Channels-last tensors are used in place."""
    return (
        image.device.type == "cpu"
        and image.dtype in (torch.float32, torch.bfloat16)
        and image.is_contiguous()
        and torch.backends.mkldnn.is_available()
    )


def _copies(*tensors: Tensor) -> list[int]:
    return [tensor.nbytes for tensor in tensors if tensor.shape[1] >= MIN_CHANNELS]
