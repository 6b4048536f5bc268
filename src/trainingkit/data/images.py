"""Convert images to the normalized float arrays that models take."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from trainingkit.core.errors import ConfigError, DataError

ORIENTATION_TAG = 0x0112
SIDEWAYS = (5, 6, 7, 8)
"""EXIF orientations that exchange height and width."""


@dataclass(frozen=True)
class Normaliser:
    """Computes (pixel / 255 - mean) / std per channel.

    Args:
        mean, std: One value for all channels, or one per channel. `std` must be positive.

    Raises:
        ConfigError: If the number of values does not match `channels`, or `std` is not positive.
    """

    mean: Sequence[float]
    std: Sequence[float]
    channels: int

    def __post_init__(self) -> None:
        for name, values in (("mean", self.mean), ("std", self.std)):
            if len(values) not in (1, self.channels) or (name == "std" and min(values) <= 0):
                raise ConfigError(
                    "The image normalization values are invalid.",
                    field=f"data.{name}",
                    found=list(values),
                    expected=f"1 or {self.channels} numbers" + (" above 0" if name == "std" else ""),
                    next_step=f"Give one number for all channels, for example {name} = [0.5].",
                )

    def sample(self, pixels: np.ndarray, label: int) -> dict[str, np.ndarray]:
        """Normalize an image and pair it with its label.

        Args:
            pixels: [H, W] or [H, W, C] uint8.

        Returns:
            `pixel_values`: [C, H, W] float32; `labels`: [] int64.
        """
        planes = pixels[None] if pixels.ndim == 2 else pixels.transpose(2, 0, 1)
        mean = np.array(self.mean, dtype=np.float32)[:, None, None]
        std = np.array(self.std, dtype=np.float32)[:, None, None]
        values = (planes.astype(np.float32) / np.float32(255) - mean) / std
        return {"pixel_values": np.ascontiguousarray(values), "labels": np.array(label, dtype=np.int64)}


def channels_of(picture: Any) -> int:
    """Return 1 for a grayscale pillow image, and 3 otherwise."""
    return 1 if picture.mode in ("1", "L", "LA") else 3


def more_than_8_bits(picture: Any) -> bool:
    """Return whether a pillow image is 16- or 32-bit grayscale, which conversion to 8 bits would clip."""
    return picture.mode[0] in "IF"


def upright_size(picture: Any) -> tuple[int, int]:
    """Return (height, width) after applying the EXIF orientation, without decoding the image."""
    width, height = picture.size
    turned = "exif" in picture.info and picture.getexif().get(ORIENTATION_TAG, 1) in SIDEWAYS
    return (width, height) if turned else (height, width)


def pixels_of(picture: Any, channels: int, *, size: tuple[int, int] | None = None) -> np.ndarray:
    """Apply the EXIF orientation and return uint8 pixels: [H, W] for one channel, [H, W, 3] for three.

    Args:
        size: The (height, width) to resize to.

    Raises:
        ValueError: If the image has more than 8 bits per channel, which pillow would clip.
    """
    from PIL import ImageOps

    if more_than_8_bits(picture):
        raise ValueError(
            f"more than 8 bits per channel (mode {picture.mode!r}) would be clipped; scale it to 8 bits first"
        )
    converted = ImageOps.exif_transpose(picture).convert("L" if channels == 1 else "RGB")
    return np.asarray(converted if size is None else converted.resize((size[1], size[0])))


def image_module() -> Any:
    """Import and return `PIL.Image`.

    Raises:
        DataError: If pillow is not installed.
    """
    try:
        from PIL import Image
    except ImportError as error:
        raise DataError(
            "Reading image files needs pillow, which is not installed.",
            field="data.kind",
            found=str(error),
            expected="the package pillow",
            next_step="Run: pip install 'trainingkit[images]'",
        ) from error
    return Image
