"""kind = "images": IDX files (MNIST, Fashion-MNIST) in one folder, or one folder of image files per class."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Literal

from pydantic import Field

from trainingkit.core.errors import DataError
from trainingkit.data.contract import Corpus
from trainingkit.data.files import missing_path_error
from trainingkit.data.images.augmentation import AugmentedImages
from trainingkit.data.images.folders import open_folders
from trainingkit.data.images.idx import find_idx_folder, open_idx
from trainingkit.data.images.pixels import Normalizer
from trainingkit.data.registry import SOURCES, FileSection

EXPECTED_LAYOUT = "train-images-idx3-ubyte[.gz] and its labels, or one folder of images per class"


@SOURCES.register("images")
class ImagesData(FileSection):
    """Yields `pixel_values` ([C, H, W] float32, normalized as (pixel / 255 - mean) / std) and int64 `labels`."""

    path: str = Field(min_length=1, description="a folder with IDX files, or with one folder per class")
    mean: list[float] = Field(
        default=[0.5], min_length=1, description="for normalization: one value, or one per channel"
    )
    std: list[float] = Field(
        default=[0.5], min_length=1, description="for normalization: one value, or one per channel"
    )
    channels: Literal[1, 3] | None = Field(
        default=None, description="1 for grayscale, 3 for RGB; default: 3 if any image is in color"
    )
    image_size: int | None = Field(default=None, ge=1, description="resize image files to this height and width")
    validation_share: float = Field(default=0.05, gt=0, lt=1, description="fraction held out if there is no such split")
    augment: list[Literal["crop", "flip"]] | None = Field(
        default=None, description="random changes to training images: 'crop' and a horizontal 'flip'"
    )

    def open(self) -> Corpus:
        """Read IDX files, or list the image files, which are decoded on access.

        Raises:
            DataError: If the folder is missing, has neither layout, or holds damaged files.
        """
        corpus = self._open_files()
        if not self.augment:
            return corpus
        shape = corpus.info.image_shape
        assert shape is not None
        train = AugmentedImages(corpus.train, self.augment, shape, Normalizer(self.mean, self.std, shape[0]))
        return replace(corpus, train=train)

    def _open_files(self) -> Corpus:
        folder = Path(self.path).expanduser()
        if not folder.is_dir():
            raise missing_path_error(self.path, "data.path", EXPECTED_LAYOUT)
        held_out = Path(self.validation_path).expanduser() if self.validation_path else None
        if held_out is not None and not held_out.is_dir():
            raise missing_path_error(str(held_out), "data.validation_path", EXPECTED_LAYOUT)
        idx = find_idx_folder(folder)
        if idx is not None:
            self._reject_idx_conversion()
            return open_idx(
                idx, self.mean, self.std, self.validation_share, held_out and (find_idx_folder(held_out) or held_out)
            )
        size, share = self.image_size, self.validation_share
        return open_folders(
            folder, self.mean, self.std, channels=self.channels, image_size=size, share=share, held_out=held_out
        )

    def _reject_idx_conversion(self) -> None:
        for name, value in (("channels", self.channels), ("image_size", self.image_size)):
            if value is not None:
                raise DataError(
                    "IDX images cannot be resized or converted.",
                    field=f"data.{name}",
                    found=value,
                    expected="no such setting for IDX files",
                    next_step="Remove it.",
                )
