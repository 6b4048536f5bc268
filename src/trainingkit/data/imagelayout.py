"""Derive the labels and splits of images from their folder names.

The class is the first folder below the dataset's root, or below its train and validation folders. Outer folders that
contain all the images, as in an extracted archive (`pets/pets/cat/1.jpg`), are ignored.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from trainingkit.core.errors import DataError
from trainingkit.data import split
from trainingkit.data.files import DataFile
from trainingkit.data.split_names import find_splits


@dataclass(frozen=True)
class LabeledImage:
    """An image file and its enclosing folders, starting with the class folder."""

    file: DataFile
    folders: tuple[str, ...]

    @property
    def label(self) -> str:
        """The name of its class."""
        return self.folders[0]


def split_images(
    files: Sequence[DataFile], share: float
) -> tuple[list[LabeledImage], list[LabeledImage], tuple[str, ...]]:
    """Return (train, validation, notes). Without split folders, a fraction is held out by file name hash.

    Args:
        files: The images, sorted by name. Each must be inside at least one folder.

    Raises:
        DataError: If it is not clear which level of folders names the classes.
    """
    images = _without_wrappers([LabeledImage(file, tuple(file.name.split("/")[:-1])) for file in files])
    train, held = find_splits(dict.fromkeys(image.label for image in images))
    if train and held:
        return _split_by_folder(images, train, held)
    _refuse_unclear_classes(images)
    is_validation = split.hold_out_by_name([image.file.name for image in images], share)
    pairs = list(zip(images, is_validation, strict=True))
    return (
        [image for image, own in pairs if not own],
        [image for image, own in pairs if own],
        _nested_folder_notes(images),
    )


def images_of_split(files: Sequence[DataFile], *, validation: bool) -> list[LabeledImage]:
    """Label the images of one split. If the files have no folders named after splits, all of them belong to it."""
    images = _without_wrappers([LabeledImage(file, tuple(file.name.split("/")[:-1])) for file in files])
    train, held = find_splits(dict.fromkeys(image.label for image in images))
    if train and held:
        training, held_out, _ = _split_by_folder(images, train, held)
        return held_out if validation else training
    _refuse_unclear_classes(images)
    return images


def _split_by_folder(
    images: Sequence[LabeledImage], train: str, held: str
) -> tuple[list[LabeledImage], list[LabeledImage], tuple[str, ...]]:
    """Return the images in the folders `train` and `held`, and notes on any others."""
    below = [
        [_strip_outer_folder(each) for each in images if each.label == part and len(each.folders) > 1]
        for part in (train, held)
    ]
    own = _without_wrappers(below[0])
    validation = _without_wrappers(below[1], known={image.label for image in own})
    notes = () if held == "validation" else (f"Validation is the folder {held!r}.",)
    if unread := len(images) - len(own) - len(validation):
        others = sorted({image.label for image in images} - {train, held}) or ["they are not in a class folder"]
        notes += (f"{unread} images in neither the train nor the validation folder were skipped: {_shorten(others)}.",)
    return own, validation, notes


def _strip_outer_folder(image: LabeledImage) -> LabeledImage:
    return replace(image, folders=image.folders[1:])


def _without_wrappers(images: list[LabeledImage], known: Collection[str] = ()) -> list[LabeledImage]:
    """Strip outer folders that contain all the images, stopping at a `known` class name."""
    while len(around := {image.label for image in images}) == 1 and all(len(image.folders) > 1 for image in images):
        if around <= set(known):
            break
        images = [_strip_outer_folder(image) for image in images]
    return images


def _nested_folder_notes(images: Sequence[LabeledImage]) -> tuple[str, ...]:
    below = sorted({"/".join(image.folders) for image in images if len(image.folders) > 1})
    if not below:
        return ()
    return (
        f"The first folder names the class; {len(below)} nested folders belong to the class above them: "
        f"{_shorten(below)}.",
    )


def _refuse_unclear_classes(images: Sequence[LabeledImage]) -> None:
    """Reject layouts such as {part1,part2}/{cat,dog}, in which either level could name the classes."""
    below: dict[str, set[str]] = {}
    for image in images:
        if len(image.folders) == 1:
            return
        below.setdefault(image.label, set()).add(image.folders[1])
    repeated = set.intersection(*below.values()) if len(below) > 1 else set()
    if len(repeated) < 2:
        return
    raise DataError(
        "It is not clear which folders name the classes.",
        field="data.path",
        found=f"{_shorten(sorted(repeated))} in each of {_shorten(sorted(below))}",
        expected="CLASS/*, or train/CLASS/* and validation/CLASS/*",
        next_step="Name the splits train and validation, or put the images of a class into one folder.",
    )


def _shorten(names: Sequence[str], shown: int = 4) -> str:
    more = f" and {len(names) - shown} more" if len(names) > shown else ""
    return ", ".join(names[:shown]) + more
