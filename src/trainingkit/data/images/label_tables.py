"""Find the classes of images in the tables beside them.

A table names an image by its path, by the end of its path, or by either without the extension. The column that names
the most images is the file column. A text file has no header: each line holds a file name and then its class.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from trainingkit.core.errors import DataError
from trainingkit.core.units import format_names
from trainingkit.data.files import DataFile
from trainingkit.data.rows import is_table, read_rows
from trainingkit.data.rows.row import TableError, read_lines
from trainingkit.data.splits import is_held_out_split, is_split_name, is_test_split

FROM_NAMES = "names"
"""The value of `data.labels` that takes each class from the file name, as in cat.12.jpg."""
IMAGENET_COLUMN = "predictionstring"
"""ImageNet's tables have the class and then bounding boxes in this column."""
LABEL_COLUMNS = ("label", "labels", "class", "classname", "category", "target", "breed", "species", IMAGENET_COLUMN)
MIN_NUMBERED_ROWS = 100
"""A table with this many different labels, none of them repeated, numbers its images instead of classifying them."""


class Label(NamedTuple):
    """An image's class, and its split if the table gives one: "train", "validation" or "test"."""

    name: str
    split: str | None


@dataclass
class Labels:
    """What the tables say.

    Attributes:
        by_image: The label of each image, by its `DataFile.name`.
        tables: The tables that gave them.
        missing: The images that they list for training, but that do not exist.
    """

    by_image: dict[str, Label] = field(default_factory=dict)
    tables: list[DataFile] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)


def find_labels(
    files: Sequence[DataFile],
    images: Mapping[str, str | None],
    wanted: Collection[str],
    table: str | None,
    column: str | None,
    encoding: str,
) -> Labels:
    """Read the labels of the `wanted` images.

    Args:
        files: All files of the dataset.
        images: The name of each image, with the split of its folder.
        table, column, encoding: The settings `data.labels`, `data.label_column` and `data.encoding`.

    Raises:
        DataError: If a table is unclear about an image or about its columns, or tables contradict each other.
    """
    if table == FROM_NAMES:
        return Labels({name: Label(label, None) for name in wanted if (label := _class_in_name(name))})
    index = _index_by_name(images)
    labels = Labels()
    splits = {images[name] for name in wanted}
    encoding_error = None
    for file in _candidates(files, index, table):
        if None not in splits and _split_of(file) not in {None, *splits}:
            continue  # ImageNet's tables of training images have over a million rows.
        try:
            rows = _read_table(file, encoding)
        except TableError as error:
            if table is not None:
                raise
            if error.field == "data.encoding" and _names_images(file, images, index):
                encoding_error = error
            continue  # It may be any other file. Images that stay without a label are reported.
        _add_table(labels, _Table(file, rows, images, index), wanted, column)
    if encoding_error is not None and any(name not in labels.by_image for name in wanted):
        raise encoding_error
    return labels


def split_kind(name: str) -> str | None:
    """Return "train", "validation" or "test" if a name denotes such a split."""
    if is_test_split(name):
        return "test"
    if is_held_out_split(name):
        return "validation"
    return "train" if is_split_name(name) else None


def _split_of(table: DataFile) -> str | None:
    return split_kind(table.path.name.partition(".")[0])


def _class_in_name(name: str) -> str:
    return re.sub(r"[-_. ]*\(?\d+\)?$", "", name.rpartition("/")[2].rpartition(".")[0])


def _index_by_name(images: Iterable[str]) -> dict[str, list[str]]:
    """Group the images by their file name, with and without the extension."""
    index: dict[str, list[str]] = {}
    for image in images:
        name = image.rpartition("/")[2]
        index.setdefault(name, []).append(image)
        index.setdefault(name.rpartition(".")[0], []).append(image)
    return index


def _candidates(files: Sequence[DataFile], index: Collection[str], table: str | None) -> list[DataFile]:
    if table is not None:
        return [file for file in files if file.name == table]
    tables = (file for file in files if is_table(file.path) or file.path.suffix.lower() == ".txt")
    # A competition's sample submission has made-up labels, and a file named like an image describes only that image.
    return [file for file in tables if "submission" not in file.name.lower() and file.path.stem not in index]


def _names_images(file: DataFile, images: Mapping[str, str | None], index: Mapping[str, list[str]]) -> bool:
    """Return whether a file in an unknown encoding is a table of these images. Latin-1 decodes any byte."""
    try:
        table = _Table(file, _read_table(file, "latin-1"), images, index)
    except TableError:
        return False
    column = table.file_column()
    return column is not None and any(table.matches(row.get(column)) for row in table.rows)


def _read_table(file: DataFile, encoding: str) -> list[dict[str, Any]]:
    if is_table(file.path):
        return [row.values for row in read_rows(file.path, encoding=encoding)]
    lines = read_lines(file.path, encoding)
    cells = (line.split("\t") if "\t" in line else line.rsplit(maxsplit=1) for line in lines)
    return [{"file": each[0], "label": each[1]} for each in cells if len(each) > 1]


