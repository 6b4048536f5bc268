"""The base class of image sources, and the source of images that are stored in a format such as JPEG."""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass
from typing import IO, Protocol

import numpy as np

from trainingkit.core.errors import DataError
from trainingkit.core.files import SEEK_BUFFER_BYTES
from trainingkit.data.contract import Sample
from trainingkit.data.files import DataFile
from trainingkit.data.images.pixels import WHOLE, Normalizer, View, import_pillow, to_array


class Images:
    """Labeled images. Reading is separate from `to_sample`, so that augmentation can act between the two."""

    reads_in_parallel = True

    def __len__(self) -> int:
        raise NotImplementedError

    @property
    def channels(self) -> int:
        """The number of channels of a sample: 1 or 3."""
        raise NotImplementedError

    @property
    def view(self) -> View:
        """The size in which `to_sample` takes an image."""
        raise NotImplementedError

    @property
    def stored_side(self) -> int:
        """The longer side of the images as their source provides them, before a model's processor resizes them."""
        return max(self.view.size or (0,))

    def original(self, index: int, channels: int, view: View = WHOLE) -> tuple[np.ndarray, int]:
        """Return the upright uint8 pixels, as [H, W] or [H, W, C], and the label."""
        raise NotImplementedError

    def to_sample(self, pixels: np.ndarray, label: int) -> Sample:
        """Return `pixel_values` ([C, H, W] float32) and `labels` ([] int64) for a result of `original`."""
        raise NotImplementedError

    def sample(self, index: int) -> Sample:
        """Return a sample without augmentation."""
        return self.to_sample(*self.original(index, self.channels, self.view))


class StoredImage(Protocol):
    """The bytes of one image. Its `str` says where they are."""

    def open(self) -> IO[bytes]:
        """Open the image as a file."""
        ...


@dataclass(frozen=True, slots=True)
class ImageFile:
    """An image file, or the bytes from `start` of an archive if that is given."""

    file: DataFile
    start: int | None = None

    def __str__(self) -> str:
        return str(self.file.path) if self.start is None else self.file.name

    def open(self) -> IO[bytes]:
        """Open the image as a file."""
        if self.start is None:
            return open(self.file.path, "rb", buffering=SEEK_BUFFER_BYTES)
        with open(self.file.path, "rb") as archive:
            archive.seek(self.start)
            return io.BytesIO(archive.read(self.file.n_bytes))


@dataclass(frozen=True, eq=False)
class EncodedImages(Images):
    """Images that are decoded on access, and converted to a common `shape` of (channels, height, width)."""

    images: Sequence[StoredImage]
    labels: Sequence[int]
    shape: tuple[int, int, int]
    normalizer: Normalizer

    def __len__(self) -> int:
        return len(self.images)

    @property
    def channels(self) -> int:
        """The number of channels of a sample."""
        return self.shape[0]

    @property
    def view(self) -> View:
        """The size of a sample."""
        return View(size=self.shape[1:])

    def original(self, index: int, channels: int, view: View = WHOLE) -> tuple[np.ndarray, int]:
        """Decode one image.

        Raises:
            DataError: If it is damaged or gone.
        """
        image = self.images[index]
        try:
            with image.open() as file, import_pillow().open(file) as picture:
                return to_array(picture, channels, view), self.labels[index]
        except (OSError, SyntaxError, ValueError) as error:
            raise DataError(
                "An image file cannot be used.",
                field="data.path",
                found=f"{image}: {type(error).__name__}: {error}",
                expected="an image that pillow can read",
                next_step="Repair it, or remove it from the data.",
            ) from error

    def to_sample(self, pixels: np.ndarray, label: int) -> Sample:
        """Normalize an image."""
        return self.normalizer.sample(pixels, label)
