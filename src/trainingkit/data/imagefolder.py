"""Read a dataset with one folder of images per class. Images are decoded on access."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import DataError
from trainingkit.data.contract import Corpus
from trainingkit.data.digest import digest_files, sampled_digest_notes
from trainingkit.data.files import DataFile, files_cache_key, find_files, total_bytes, without_files
from trainingkit.data.imagelayout import LabeledImage, images_of_split, split_images
from trainingkit.data.images import Normaliser, image_module, pixels_of
from trainingkit.data.imageshape import common_shape, require_usable, unusable_image_notes
from trainingkit.data.imagesurvey import ImageHeader, scan_headers

SUFFIXES = {".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".ppm", ".pgm"}
PHONE_SUFFIXES = {".heic", ".heif"}


@dataclass(frozen=True)
class ImageFiles:
    """Labeled image files, converted to a common `shape` of (channels, height, width)."""

    files: Sequence[tuple[DataFile, int]]
    shape: tuple[int, int, int]
    resize: bool
    normaliser: Normaliser

    def __len__(self) -> int:
        return len(self.files)

    def sample(self, index: int) -> dict[str, np.ndarray]:
        """Decode one file; see Normaliser.sample.

        Raises:
            DataError: If the file is damaged or has changed since the dataset was opened.
        """
        file, label = self.files[index]
        return self.normaliser.sample(_decode(file, self.shape, self.resize), label)

    def original(self, index: int, channels: int) -> tuple[np.ndarray, int]:
        """Return the upright uint8 pixels at their original size, and the label."""
        file, label = self.files[index]
        return _read(file, channels, None), label


def open_folders(
    folder: Path,
    mean: Sequence[float],
    std: Sequence[float],
    *,
    channels: int | None,
    image_size: int | None,
    share: float,
    held_out: Path | None = None,
) -> Corpus:
    """Open `folder`/CLASS/*, or `folder`/train/CLASS/* with a validation, dev or test folder beside it.

    All images are checked first. Unusable ones are skipped and listed in a warning.

    Raises:
        DataError: If there are no classes or images, a class occurs only in the validation split, or pillow is not
            installed.
    """
    image_module()
    files, notes = find_files(str(folder))
    pictures = [file for file in files if _is_in_class_folder(file)]
    taken = set(pictures)
    others = _skipped_file_notes([file for file in files if file not in taken])
    if held_out is None:
        train, validation, more = split_images(pictures, share)
    else:
        found, _ = find_files(str(held_out), field="data.validation_path")
        others += _skipped_file_notes([file for file in found if not _is_in_class_folder(file)])
        train = images_of_split(without_files(pictures, found), validation=False)
        validation, more = images_of_split(list(filter(_is_in_class_folder, found)), validation=True), ()
    train, validation, headers, problems = _drop_unusable(train, validation)
    classes = sorted({image.label for image in train})
    _check_splits(folder, train, validation, classes)
    common = common_shape(headers, channels=channels, image_size=image_size)
    normaliser = Normaliser(mean, std, common.shape[0])
    splits = [
        ImageFiles(
            [(image.file, classes.index(image.label)) for image in split], common.shape, common.resize, normaliser
        )
        for split in (train, validation)
    ]
    warnings = (*others, *more, *problems, *common.notes)
    used = sorted((image.file for image in train + validation), key=lambda file: file.name)
    info = DataInfo(
        f"images in {folder.name}",
        "images",
        digest_files(used),
        "not stated",
        len(train),
        len(validation),
        classes=len(classes),
        label_names=tuple(classes),
        image_shape=common.shape,
        notes=(*warnings, *notes, *sampled_digest_notes(used)),
        warnings=warnings,
    )
    return Corpus(splits[0], splits[1], info)


def _is_in_class_folder(file: DataFile) -> bool:
    return file.path.suffix.lower() in SUFFIXES and "/" in file.name


def _skipped_file_notes(others: Sequence[DataFile]) -> tuple[str, ...]:
    """Return a note that counts the skipped files by extension."""
    if not others:
        return ()
    endings = Counter(file.path.suffix.lower() or "without an extension" for file in others)
    kinds = ", ".join(f"{count} {ending}" for ending, count in endings.most_common(5))
    phone = " Save .heic photos as .jpg to train on them." if endings.keys() & PHONE_SUFFIXES else ""
    return (f"{len(others)} files were skipped because they are not images in a class folder: {kinds}.{phone}",)


def _drop_unusable(
    train: list[LabeledImage], validation: list[LabeledImage]
) -> tuple[list[LabeledImage], list[LabeledImage], list[ImageHeader], tuple[str, ...]]:
    """Drop unusable images, and return both splits, the remaining images' headers, and notes on those dropped."""
    every = train + validation
    files = [image.file for image in every]
    headers = scan_headers(
        [partial(open, file.path, "rb") for file in files], files_cache_key(files), total_bytes(files)
    )
    names = [file.name for file in files]
    require_usable([image.label for image in every], names, headers, "data.path")
    kept = [
        [image for image, header in pairs if not header.problem]
        for pairs in (
            zip(train, headers[: len(train)], strict=True),
            zip(validation, headers[len(train) :], strict=True),
        )
    ]
    return kept[0], kept[1], [header for header in headers if not header.problem], unusable_image_notes(names, headers)


def _check_splits(folder: Path, train: list[LabeledImage], validation: list[LabeledImage], classes: list[str]) -> None:
    unknown = sorted({image.label for image in validation} - set(classes))
    if train and validation and not unknown:
        return
    found = f"classes {unknown} only in validation" if unknown else f"{len(train)} and {len(validation)} images"
    raise DataError(
        "The training and validation split must have images of the same classes.",
        field="data.path",
        found=f"{found} in {folder}",
        expected="folders named after classes, with images for training and for validation",
        next_step="Use train/CLASS/* and validation/CLASS/*, or more images per class.",
    )


def _read(file: DataFile, channels: int, size: tuple[int, int] | None) -> np.ndarray:
    try:
        with image_module().open(file.path) as picture:
            return pixels_of(picture, channels, size=size)
    except (OSError, SyntaxError, ValueError) as error:
        raise _bad_image_error(file, f"{type(error).__name__}: {error}", "an image that pillow can read") from error


def _decode(file: DataFile, shape: tuple[int, int, int], resize: bool) -> np.ndarray:
    channels, height, width = shape
    pixels = _read(file, channels, (height, width) if resize else None)
    if pixels.shape[:2] != (height, width):
        found = f"{pixels.shape[0]} x {pixels.shape[1]} pixels"
        raise _bad_image_error(file, found, f"{height} x {width} pixels, as when the data were opened")
    return pixels


def _bad_image_error(file: DataFile, found: str, expected: str) -> DataError:
    return DataError(
        "An image file cannot be used.",
        field="data.path",
        found=f"{file.path}: {found}",
        expected=expected,
        next_step="Repair it, or remove it from the folder.",
    )
