"""Read IDX files, the format of MNIST, and open a folder of four of them as a corpus.

Plain files are memory-mapped, and .gz files are decompressed into memory. The t10k images and labels are the test
split.

A file has a big-endian header (0, 0, type, number of dimensions, then each size in 32 bits) followed by the values in C
order. Image datasets use type 8, unsigned bytes (Y. LeCun, C. Cortes, C. Burges, "The MNIST database", format notes).
"""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import DataError
from trainingkit.data.contract import Corpus, Sample
from trainingkit.data.files import DataFile, digest_files, sampled_digest_notes
from trainingkit.data.images.pixels import WHOLE, Normalizer, View, import_pillow, to_array
from trainingkit.data.images.source import Images
from trainingkit.data.read_files import note_read
from trainingkit.data.splits import split_rows, unused_test_notes

UNSIGNED_BYTES = 8


def read_idx(path: Path, dimensions: int) -> np.ndarray:
    """Read an IDX file as a read-only uint8 array with the given number of dimensions.

    Raises:
        DataError: If the file is unreadable or not IDX, has another dtype or number of dimensions, or its size does not
            match its header.
    """
    try:
        with open(path, "rb") as handle:
            is_gzip = handle.read(2) == b"\x1f\x8b"  # browsers may decompress a file but keep its .gz name
        if is_gzip:
            with gzip.open(path, "rb") as handle:
                raw = np.frombuffer(handle.read(), dtype=np.uint8)
        else:
            raw = np.memmap(path, dtype=np.uint8, mode="r")
    except (OSError, EOFError, ValueError, zlib.error) as error:
        raise _invalid_idx_error(path, f"{type(error).__name__}: {error}", dimensions) from error
    header = 4 + 4 * dimensions
    if bytes(raw[:4]) != bytes([0, 0, UNSIGNED_BYTES, dimensions]) or len(raw) < header:
        raise _invalid_idx_error(path, f"first bytes {bytes(raw[:4]).hex()}", dimensions)
    shape = tuple(int(size) for size in np.frombuffer(bytes(raw[4:header]), dtype=">u4"))
    expected = header + int(np.prod(shape, dtype=np.int64))
    if len(raw) != expected:
        raise _invalid_idx_error(path, f"{len(raw)} bytes, where its header {shape} means {expected}", dimensions)
    return raw[header:].reshape(shape)


def find_idx(folder: Path, stem: str) -> Path | None:
    """Find the file `stem` in `folder`. Also accepts .gz, a dot before `idx`, and prefixes such as EMNIST's."""
    prefix, kind = stem.split("-", 1)
    prefixes = (prefix, "test") if prefix == "t10k" else (prefix,)
    names = [f"{each}-{form}" for each in prefixes for form in (kind, kind.replace("-idx", ".idx"))]
    for name in names:
        for path in (folder / name, folder / f"{name}.gz"):
            if path.is_file():
                return path
    matches = [path for name in names for path in sorted(folder.glob(f"emnist-*-{name}*")) if path.is_file()]
    return matches[0] if len({path.name.removesuffix(".gz") for path in matches}) == 1 else None


def find_idx_folder(folder: Path) -> Path | None:
    """Return the folder with the training images: `folder`, or a unique one up to two levels below it."""
    for pattern in ("", "*/", "*/*/"):
        candidates = [folder] if not pattern else sorted(each for each in folder.glob(pattern) if each.is_dir())
        matches = [candidate for candidate in candidates if find_idx(candidate, "train-images-idx3-ubyte")]
        if matches:
            return matches[0] if len(matches) == 1 else None
    return None


def _invalid_idx_error(path: Path, problem: str, dimensions: int) -> DataError:
    return DataError(
        "The IDX file is invalid or truncated.",
        field="data.path",
        found=f"{path}: {problem}",
        expected=f"an IDX file of unsigned bytes with {dimensions} dimensions, plain or .gz",
        next_step="Fetch the file again.",
    )


