"""Run torchvision's random transforms with one seed per sample. Importing this module requires torchvision."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from PIL import Image
from torch.overrides import TorchFunctionMode
from torchvision import transforms  # pyright: ignore[reportMissingImports]


class _OwnGenerator(TorchFunctionMode):
    """Makes this thread draw from its own generator, instead of sharing the global one with dropout."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._generator = torch.Generator().manual_seed(seed)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        extra = {"generator": self._generator} if func in (torch.rand, torch.randint) else {}
        return func(*args, **(kwargs or {}), **extra)


def trivial_augment(pixels: np.ndarray, seed: int) -> np.ndarray:
    """Apply one random operation of a random strength to uint8 pixels [H, W] or [H, W, C]."""
    is_gray = pixels.ndim == 3 and pixels.shape[2] == 1
    picture = Image.fromarray(np.ascontiguousarray(pixels[..., 0] if is_gray else pixels))
    with _OwnGenerator(seed):
        return np.asarray(transforms.TrivialAugmentWide(interpolation=transforms.InterpolationMode.BILINEAR)(picture))