def _text(value: Any) -> str:
    if isinstance(value, float) and value.is_integer():  # pandas turns a column of integers with a gap into floats.
        value = int(value)
    return "" if value is None or value != value else str(value).strip()  # noqa: PLR0124 - NaN is an empty cell


@dataclass
class _Table:
    """The rows of a table, and the images that they may name."""

    file: DataFile
    rows: list[dict[str, Any]]
    images: Mapping[str, str | None]
    index: Mapping[str, list[str]]

    def __post_init__(self) -> None:
        self.split = _split_of(self.file)
        self.columns = list(dict.fromkeys(name for row in self.rows for name in row))

    def matches(self, cell: Any) -> list[str]:
        """Return the images that a cell may name. Several splits often have a 1.jpg."""
        path = "/" + _text(cell).replace("\\", "/").removeprefix("./").lstrip("/")
        named = self.index.get(path.rpartition("/")[2], [])
        by_path = [
            name for name in named if path in (f"/{name}"[-len(path) :], f"/{name}".rpartition(".")[0][-len(path) :])
        ]
        # The table may also have the paths of another machine.
        found = by_path or [name for name in named if path.endswith(f"/{name}")] or named
        found = [name for name in found if None in (self.split, self.images[name]) or self.images[name] == self.split]
        folder = self.file.name[: self.file.name.rfind("/") + 1]
        found = [name for name in found if name.startswith(folder)] or found
        return [name for name in found if self.images[name] != "test"] or found

    def file_column(self) -> str | None:
        """Return the column that names the most images. The unnamed index of pandas loses a tie."""

        def score(column: str) -> tuple[int, bool]:
            cells = {_text(row.get(column)) for row in self.rows}
            return sum(bool(self.matches(cell)) for cell in cells), not re.fullmatch(r"(Unnamed.*|index|\W*)", column)

        return max(self.columns, key=score, default=None)

    def label_column(self, file_column: str, given: str | None) -> str:
        """Return the column with the class: the given one, one with a usual name, or the only other one."""
        others = [name for name in self.columns if name != file_column and name.lower() != "split"]
        if given in others:
            return given
        by_word = {re.sub(r"[\W_]", "", name.lower()): name for name in others}
        usual = [by_word[word] for word in LABEL_COLUMNS if word in by_word]
        if given is None and (usual or len(others) == 1):
            return (usual or others)[0]
        raise DataError(
            "It is not clear which column holds the class of an image.",
            field="data.label_column",
            found=f"{self.file.name} with the columns {format_names(self.columns, 10)}",
            expected="one column with one class for each image",
            next_step=f"Name it, for example: --set data.label_column={(others or ['label'])[-1]}",
        )


def _add_table(labels: Labels, table: _Table, wanted: Collection[str], given_column: str | None) -> None:
    file_column = table.file_column()
    if file_column is None or len(table.columns) < 2:
        return
    rows = table.rows
    if table.matches(file_column):  # The table has no header, so its first row became the names of the columns.
        rows = [{name: name for name in table.columns}, *rows]
    matches = [table.matches(row.get(file_column)) for row in rows]
    if not any(name in wanted for names in matches for name in names):
        return

    column = table.label_column(file_column, given_column)
    classes = [_text(row.get(column)) for row in rows]
    if column.lower() == IMAGENET_COLUMN:
        classes = [each.partition(" ")[0] for each in classes]
    if len(set(classes)) == len(classes) >= MIN_NUMBERED_ROWS:
        return
    labels.tables.append(table.file)
    split_column = next((name for name in table.columns if name.lower() == "split"), "")
    for row, names, name_of_class in zip(rows, matches, classes, strict=True):
        label = Label(name_of_class, split_kind(_text(row.get(split_column))) or table.split)
        cell = _text(row.get(file_column))
        if len(names) > 1:
            found = f"{cell!r} in {table.file.name} fits {format_names(names, 3)}"
            raise _unclear_error(found, "Write the paths of the images into the table.")
        if not names and cell and label.split in (None, "train"):
            labels.missing.append(cell)
        if names and names[0] in wanted and name_of_class:
            _add_label(labels, names[0], label)


def _add_label(labels: Labels, image: str, label: Label) -> None:
    earlier = labels.by_image.get(image, label)
    if earlier.name != label.name or len({earlier.split, label.split} - {None}) > 1:
        tables = [file.name for file in labels.tables]
        first, second = (f"{each.name!r} ({each.split or 'no split'})" for each in (earlier, label))
        advice = f"Choose one table: --set data.labels={tables[-1]}" if len(tables) > 1 else "List each image once."
        raise _unclear_error(f"{image} is both {first} and {second} in {format_names(tables, 3)}", advice)
    labels.by_image[image] = Label(label.name, label.split or earlier.split)


def _unclear_error(found: str, next_step: str) -> DataError:
    return DataError(
        "The class of an image is not clear.",
        field="data.labels",
        found=found,
        expected="one class for each image",
        next_step=next_step,
    )