@dataclass(frozen=True, eq=False)
class ImageArray(Images):
    """The `rows` of one split, selected from uint8 `images` [n, H, W] and their `labels` [n]."""

    images: np.ndarray
    labels: np.ndarray
    rows: np.ndarray
    normalizer: Normalizer

    reads_in_parallel = False  # There is nothing to decode.

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def channels(self) -> int:
        """One, because IDX images are gray."""
        return 1

    @property
    def view(self) -> View:
        """The size of the images."""
        return View(size=self.images.shape[1:])

    def original(self, index: int, channels: int, view: View = WHOLE) -> tuple[np.ndarray, int]:
        """Return the uint8 pixels and the label."""
        row = self.rows[index]
        image = self.images[row]
        if view.box is not None:
            image = to_array(import_pillow().fromarray(image), 1, view)
        return np.repeat(image[..., None], channels, axis=2), int(self.labels[row])

    def to_sample(self, pixels: np.ndarray, label: int) -> Sample:
        """Normalize an image."""
        return self.normalizer.sample(pixels, label)


def open_idx(
    folder: Path, mean: Sequence[float], std: Sequence[float], share: float, held_out: Path | None = None
) -> Corpus:
    """Open IDX files as a corpus. Validation uses `held_out`, or else a random `share` of `train-*`.

    Raises:
        DataError: If a file is missing or damaged, the numbers of images and labels differ, or a split is empty.
    """
    normalizer = Normalizer(mean, std, channels=1)
    train, files = _load_split(folder, "train", normalizer)
    notes: tuple[str, ...] = ()
    if held_out is not None:
        prefix = "t10k" if find_idx(held_out, "t10k-images-idx3-ubyte") else "train"
        validation, validation_files = _load_split(held_out, prefix, normalizer)
        files += validation_files
    else:
        train_rows, validation_rows = split_rows(len(train), share)
        validation = ImageArray(train.images, train.labels, validation_rows, normalizer)
        train = ImageArray(train.images, train.labels, train_rows, normalizer)
        test = find_idx(folder, "t10k-images-idx3-ubyte")
        notes = ("Validation is a fixed random share of train.", *unused_test_notes([test.name] if test else []))
    _check_splits(folder, train, validation)
    note_read(file.path for file in files)
    classes = int(max(train.labels.max(), validation.labels.max())) + 1
    height, width = train.images.shape[1:]
    info = DataInfo(
        f"IDX images in {folder.name}",
        "images",
        digest_files(files),
        "not stated",
        len(train),
        len(validation),
        classes=classes,
        image_shape=(1, height, width),
        notes=(*notes, *sampled_digest_notes(files)),
    )
    return Corpus(train, validation, info)


def _load_split(folder: Path, prefix: str, normalizer: Normalizer) -> tuple[ImageArray, list[DataFile]]:
    paths = [_require_idx(folder, f"{prefix}-images-idx3-ubyte"), _require_idx(folder, f"{prefix}-labels-idx1-ubyte")]
    images, labels = read_idx(paths[0], 3), read_idx(paths[1], 1)
    if len(images) != len(labels):
        raise DataError(
            "Images and labels do not match.",
            field="data.path",
            found=f"{len(images)} images and {len(labels)} labels for {prefix} in {folder}",
            expected="one label for each image",
            next_step="Download both files again from the same source.",
        )
    files = [DataFile(path.name, path, path.stat().st_size) for path in paths]
    return ImageArray(images, labels, np.arange(len(images)), normalizer), files


def _require_idx(folder: Path, stem: str) -> Path:
    path = find_idx(folder, stem)
    if path is None:
        raise DataError(
            "An IDX file is missing.",
            field="data.path",
            found=f"{folder} without {stem}",
            expected=f"{stem} or {stem}.gz",
            next_step="Copy it into the same folder.",
        )
    return path


def _check_splits(folder: Path, train: ImageArray, validation: ImageArray) -> None:
    if not len(train) or not len(validation) or train.images.shape[1:] != validation.images.shape[1:]:
        raise DataError(
            "The training or validation split is empty, or their image sizes differ.",
            field="data.path",
            found=f"{len(train)} images of {train.images.shape[1:]} and {len(validation)} of "
            f"{validation.images.shape[1:]} in {folder}",
            expected="at least one image for each split, all of one size",
            next_step="Check that all files belong to one dataset.",
        )
