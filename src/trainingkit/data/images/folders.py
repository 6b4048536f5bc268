"""Read a dataset with one folder of images per class. Images are decoded on access.

Labels and splits follow from the folder names. The class is the first folder below the dataset's root, or below its
train and validation folders. Outer folders that contain all the images, as in an extracted archive
(`pets/pets/cat/1.jpg`), are ignored.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np

from trainingkit.core.datainfo import DataInfo, DataLoss
from trainingkit.core.errors import DataError
from trainingkit.core.files import resolve_all
from trainingkit.core.units import format_names
from trainingkit.data.contract import Corpus
from trainingkit.data.files import (
    DataFile,
    digest_files,
    files_cache_key,
    find_files,
    sampled_digest_notes,
    total_bytes,
    without_files,
)
from trainingkit.data.images import pixels
from trainingkit.data.read_files import note_read
from trainingkit.data.splits import find_splits, is_held_out_split, is_test_split, split_by_name, unused_test_notes

IMAGE_SUFFIXES = {".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".ppm", ".pgm"}
OTHER_IMAGE_SUFFIXES = {".heic", ".heif", ".avif", ".jxl", ".jp2", ".pbm", ".tga", ".svg", ".psd", ".exr", ".dcm"}
OTHER_IMAGE_SUFFIXES |= {".dng", ".raw", ".cr2", ".cr3", ".nef", ".arw", ".orf", ".raf"}
"""Formats that are not read. Unlike a README, such a file is data that the run would lose."""


@dataclass(frozen=True)
class LabeledImage:
    """An image file and its enclosing folders, starting with the class folder."""

    file: DataFile
    folders: tuple[str, ...]

    @property
    def label(self) -> str:
        """The name of its class."""
        return self.folders[0]


@dataclass(frozen=True)
class ImageFiles:
    """Labeled image files, converted to a common `shape` of (channels, height, width)."""

    files: Sequence[tuple[DataFile, int]]
    shape: tuple[int, int, int]
    resize: bool
    normalizer: pixels.Normalizer

    def __len__(self) -> int:
        return len(self.files)

    def sample(self, index: int) -> dict[str, np.ndarray]:
        """Decode one file; see `Normalizer.sample`.

        Raises:
            DataError: If the file is damaged or has changed since the dataset was opened.
        """
        file, label = self.files[index]
        channels, height, width = self.shape
        image = _read_pixels(file, channels, (height, width) if self.resize else None)
        if image.shape[:2] != (height, width):
            size = f"{image.shape[0]} x {image.shape[1]} pixels"
            raise _bad_image_error(file, size, f"{height} x {width} pixels, as when the data were opened")
        return self.normalizer.sample(image, label)

    def original(self, index: int, channels: int) -> tuple[np.ndarray, int]:
        """Return the upright uint8 pixels at their original size, and the label."""
        file, label = self.files[index]
        return _read_pixels(file, channels, None), label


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
    """Open `folder`/CLASS/*, or `folder`/train/CLASS/* with a validation or test folder beside it.

    All images are checked first. Unusable ones are skipped, listed in a warning, and counted in `info.loss`.

    Raises:
        DataError: If there are no classes or images, a class occurs only in the validation split, or pillow is not
            installed.
    """
    pixels.import_pillow()
    files, notes = find_files(str(folder))
    image_files = [file for file in files if _is_in_class_folder(file)]
    if held_out is None:
        train, validation, split_notes = _split_images(image_files, share)
    else:
        validation_files, _ = find_files(str(held_out), field="data.validation_path")
        train = _images_of_split(without_files(image_files, validation_files), validation=False)
        validation = _images_of_split(list(filter(_is_in_class_folder, validation_files)), validation=True)
        split_notes = ()
        files += validation_files
    unread = _unread_images(files, train + validation)
    train, validation, headers, loss = _drop_unusable(train, validation)
    classes = sorted({image.label for image in train})
    _check_splits(folder, train, validation, classes)
    common = pixels.common_shape(headers, channels=channels, image_size=image_size)
    normalizer = pixels.Normalizer(mean, std, common.shape[0])
    labeled = ([(image.file, classes.index(image.label)) for image in split] for split in (train, validation))
    splits = [ImageFiles(each, common.shape, common.resize, normalizer) for each in labeled]
    warnings = (*_skipped_file_notes(files), *split_notes, *loss.causes, *common.notes)
    used = sorted((image.file for image in train + validation), key=lambda file: file.name)
    note_read(file.path for file in used)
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
        loss=_with_unread(loss, unread),
    )
    return Corpus(splits[0], splits[1], info)


def _split_images(
    files: Sequence[DataFile], share: float
) -> tuple[list[LabeledImage], list[LabeledImage], tuple[str, ...]]:
    """Return (train, validation, notes). Without split folders, a fraction is held out by file name hash.

    Args:
        files: The images, sorted by name. Each must be inside at least one folder.

    Raises:
        DataError: If it is not clear which level of folders names the classes.
    """
    images = _strip_common_folders([LabeledImage(file, tuple(file.name.split("/")[:-1])) for file in files])
    train, held_out = _find_split_folders(images)
    if train and held_out and is_test_split(held_out):
        training, _, _ = _split_by_folder(images, train, held_out)
        return *split_by_name(training, [image.file.name for image in training], share), unused_test_notes([held_out])
    if train and held_out:
        return _split_by_folder(images, train, held_out)
    _refuse_unclear_classes(images)
    return *split_by_name(images, [image.file.name for image in images], share), _nested_folder_notes(images)


def _images_of_split(files: Sequence[DataFile], *, validation: bool) -> list[LabeledImage]:
    """Return the labeled images of one split, or all images if no folder is named after a split."""
    images = _strip_common_folders([LabeledImage(file, tuple(file.name.split("/")[:-1])) for file in files])
    train, validation_name = _find_split_folders(images)
    if train and validation_name:
        training, held_out, _ = _split_by_folder(images, train, validation_name)
        return held_out if validation else training
    _refuse_unclear_classes(images)
    return images


def _find_split_folders(images: Sequence[LabeledImage]) -> tuple[str | None, str | None]:
    """Return the training folder, and the validation folder or else the test folder."""
    folders = dict.fromkeys(image.label for image in images)
    train, validation = find_splits(folders)
    return train, validation or next(filter(is_test_split, folders), None)


def _split_by_folder(
    images: Sequence[LabeledImage], train: str, validation_name: str
) -> tuple[list[LabeledImage], list[LabeledImage], tuple[str, ...]]:
    """Return the images in the folders `train` and `validation_name`, and notes on any others."""
    by_split = [
        [_strip_outer_folder(each) for each in images if each.label == part and len(each.folders) > 1]
        for part in (train, validation_name)
    ]
    training = _strip_common_folders(by_split[0])
    validation = _strip_common_folders(by_split[1], known={image.label for image in training})
    notes = () if validation_name == "validation" else (f"Validation is the folder {validation_name!r}.",)
    if unread := len(images) - len(training) - len(validation):
        others = sorted({image.label for image in images} - {train, validation_name})
        where = format_names(others, 4) if others else "they are not in a class folder"
        notes += (f"{unread} images in neither the train nor the validation folder were skipped: {where}.",)
    return training, validation, notes


def _strip_outer_folder(image: LabeledImage) -> LabeledImage:
    return replace(image, folders=image.folders[1:])


def _strip_common_folders(images: list[LabeledImage], known: Collection[str] = ()) -> list[LabeledImage]:
    """Strip outer folders that contain all the images, stopping at a `known` class name."""
    while len(outermost := {image.label for image in images}) == 1 and all(len(image.folders) > 1 for image in images):
        if outermost <= set(known):
            break
        images = [_strip_outer_folder(image) for image in images]
    return images


def _nested_folder_notes(images: Sequence[LabeledImage]) -> tuple[str, ...]:
    nested = sorted({"/".join(image.folders) for image in images if len(image.folders) > 1})
    if not nested:
        return ()
    return (
        f"The first folder names the class; {len(nested)} nested folders belong to the class above them: "
        f"{format_names(nested, 4)}.",
    )


def _refuse_unclear_classes(images: Sequence[LabeledImage]) -> None:
    """Reject layouts such as {part1,part2}/{cat,dog}, in which either level could name the classes."""
    subfolders: dict[str, set[str]] = {}
    for image in images:
        if len(image.folders) == 1:
            return
        subfolders.setdefault(image.label, set()).add(image.folders[1])
    repeated = set.intersection(*subfolders.values()) if len(subfolders) > 1 else set()
    if len(repeated) < 2:
        return
    raise DataError(
        "It is not clear which folders name the classes.",
        field="data.path",
        found=f"{format_names(sorted(repeated), 4)} in each of {format_names(sorted(subfolders), 4)}",
        expected="CLASS/*, or train/CLASS/* and validation/CLASS/*",
        next_step="Name the splits train and validation, or put the images of a class into one folder.",
    )


def _is_in_class_folder(file: DataFile) -> bool:
    return file.path.suffix.lower() in IMAGE_SUFFIXES and "/" in file.name


def _skipped_file_notes(files: Sequence[DataFile]) -> tuple[str, ...]:
    """Return a note that counts, by extension, the files that are not images in a class folder."""
    others = [file for file in files if not _is_in_class_folder(file)]
    if not others:
        return ()
    extensions = Counter(file.path.suffix.lower() or "without an extension" for file in others)
    kinds = ", ".join(f"{count} {extension}" for extension, count in extensions.most_common(5))
    formats = sorted(extensions.keys() & OTHER_IMAGE_SUFFIXES)
    hint = f" Save {formats[0]} photos as .jpg to train on them." if formats else ""
    return (f"{len(others)} files were skipped because they are not images in a class folder: {kinds}.{hint}",)


def _unread_images(files: Sequence[DataFile], read: Sequence[LabeledImage]) -> list[str]:
    """Return the images in neither split, apart from those in a test or validation folder, which the user holds out."""
    paths = set(resolve_all(image.file.path for image in read))
    suffixes = IMAGE_SUFFIXES | OTHER_IMAGE_SUFFIXES
    pairs = zip(files, resolve_all(file.path for file in files), strict=True)
    unread = (file for file, path in pairs if file.path.suffix.lower() in suffixes and path not in paths)
    return [file.name for file in unread if not any(map(is_held_out_split, file.name.split("/")[:-1]))]


def _with_unread(loss: DataLoss, unread: Sequence[str]) -> DataLoss:
    if not unread:
        return loss
    cause = f"{len(unread)} images have another format, or lie outside the classes: {format_names(unread, 3)}."
    count = len(unread)
    return replace(loss, total=loss.total + count, unusable=loss.unusable + count, causes=(cause, *loss.causes))


def _drop_unusable(
    train: list[LabeledImage], validation: list[LabeledImage]
) -> tuple[list[LabeledImage], list[LabeledImage], list[pixels.ImageHeader], DataLoss]:
    """Drop unusable images, and return both splits, the remaining images' headers, and the count of the dropped."""
    images = train + validation
    files = [image.file for image in images]
    openers = [partial(open, file.path, "rb") for file in files]
    headers = pixels.scan_headers(openers, files_cache_key(files), total_bytes(files))
    names = [file.name for file in files]
    pixels.require_usable([image.label for image in images], names, headers, "data.path")
    unusable = {image for image, header in zip(images, headers, strict=True) if header.problem}
    train, validation = ([image for image in split if image not in unusable] for split in (train, validation))
    usable_headers = [header for header in headers if not header.problem]
    return train, validation, usable_headers, pixels.unusable_images(names, headers)


def _check_splits(folder: Path, train: list[LabeledImage], validation: list[LabeledImage], classes: list[str]) -> None:
    unknown = sorted({image.label for image in validation} - set(classes))
    if train and validation and not unknown:
        return
    problem = f"classes {unknown} only in validation" if unknown else f"{len(train)} and {len(validation)} images"
    raise DataError(
        "The training and validation split must have images of the same classes.",
        field="data.path",
        found=f"{problem} in {folder}",
        expected="folders named after classes, with images for training and for validation",
        next_step="Use train/CLASS/* and validation/CLASS/*, or more images per class.",
    )


def _read_pixels(file: DataFile, channels: int, size: tuple[int, int] | None) -> np.ndarray:
    try:
        with pixels.import_pillow().open(file.path) as picture:
            return pixels.to_array(picture, channels, size=size)
    except (OSError, SyntaxError, ValueError) as error:
        raise _bad_image_error(file, f"{type(error).__name__}: {error}", "an image that pillow can read") from error


def _bad_image_error(file: DataFile, found: str, expected: str) -> DataError:
    return DataError(
        "An image file cannot be used.",
        field="data.path",
        found=f"{file.path}: {found}",
        expected=expected,
        next_step="Repair it, or remove it from the folder.",
    )
