"""Images in a column of a Hugging Face dataset. All are validated up front and decoded on access."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import IO, Any

import numpy as np

from trainingkit.core.errors import DataError
from trainingkit.data.hubfolder import Part
from trainingkit.data.images import Normaliser, pixels_of
from trainingkit.data.imageshape import Shape, common_shape, require_usable, unusable_image_notes
from trainingkit.data.imagesurvey import scan_headers


@dataclass(frozen=True, eq=False)
class HubImages:
    """Labeled images from selected rows, converted to a common `shape`."""

    part: Part
    image_column: str
    label_column: str
    shape: Shape
    normaliser: Normaliser

    def __len__(self) -> int:
        return len(self.part.rows)

    def sample(self, index: int) -> dict[str, np.ndarray]:
        """See Normaliser.sample."""
        row = self.part.table[int(self.part.rows[index])]
        channels, height, width = self.shape.shape
        pixels = pixels_of(row[self.image_column], channels, size=(height, width) if self.shape.resize else None)
        return self.normaliser.sample(pixels, row[self.label_column])

    def original(self, index: int, channels: int) -> tuple[np.ndarray, int]:
        """Return the upright uint8 pixels at their original size, and the label."""
        row = self.part.table[int(self.part.rows[index])]
        return pixels_of(row[self.image_column], channels), row[self.label_column]


def usable_images(
    parts: Sequence[Part], name: str, labels: Sequence[Any], key: str, total_bytes: int, image_size: int | None
) -> tuple[list[Part], Shape, tuple[str, ...]]:
    """Drop unusable images, and return the remaining rows, their common shape, and notes for the user.

    Args:
        name: The name of the image column.
        labels: The Arrow column of class labels for each part.
        key: A cache key that changes whenever the data does.
        total_bytes: The approximate size of the data.
        image_size: The height and width to resize to. None selects the most common size.

    Raises:
        DataError: If the column does not hold images, or a class has no usable image.
    """
    tables = [_undecoded_column(part, name) for part in parts]
    openers = [
        partial(_open, table, int(r), name) for table, part in zip(tables, parts, strict=True) for r in part.rows
    ]
    rows = [int(row) for part in parts for row in part.rows]
    chosen = hashlib.sha256(np.array(rows, dtype=np.int64).tobytes()).hexdigest()
    headers = scan_headers(openers, f"{key} {name} {chosen}", total_bytes)
    classes = [each for part, column in zip(parts, labels, strict=True) for each in column.to_numpy()[part.rows]]
    names = [f"row {row}" for row in rows]
    require_usable([int(each) for each in classes], names, headers, "data.image_column")
    good = np.array([not header.problem for header in headers])
    splits = np.split(good, np.cumsum([len(part.rows) for part in parts])[:-1])
    kept = [Part(part.table, part.rows[split]) for part, split in zip(parts, splits, strict=True)]
    shape = common_shape([header for header in headers if not header.problem], channels=None, image_size=image_size)
    return kept, shape, (*unusable_image_notes(names, headers), *shape.notes)


def _undecoded_column(part: Part, name: str) -> Any:
    """Return the image column with decoding disabled."""
    from datasets import Image

    feature = part.table.features[name]
    if not isinstance(feature, Image):
        raise DataError(
            f"The column {name!r} holds no images.",
            field="data.image_column",
            found=type(feature).__name__ if not hasattr(feature, "dtype") else str(feature.dtype),
            expected="a column with the feature datasets.Image()",
            next_step="Cast it: dataset.cast_column(name, datasets.Image()), then save it again.",
        )
    return part.table.select_columns([name]).cast_column(name, Image(decode=False))


def _open(table: Any, row: int, name: str) -> IO[bytes]:
    """Open one image as a binary file, which is empty if the row has no image."""
    cell = table[row][name] or {}
    if cell.get("bytes") is None and cell.get("path"):
        return open(cell["path"], "rb")
    return io.BytesIO(cell.get("bytes") or b"")
