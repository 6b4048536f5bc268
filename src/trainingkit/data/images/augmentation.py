"""Random changes to training images, and the soft labels of mixed ones.

    crop      Small images are padded and cropped, as for CIFAR (He et al., "Deep Residual Learning for Image
              Recognition", 2016). Larger ones get a random resized crop (Szegedy et al., "Going Deeper with
              Convolutions", 2015).
    trivial   torchvision's `TrivialAugmentWide` (Müller and Hutter, "TrivialAugment", 2021).
    mixup     A weighted mean with another image (Zhang et al., "mixup", 2018).
    cutmix    A rectangle from another image (Yun et al., "CutMix", 2019).

The random numbers depend only on a sample's index and epoch, so a sample is the same with any number of ranks and
readers, and after a resume. For that reason the other image comes from the whole dataset, and not from the batch.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, replace

import numpy as np

from trainingkit.data.contract import Sample
from trainingkit.data.images.pixels import WHOLE, Box, View
from trainingkit.data.images.source import Images

MAX_PADDED_SIDE = 64
"""Images of up to this height and width are shifted instead of being rescaled, which would blur them."""
SHIFT_SHARE = 1 / 8
MIN_AREA = 0.35
"""The smallest share of an image in a crop. ImageNet's 0.08 suits only runs of a hundred epochs."""
MAX_ASPECT_CHANGE = 4 / 3
MIXING_ALPHAS = {"mixup": 0.2, "cutmix": 1.0}
"""The parameter of the beta distribution that divides a sample between its two images."""
MIXED_SHARE = 0.5
"""The share of samples that are mixed, each of which decodes a second image."""


@dataclass(frozen=True, eq=False)
class AugmentedImages:
    """Augments the samples that the training loader reads. `sample` returns them unchanged.

    Args:
        methods: Any of "crop", "flip", "trivial", "mixup" and "cutmix".
        is_small: Whether the images are no larger than `MAX_PADDED_SIDE`.
        classes: The number of classes.
        label_smoothing: The probability that is spread evenly over all classes.
    """

    source: Images
    methods: Collection[str]
    is_small: bool
    classes: int
    label_smoothing: float = 0.0

    def __len__(self) -> int:
        return len(self.source)

    @property
    def reads_in_parallel(self) -> bool:
        """Whether more threads read the source faster."""
        return self.source.reads_in_parallel

    @property
    def has_soft_labels(self) -> bool:
        """Whether the `labels` of a training sample are [classes] float32 probabilities."""
        return self.label_smoothing > 0 or any(method in MIXING_ALPHAS for method in self.methods)

    def sample(self, index: int) -> Sample:
        """Return a sample without augmentation."""
        return self.source.sample(index)

    def original(self, index: int, channels: int, view: View = WHOLE) -> tuple[np.ndarray, int]:
        """Return the source's uint8 pixels and the label."""
        return self.source.original(index, channels, view)

    def sample_in_epoch(self, index: int, epoch: int) -> Sample:
        """Return a sample with new random changes in each epoch."""
        generator = np.random.default_rng([epoch, index])
        sample = self._transformed(index, generator)
        if not self.has_soft_labels:
            return sample

        values = sample["pixel_values"]
        probabilities = np.full(self.classes, self.label_smoothing / self.classes, np.float32)
        other_share = 0.0
        mixings = [method for method in MIXING_ALPHAS if method in self.methods]
        if mixings and generator.random() < MIXED_SHARE:
            method = mixings[generator.integers(len(mixings))]
            other = self._transformed(int(generator.integers(len(self))), generator)
            values, other_share = _mix(method, values, other["pixel_values"], generator)
            probabilities[other["labels"]] += other_share * (1 - self.label_smoothing)
        probabilities[sample["labels"]] += (1 - other_share) * (1 - self.label_smoothing)
        return {"pixel_values": values, "labels": probabilities}

    def _transformed(self, index: int, generator: np.random.Generator) -> Sample:
        view = self.source.view
        if "crop" in self.methods and not self.is_small:
            view = replace(view, box=_random_crop(generator))
        pixels, label = self.source.original(index, self.source.channels, view)

        if "crop" in self.methods and self.is_small:
            pixels = _shift(np.atleast_3d(pixels), generator)
        if "flip" in self.methods and generator.random() < 0.5:
            pixels = pixels[:, ::-1]
        if "trivial" in self.methods:
            from trainingkit.data.images.torchvision_transforms import trivial_augment

            pixels = trivial_augment(pixels, seed=int(generator.integers(2**63)))
        return self.source.to_sample(pixels, label)


def _random_crop(generator: np.random.Generator) -> Box:
    area = generator.uniform(MIN_AREA, 1.0)
    aspect = MAX_ASPECT_CHANGE ** generator.uniform(-1.0, 1.0)
    height = min(1.0, math.sqrt(area / aspect))
    width = min(1.0, math.sqrt(area * aspect))
    top = generator.uniform(0.0, 1.0 - height)
    left = generator.uniform(0.0, 1.0 - width)
    return Box(left, top, min(1.0, left + width), min(1.0, top + height))


def _shift(pixels: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    height, width, _ = pixels.shape
    margins = [(int(side * SHIFT_SHARE),) * 2 for side in (height, width)]
    padded = np.pad(pixels, [*margins, (0, 0)])
    return padded[_random_window(padded.shape[:2], height, width, generator)]


def _random_window(
    size: tuple[int, ...], height: int, width: int, generator: np.random.Generator
) -> tuple[slice, slice]:
    top = generator.integers(size[0] - height, endpoint=True)
    left = generator.integers(size[1] - width, endpoint=True)
    return slice(top, top + height), slice(left, left + width)


def _mix(method: str, own: np.ndarray, other: np.ndarray, generator: np.random.Generator) -> tuple[np.ndarray, float]:
    """Mix two [C, H, W] images, and return the result with the share of `other` in it."""
    share = generator.beta(MIXING_ALPHAS[method], MIXING_ALPHAS[method])
    share = min(share, 1 - share)  # A sample stays mostly its own image, so that an epoch shows every image.
    if method == "mixup":
        return own + np.float32(share) * (other - own), share

    size = own.shape[1:]
    height, width = (round(side * math.sqrt(share)) for side in size)
    rows, columns = _random_window(size, height, width, generator)
    mixed = own.copy()
    mixed[:, rows, columns] = other[:, rows, columns]
    return mixed, height * width / math.prod(size)
