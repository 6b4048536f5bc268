"""Random crops and horizontal flips of training images.

Small images are padded and cropped, as for CIFAR (He et al., "Deep Residual Learning for Image Recognition", 2016).
Larger ones get a random resized crop (Szegedy et al., "Going Deeper with Convolutions", 2015). The random numbers
depend only on a sample's index and epoch, so a sample is the same with any number of ranks, and after a resume.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

import numpy as np

from trainingkit.data.contract import Sample
from trainingkit.data.images.pixels import Normalizer, import_pillow

MAX_PADDED_SIDE = 64
"""Images of up to this height and width are shifted instead of being rescaled, which would blur them."""
SHIFT_SHARE = 1 / 8
MIN_AREA = 0.35
"""The smallest share of an image in a crop. ImageNet's 0.08 suits only runs of a hundred epochs."""
MAX_ASPECT_CHANGE = 4 / 3


@dataclass(frozen=True, eq=False)
class AugmentedImages:
    """Augments the samples that the training loader reads. `sample` returns them unchanged.

    Args:
        source: An image source with the method `original`.
        methods: Any of "crop" and "flip".
        shape: The (channels, height, width) of a sample.
    """

    source: Any
    methods: Collection[str]
    shape: tuple[int, int, int]
    normalizer: Normalizer

    def __len__(self) -> int:
        return len(self.source)

    def sample(self, index: int) -> Sample:
        """Return a sample without augmentation."""
        return self.source.sample(index)

    def sample_in_epoch(self, index: int, epoch: int) -> Sample:
        """Return a sample with a new crop and flip in each epoch."""
        return self.normalizer.sample(*self.augmented(index, self.shape[0], epoch))

    def original(self, index: int, channels: int) -> tuple[np.ndarray, int]:
        """Return the source's uint8 pixels and the label."""
        return self.source.original(index, channels)

    def augmented(self, index: int, channels: int, epoch: int) -> tuple[np.ndarray, int]:
        """Return the augmented uint8 pixels, as [H, W, C] in the size of `shape`, and the label."""
        pixels, label = self.source.original(index, channels)
        pixels = np.atleast_3d(pixels)
        _, height, width = self.shape
        generator = np.random.default_rng([epoch, index])
        is_small = max(height, width) <= MAX_PADDED_SIDE

        if "crop" in self.methods and not is_small:
            pixels = _crop(pixels, generator)
        pixels = _resize(pixels, height, width)
        if "crop" in self.methods and is_small:
            pixels = _shift(pixels, generator)
        if "flip" in self.methods and generator.random() < 0.5:
            pixels = pixels[:, ::-1]
        return pixels, label


def _crop(pixels: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    height, width, _ = pixels.shape
    area = generator.uniform(MIN_AREA, 1.0)
    aspect = MAX_ASPECT_CHANGE ** generator.uniform(-1.0, 1.0)
    crop_height = min(height, math.ceil(height * math.sqrt(area / aspect)))
    crop_width = min(width, math.ceil(width * math.sqrt(area * aspect)))
    return _random_window(pixels, crop_height, crop_width, generator)


def _shift(pixels: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    height, width, _ = pixels.shape
    margins = [(int(side * SHIFT_SHARE),) * 2 for side in (height, width)]
    return _random_window(np.pad(pixels, [*margins, (0, 0)]), height, width, generator)


def _random_window(pixels: np.ndarray, height: int, width: int, generator: np.random.Generator) -> np.ndarray:
    top = generator.integers(pixels.shape[0] - height, endpoint=True)
    left = generator.integers(pixels.shape[1] - width, endpoint=True)
    return pixels[top : top + height, left : left + width]


def _resize(pixels: np.ndarray, height: int, width: int) -> np.ndarray:
    if pixels.shape[:2] == (height, width):
        return pixels
    is_gray = pixels.shape[2] == 1
    picture = import_pillow().fromarray(pixels[..., 0] if is_gray else pixels)
    return np.atleast_3d(np.asarray(picture.resize((width, height))))
