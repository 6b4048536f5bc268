"""kind = "images": image files with class folders or a table of labels, WebDataset shards, or IDX files (MNIST)."""

from __future__ import annotations

import glob
from dataclasses import replace
from pathlib import Path
from typing import Literal

from pydantic import Field

from trainingkit.core.errors import DataError
from trainingkit.data.contract import Corpus
from trainingkit.data.files import find_files, missing_path_error
from trainingkit.data.images.folders import LabelSettings, list_folder
from trainingkit.data.images.idx import find_idx_folder, open_idx
from trainingkit.data.images.labeled import open_listing
from trainingkit.data.images.pixels import import_pillow
from trainingkit.data.images.settings import ImageSettings
from trainingkit.data.images.webdataset import holds_image_shards, list_shards
from trainingkit.data.registry import SOURCES, Encoding, FileSection

EXPECTED_LAYOUT = "a folder of images or of IDX files, or WebDataset shards"


@SOURCES.register("images")
class ImagesData(ImageSettings, FileSection):
    """Yields `pixel_values` ([C, H, W] float32, normalized as (pixel / 255 - mean) / std) and int64 `labels`."""

    path: str = Field(min_length=1, description="a folder of images or IDX files, or WebDataset shards")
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
    label_column: str | None = Field(
        default=None, description="column of a table with the class, or its extension or JSON key in a shard"
    )
    encoding: Encoding = "utf-8"

    def open(self) -> Corpus:
        """Read IDX files, or list the images, which are decoded on access.

        Raises:
            DataError: If the path is missing, has no known layout, or holds damaged files.
        """
        return self.augmented(self._open_files())

    def _open_files(self) -> Corpus:
        folder = Path(self.path).expanduser()
        if not folder.exists() and not glob.has_magic(self.path):
            raise missing_path_error(self.path, "data.path", EXPECTED_LAYOUT)
        if folder.is_dir() and (idx := find_idx_folder(folder)) is not None:
            self._reject_idx_conversion()
            held_out = self._validation_folder()
            return open_idx(
                idx, self.mean, self.std, self.validation_share, held_out and (find_idx_folder(held_out) or held_out)
            )

        import_pillow()
        files, notes = find_files(self.path)
        share = self.validation_share
        if holds_image_shards(files):
            listing = list_shards(
                folder.name, files, share=share, validation_path=self.validation_path, label_column=self.label_column
            )
        elif folder.is_dir():
            settings = LabelSettings(self.labels, self.label_column, self.encoding)
            listing = list_folder(folder, files, settings, share=share, held_out=self._validation_folder())
        else:
            raise missing_path_error(self.path, "data.path", EXPECTED_LAYOUT)
        listing = replace(listing, notes=(*listing.notes, *notes))
        return open_listing(listing, self.mean, self.std, channels=self.channels, image_size=self.image_size)

    def _validation_folder(self) -> Path | None:
        held_out = Path(self.validation_path).expanduser() if self.validation_path else None
        if held_out is not None and not held_out.is_dir():
            raise missing_path_error(str(held_out), "data.validation_path", EXPECTED_LAYOUT)
        return held_out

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
