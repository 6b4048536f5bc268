"""List the labeled images of a folder.

Labels and splits follow from the folder names. The class is the first folder below the dataset's root, or below its
train and validation folders. Outer folders that contain all the images, as in an extracted archive
(`pets/pets/cat/1.jpg`), are ignored. Where a split has no class folders, its labels come from a table.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from trainingkit.core.errors import DataError
from trainingkit.core.files import resolve_all
from trainingkit.core.units import format_names
from trainingkit.data.files import DataFile, find_files, without_files
from trainingkit.data.images.label_tables import FROM_NAMES, Labels, find_labels, split_kind
from trainingkit.data.images.labeled import LabeledImage, Listing
from trainingkit.data.images.pixels import IMAGE_SUFFIXES, OTHER_IMAGE_SUFFIXES
from trainingkit.data.images.source import ImageFile
from trainingkit.data.splits import find_splits, is_held_out_split, is_test_split, split_by_name, unused_test_notes

LABEL_ADVICE = (
    "Put the images of each class into a folder of their own, or add a table such as labels.csv with the columns file "
    f"and label. For file names such as cat.12.jpg, use: --set data.labels={FROM_NAMES}"
)


@dataclass(frozen=True)
class LabelSettings:
    """The settings `data.labels`, `data.label_column` and `data.encoding`."""

    table: str | None = None
    column: str | None = None
    encoding: str = "utf-8"


def list_folder(
    folder: Path, files: list[DataFile], settings: LabelSettings, *, share: float, held_out: Path | None = None
) -> Listing:
    """List `folder`/CLASS/*, or `folder`/train/CLASS/* with a validation or test folder beside it.

    Args:
        files: The files in `folder`.
        share: The fraction to hold out if there is no validation split.
        held_out: A folder that replaces the validation split.

    Raises:
        DataError: If there are no classes or images, or a class occurs only in the validation split.
    """
    validation_files = find_files(str(held_out), field="data.validation_path")[0] if held_out else []
    if settings.table not in (None, FROM_NAMES, *(file.name for file in files + validation_files)):
        raise DataError(
            "The table of labels is not in the folder of the images.",
            field="data.labels",
            found=f"{settings.table} in {folder}",
            expected=f"a path below data.path, or {FROM_NAMES!r}",
            next_step="Copy the table into that folder, and give its name.",
        )
    images, labels = _label_images(without_files(files, validation_files) if held_out else files, settings)
    tables = labels.tables
    if held_out is None:
        train, validation, split_notes = _split_images(images, share)
    else:
        validation_images, validation_labels = _label_images(validation_files, settings)
        tables = [*tables, *validation_labels.tables]
        train = _images_of_split(images, validation=False)
        validation = _images_of_split(validation_images, validation=True)
        split_notes = ()
    classes = sorted({image.label for image in train})
    if tables and all(map(str.isdecimal, classes)):
        classes.sort(key=int)
    _check_splits(folder, train, validation, classes)

    files = files + validation_files
    unused = {name for name, label in labels.by_image.items() if label.split in ("validation", "test")}
    unread = [name for name in _unread_images(files, train + validation) if name not in unused]
    used = {*(image.stored.file for image in train + validation), *tables}
    return Listing(
        f"images in {folder.name}",
        train,
        validation,
        classes,
        containers=tables,
        unread={"have another format, or lie outside the classes": unread, "are listed but missing": labels.missing},
        warnings=(*_skipped_file_notes([file for file in files if file not in used]), *split_notes),
        notes=tuple(f"Labels are read from {table.name}." for table in tables),
    )


def _label_images(files: Sequence[DataFile], settings: LabelSettings) -> tuple[list[LabeledImage], Labels]:
    """Return the images that lie in a folder or are listed in a table, which then replaces their folders."""
    images = [
        LabeledImage(ImageFile(file), tuple(file.name.split("/")[:-1]))
        for file in files
        if file.path.suffix.lower() in IMAGE_SUFFIXES
    ]
    in_folders = _strip_common_folders([image for image in images if image.folders])
    parts: dict[str, list[LabeledImage]] = {"": images}
    if all(_find_split_folders(in_folders)):
        parts = {}
        for image in in_folders:
            parts.setdefault(image.label, []).append(image)
    kinds = {name: split_kind(name) for name in parts}
    wanted = {
        image.name
        for name, part in parts.items()
        if kinds[name] != "test" and (settings.table or len({each.folders for each in part}) == 1)
        for image in part
    }
    splits = {image.name: kinds[name] for name, part in parts.items() for image in part}
    if not wanted:
        return in_folders, Labels()
    labels = find_labels(files, splits, wanted, settings.table, settings.column, settings.encoding)
    if not labels.by_image:
        return in_folders, labels

    folder_of_kind = {kind: name for name, kind in reversed(kinds.items())}
    labeled = []
    for name, part in parts.items():
        listed = [(image, labels.by_image[image.name]) for image in part if image.name in labels.by_image]
        if not listed:
            labeled += part
        for image, label in listed:
            split = name or "train"
            if label.split not in (None, kinds[name]):
                split = folder_of_kind.get(label.split, label.split)
            labeled.append(replace(image, folders=(split, label.name)))
    return labeled, labels


def _split_images(
    images: list[LabeledImage], share: float
) -> tuple[list[LabeledImage], list[LabeledImage], tuple[str, ...]]:
    """Return (train, validation, notes). Without split folders, a fraction is held out by file name hash.

    Args:
        images: The images, sorted by name. Each must be inside at least one folder.

    Raises:
        DataError: If it is not clear which level of folders names the classes.
    """
    images = _strip_common_folders(images)
    train, held_out = _find_split_folders(images)
    if train and held_out and is_test_split(held_out):
        training, _, _ = _split_by_folder(images, train, held_out)
        return *split_by_name(training, [image.name for image in training], share), unused_test_notes([held_out])
    if train and held_out:
        return _split_by_folder(images, train, held_out)
    _refuse_unclear_classes(images)
    return *split_by_name(images, [image.name for image in images], share), _nested_folder_notes(images)


def _images_of_split(images: list[LabeledImage], *, validation: bool) -> list[LabeledImage]:
    """Return the labeled images of one split, or all images if no folder is named after a split."""
    images = _strip_common_folders(images)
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


def _skipped_file_notes(files: Sequence[DataFile]) -> tuple[str, ...]:
    """Return a note that counts, by extension, the unused files that are not images in a folder."""
    others = [file for file in files if file.path.suffix.lower() not in IMAGE_SUFFIXES or "/" not in file.name]
    if not others:
        return ()
    extensions = Counter(file.path.suffix.lower() or "without an extension" for file in others)
    kinds = ", ".join(f"{count} {extension}" for extension, count in extensions.most_common(5))
    formats = sorted(extensions.keys() & OTHER_IMAGE_SUFFIXES)
    hint = f" Save {formats[0]} photos as .jpg to train on them." if formats else ""
    tables = [file.name for file in others if file.path.suffix.lower() in (".csv", ".tsv", ".jsonl")]
    hint += f" To take the classes from a table, use: --set data.labels={tables[0]}" if tables else ""
    return (f"{len(others)} files were skipped because they are not images in a class folder: {kinds}.{hint}",)


def _unread_images(files: Sequence[DataFile], read: Sequence[LabeledImage]) -> list[str]:
    """Return the images in neither split, apart from those in a test or validation folder, which the user holds out."""
    paths = set(resolve_all(image.stored.file.path for image in read))
    suffixes = IMAGE_SUFFIXES | OTHER_IMAGE_SUFFIXES
    pairs = zip(files, resolve_all(file.path for file in files), strict=True)
    unread = (file for file, path in pairs if file.path.suffix.lower() in suffixes and path not in paths)
    return [file.name for file in unread if not any(map(is_held_out_split, file.name.split("/")[:-1]))]


def _check_splits(folder: Path, train: list[LabeledImage], validation: list[LabeledImage], classes: list[str]) -> None:
    unknown = sorted({image.label for image in validation} - set(classes))
    if train and validation and not unknown:
        return
    counts = f"{len(train)} and {len(validation)} images"
    advice = LABEL_ADVICE
    if len(classes) > 1:
        # The training images have classes, so the validation folder is at fault.
        parts = train[0].name.split("/")
        train_folder = folder.joinpath(*parts[: -1 - len(train[0].folders)])
        advice = (
            "Give the validation images class folders, or a table such as labels.csv with the columns file and label."
        )
        if train_folder != folder and train_folder.is_dir():
            advice += (
                f" To hold out a part of the training images instead, use: --data {shlex.quote(str(train_folder))}"
            )
    elif not train and (table := min(folder.parent.glob("*.csv"), default=None)):
        advice += f"\nIf {table.name} beside this folder has the labels, use: --data {shlex.quote(str(folder.parent))}"
    problem = "The training and validation split must have images of the same classes."
    raise DataError(
        problem if train else "No training image has a class.",
        field="data.path",
        found=f"{f'classes {format_names(unknown, 5)} only in validation' if unknown else counts} in {folder}",
        expected="labeled images for training and for validation",
        next_step=advice,
    )
