"""List the labeled images in WebDataset shards.

A shard is a tar file. The members whose names agree up to the first dot form one sample, such as 0001.jpg and 0001.cls.
Each shard is indexed once, and its images are then read by offset. Training therefore shuffles all samples in each
epoch and resumes exactly, which a sequential reader with a shuffle buffer could not.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import re
import shutil
import tarfile
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple

import filelock

from trainingkit.core.errors import DataError
from trainingkit.core.files import SEEK_BUFFER_BYTES, cache_folder, write_atomic
from trainingkit.core.status import with_progress
from trainingkit.data.files import (
    READ_ERRORS,
    DataFile,
    compression_format,
    files_cache_key,
    find_files,
    open_decompressed,
    total_bytes,
    without_files,
)
from trainingkit.data.images.label_tables import split_kind
from trainingkit.data.images.labeled import LabeledImage, Listing
from trainingkit.data.images.pixels import IMAGE_SUFFIXES, OTHER_IMAGE_SUFFIXES
from trainingkit.data.images.source import ImageFile
from trainingkit.data.remote import cache_errors, read_range, with_versions
from trainingkit.data.splits import split_by_name, unused_test_notes

SHARD_SUFFIXES = (".tar", ".tar.gz", ".tgz")
LABEL_KEYS = ("cls", "label", "class")
"""The extensions of a member with the class, and its keys in a JSON member."""
PEEKED_BYTES = 1 << 18
MAX_NUMBERED_CLASSES = 1 << 17
"""Larger numbers are identifiers, and not positions in the classifier."""
INDEX_VERSION = 1


class _Entry(NamedTuple):
    """One sample of a shard. `label` is empty if it has none, and `start` is 0 unless it has exactly one image."""

    name: str
    start: int
    n_bytes: int
    label: str


def holds_image_shards(files: Sequence[DataFile]) -> bool:
    """Return whether local or remote files are mostly tar files, and the first of them begins with images."""
    shards = [file for file in files if is_shard(file)]
    if 2 * total_bytes(shards) <= total_bytes(files):
        return False
    head = io.BytesIO(read_range(with_versions(shards[:1])[0], 0, PEEKED_BYTES))
    with contextlib.suppress(tarfile.TarError, *READ_ERRORS), tarfile.open(fileobj=head, mode="r|*") as archive:
        return any(PurePosixPath(member.name).suffix.lower() in IMAGE_SUFFIXES for member in archive)
    return False


def is_shard(file: DataFile) -> bool:
    """Return whether a file is named like a shard."""
    return file.name.lower().endswith(SHARD_SUFFIXES)


def list_shards(
    name: str, files: Sequence[DataFile], *, share: float, validation_path: str | None, label_column: str | None
) -> Listing:
    """List the images in the shards among `files`. Without validation shards, a `share` is held out by name.

    Args:
        label_column: The extension of the member with the class, or its key in the JSON member.

    Raises:
        DataError: If a shard is damaged, or a split has no labeled image.
    """
    shards = [file for file in files if is_shard(file)]
    train, validation, test = _by_split(shards)
    if validation_path is not None:
        given = [file for file in find_files(validation_path, field="data.validation_path")[0] if is_shard(file)]
        given_train, given_validation, given_test = _by_split(given)
        validation = given_validation or given_test or given_train
        if not validation:
            raise DataError(
                "The validation data are not in the format of the training data.",
                field="data.validation_path",
                found=validation_path,
                expected="WebDataset shards",
                next_step="Name a tar file, or a folder or glob of them.",
            )
        train = without_files(train, validation)
        held_out = {file.path.resolve() for file in validation}
        test = [file for file in test if file.path.resolve() not in held_out]

    train_images, lost = _list_images(train, label_column)
    if validation:
        validation_images, lost_in_validation = _list_images(validation, label_column)
        lost += lost_in_validation
    else:
        train_images, validation_images = split_by_name(train_images, [each.name for each in train_images], share)
    others = [file for file in files if file.path.suffix.lower() in IMAGE_SUFFIXES]
    return Listing(
        f"WebDataset shards in {name}",
        train_images,
        validation_images,
        _classes({image.label for image in train_images + validation_images}),
        containers=[*train, *validation],
        unread={
            "lack a label, have another format, or share their sample with another image": lost,
            "lie outside the shards": [file.name for file in others],
        },
        warnings=unused_test_notes(file.name for file in test),
    )


def _by_split(shards: Sequence[DataFile]) -> tuple[list[DataFile], list[DataFile], list[DataFile]]:
    """Return the training, validation and test shards, by names such as val/0.tar or imagenet-val-0003-of-0064.tar."""
    splits: dict[str, list[DataFile]] = {"train": [], "validation": [], "test": []}
    for shard in shards:
        *folders, name = shard.name.split("/")
        parts = [*folders, re.sub(r"-of-\d+", "", name).lower().removesuffix(".gz").rpartition(".")[0]]
        splits[next(filter(None, map(split_kind, parts)), "train")].append(shard)
    if not splits["train"]:  # The user has named only these.
        return list(shards), [], []
    return splits["train"], splits["validation"], splits["test"]


def _classes(labels: set[str]) -> list[str]:
    """Return the names of the classes. Numbers keep their value, even if some do not occur."""
    if all(re.fullmatch(r"0|[1-9][0-9]*", label) for label in labels):
        numbers = sorted(map(int, labels))
        return list(map(str, range(numbers[-1] + 1) if numbers[-1] < MAX_NUMBERED_CLASSES else numbers))
    return sorted(labels)


def _list_images(shards: Sequence[DataFile], label_column: str | None) -> tuple[list[LabeledImage], list[str]]:
    """Return the labeled images, and the names of the other samples."""
    images = []
    lost = []
    for shard in with_progress(shards, lambda done: f"{done:,} of {len(shards):,} shards", label="Indexing"):
        path, entries = _index(shard, label_column)
        for entry in entries:
            name = f"{shard.name}/{entry.name}"
            if entry.start and entry.label:
                images.append(LabeledImage(ImageFile(DataFile(name, path, entry.n_bytes), entry.start), (entry.label,)))
            else:
                lost.append(name)
    if len(images) < 2:
        raise DataError(
            "The shards have no labeled images.",
            field="data.path",
            found=f"{len(images)} images with a class, and {len(lost)} samples such as {(lost or ['none'])[0]}",
            expected="samples such as 0001.jpg with 0001.cls, or with a label in 0001.json",
            next_step="Name the extension or JSON key of the class: --set data.label_column=NAME. "
            f"Unpack an archive of class folders instead: tar -xf {shards[0].path}",
        )
    return images, lost


def _index(shard: DataFile, label_column: str | None) -> tuple[Path, list[_Entry]]:
    """Return the path of the uncompressed shard, and its samples. The ranks of a host share this work."""
    folder = cache_folder("images")
    key = hashlib.sha256(f"{INDEX_VERSION} {files_cache_key([shard])}".encode()).hexdigest()[:32]
    with cache_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
        with filelock.FileLock(folder / f"{key}.lock"):
            try:
                path = _uncompressed(shard, folder / f"{key}.tar")
                index = folder / f"{key}-{hashlib.sha256(repr(label_column).encode()).hexdigest()[:8]}.json"
                with contextlib.suppress(OSError, ValueError, TypeError):
                    return path, [_Entry(*row) for row in json.loads(index.read_bytes())]
                entries = _read_entries(path, (label_column,) if label_column else LABEL_KEYS)
            except (tarfile.TarError, *READ_ERRORS) as error:
                if getattr(error, "errno", None) is not None:  # The disk has failed, and not the shard's format.
                    raise
                raise DataError(
                    "A shard is damaged or incomplete.",
                    field="data.path",
                    found=f"{shard.path}: {error}",
                    expected="a complete tar file",
                    next_step="Fetch or write it again.",
                ) from error
            write_atomic(index, json.dumps(entries))
    return path, entries


def _uncompressed(shard: DataFile, copy: Path) -> Path:
    with open(shard.path, "rb") as file:
        if compression_format(file.read(8)) is None:
            return shard.path
    if not copy.is_file():
        partial = copy.with_suffix(".part")
        with open_decompressed(shard.path) as source, open(partial, "wb") as target:
            shutil.copyfileobj(source, target)
        partial.replace(copy)
    return copy


def _read_entries(path: Path, label_keys: Sequence[str]) -> list[_Entry]:
    samples: dict[str, dict[str, tarfile.TarInfo]] = {}
    with open(path, "rb", buffering=SEEK_BUFFER_BYTES) as file, tarfile.open(fileobj=file, mode="r:") as archive:
        end = 0
        for member in archive:
            end = member.offset_data + member.size + -member.size % tarfile.BLOCKSIZE
            folder, _, name = member.name.rpartition("/")
            key, _, extension = name.partition(".")
            if key and not member.isdir():
                members = samples.setdefault(f"{folder}/{key}", {})
                if extension.lower() in members:
                    raise tarfile.ReadError(f"it holds {member.name} twice")
                members[extension.lower()] = member
        # tarfile takes a damaged or missing header for the end of the archive.
        file.seek(end)
        if file.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise tarfile.ReadError(f"it has no valid header or end marker at byte {end}")
        entries = (_entry(file, members, label_keys) for members in samples.values())
        return [entry for entry in entries if entry is not None]


def _entry(file: IO[bytes], members: dict[str, tarfile.TarInfo], label_keys: Sequence[str]) -> _Entry | None:
    """Describe a sample, or return None for members without an image, such as a README."""
    by_suffix = [(PurePosixPath(member.name).suffix.lower(), member) for member in members.values()]
    images = [member for suffix, member in by_suffix if suffix in IMAGE_SUFFIXES]
    if len(images) == 1 and images[0].isfile():
        return _Entry(images[0].name, images[0].offset_data, images[0].size, _read_label(file, members, label_keys))
    unusable = images or [member for suffix, member in by_suffix if suffix in OTHER_IMAGE_SUFFIXES]
    return _Entry(unusable[0].name, 0, 0, "") if unusable else None


def _read_label(file: IO[bytes], members: dict[str, tarfile.TarInfo], keys: Sequence[str]) -> str:
    def read(extension: str) -> bytes:
        file.seek(members[extension].offset_data)
        return file.read(members[extension].size)

    label: Any = None
    with contextlib.suppress(ValueError, TypeError):  # The sample is then reported as one without a label.
        if extension := next((key.lower() for key in keys if key.lower() in members), None):
            label = read(extension).decode("utf-8-sig")
        elif "json" in members:
            fields = json.loads(read("json"))
            label = next((fields[key] for key in keys if key in fields), None)
    text = str(label).strip() if isinstance(label, str | int) else ""
    return "" if text == "-1" else text  # Test splits mark their hidden labels in this way.
