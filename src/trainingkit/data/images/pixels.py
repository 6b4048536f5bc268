"""Check the images of a dataset, choose a common shape, and convert them to the float arrays that models take.

All headers are scanned before training, to find sizes, channel counts and damaged files. Small datasets are fully
decoded. In larger ones, only images without their format's end marker are decoded, which finds truncated files. The
result is cached, so only the first process scans.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, dataclass
from typing import IO, Any, NamedTuple

import numpy as np

from trainingkit.core.datainfo import DataLoss
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.files import cache_folder, write_atomic

IMAGE_SUFFIXES = {".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".ppm", ".pgm"}
OTHER_IMAGE_SUFFIXES = {".heic", ".heif", ".avif", ".jxl", ".jp2", ".pbm", ".tga", ".svg", ".psd", ".exr", ".dcm"}
OTHER_IMAGE_SUFFIXES |= {".dng", ".raw", ".cr2", ".cr3", ".nef", ".arw", ".orf", ".raf"}
"""Formats that are not read. Unlike a README, such a file is data that the run would lose."""
REDUCING_GAP = 2
"""A whole JPEG is decoded at no less than this multiple of its final size. The result then differs from a full decoding
by about one level in 255, so the model is validated on what its exported processor produces."""

ORIENTATION_TAG = 0x0112
TRANSPOSED_ORIENTATIONS = (5, 6, 7, 8)
"""EXIF orientations that exchange height and width."""

Opener = Callable[[], IO[bytes]]
FULL_DECODE_MAX_BYTES = 32 * 10**6
"""Datasets up to this size are fully decoded."""
TAIL_BYTES = 4096
END_MARKERS = {"PNG": b"IEND", "JPEG": b"\xff\xd9", "GIF": b";"}
CACHE_VERSION = 2

LARGE_PIXELS = 1 << 20
MAX_NAMES_SHOWN = 5


@dataclass(frozen=True)
class Normalizer:
    """Computes (pixel / 255 - mean) / std per channel.

    Args:
        mean, std: One value for all channels, or one per channel. `std` must be positive.

    Raises:
        ConfigError: If the number of values does not match `channels`, or `std` is not positive.
    """

    mean: Sequence[float]
    std: Sequence[float]
    channels: int

    def __post_init__(self) -> None:
        for name, values in (("mean", self.mean), ("std", self.std)):
            if len(values) not in (1, self.channels) or (name == "std" and min(values) <= 0):
                raise ConfigError(
                    "The image normalization values are invalid.",
                    field=f"data.{name}",
                    found=list(values),
                    expected=f"1 or {self.channels} numbers" + (" above 0" if name == "std" else ""),
                    next_step=f"Give one number for all channels, for example {name} = [0.5].",
                )

    def sample(self, pixels: np.ndarray, label: int) -> dict[str, np.ndarray]:
        """Normalize an image and pair it with its label.

        Args:
            pixels: [H, W] or [H, W, C] uint8.

        Returns:
            `pixel_values`: [C, H, W] float32; `labels`: [] int64.
        """
        planes = pixels[None] if pixels.ndim == 2 else pixels.transpose(2, 0, 1)
        mean = np.array(self.mean, dtype=np.float32)[:, None, None]
        std = np.array(self.std, dtype=np.float32)[:, None, None]
        values = planes.astype(np.float32, order="C")
        values /= np.float32(255)
        values -= mean
        values /= std
        return {"pixel_values": values, "labels": np.array(label, dtype=np.int64)}


def _has_more_than_8_bits(picture: Any) -> bool:
    """Return whether a pillow image is 16- or 32-bit grayscale, which conversion to 8 bits would clip."""
    return picture.mode[0] in "IF"


def _is_transposed(picture: Any) -> bool:
    """Return whether the EXIF orientation exchanges height and width."""
    has_metadata = picture.info.keys() & {"exif", "xmp", "XML:com.adobe.xmp"}
    return bool(has_metadata) and picture.getexif().get(ORIENTATION_TAG, 1) in TRANSPOSED_ORIENTATIONS


class Box(NamedTuple):
    """A rectangle, in fractions of an image's width and height."""

    left: float = 0.0
    top: float = 0.0
    right: float = 1.0
    bottom: float = 1.0


@dataclass(frozen=True)
class View:
    """The part of an image to read, and the size that is needed.

    Args:
        size: The (height, width) to resize to. Without it, the part keeps its proportions.
        min_side: Without `size`, a JPEG may be reduced as long as both sides can still be resized to this.
        box: A random crop, or None for the whole image. It may be applied before or after the EXIF orientation.
    """

    size: tuple[int, int] | None = None
    min_side: int | None = None
    box: Box | None = None


WHOLE = View()


def to_array(picture: Any, channels: int, view: View = WHOLE) -> np.ndarray:
    """Decode a newly opened picture, and return upright uint8 pixels: [H, W] for one channel, [H, W, 3] for three.

    Raises:
        ValueError: If the image has more than 8 bits per channel, which pillow would clip.
    """
    from PIL import ImageOps

    if _has_more_than_8_bits(picture):
        raise ValueError(
            f"more than 8 bits per channel (mode {picture.mode!r}) would be clipped; scale it to 8 bits first"
        )
    mode = "L" if channels == 1 else "RGB"
    size = view.size and (view.size[1], view.size[0])
    if extent := _reduce_decoding(picture, view):
        # Its last row and column may be partial, and only the stored orientation says on which sides they are.
        stored_size = view.size if _is_transposed(picture) else size
        picture = _resize(picture, mode, extent, view.box, stored_size)
        ImageOps.exif_transpose(picture, in_place=True)
    else:
        ImageOps.exif_transpose(picture, in_place=True)
        picture = _resize(picture, mode, picture.size, view.box, size)
    return np.asarray(picture)


def _reduce_decoding(picture: Any, view: View) -> tuple[float, float] | None:
    """Make a large JPEG decode at a half, a quarter or an eighth of its size. If so, return that width and height."""
    side = max(view.size) if view.size else view.min_side
    if side is None:
        return None
    # A random crop has no counterpart at inference, so it needs only as many pixels as it keeps.
    left, top, right, bottom = view.box or Box(0, 0, 1 / REDUCING_GAP, 1 / REDUCING_GAP)
    full_size = picture.size
    draft = picture.draft(None, (math.ceil(side / (right - left)), math.ceil(side / (bottom - top))))
    return draft[1][2:] if draft and picture.size != full_size else None


def _resize(picture: Any, mode: str, extent: tuple[float, float], box: Box | None, size: tuple[int, int] | None) -> Any:
    """Return the `box` of a picture whose (width, height) is `extent`, in the given mode and (width, height)."""
    if picture.mode != mode:
        picture = picture.convert(mode)
    left, top, right, bottom = (share * side for share, side in zip(box or Box(), extent * 2, strict=True))
    size = size or (max(1, round(right - left)), max(1, round(bottom - top)))
    return picture.resize(size, box=(left, top, right, bottom))


def import_pillow() -> Any:
    """Import and return `PIL.Image`.

    Raises:
        DataError: If pillow is not installed.
    """
    try:
        from PIL import Image
    except ImportError as error:
        raise DataError(
            "Reading image files needs pillow, which is not installed.",
            field="data.kind",
            found=str(error),
            expected="the package pillow",
            next_step="Run: pip install pillow",
        ) from error
    return Image


@dataclass(frozen=True)
class ImageHeader:
    """An image's channel count (1 or 3) and upright size, or the reason why it is unusable."""

    channels: int = 0
    height: int = 0
    width: int = 0
    problem: str = ""


def scan_headers(openers: Sequence[Opener], key: str, total_bytes: int) -> list[ImageHeader]:
    """Inspect every image, in order.

    Args:
        openers: One function per image that opens its file for reading.
        key: A cache key that changes whenever an image does.
        total_bytes: The combined size of all images.
    """
    path = cache_folder("images") / f"{hashlib.sha256(f'{CACHE_VERSION} {key}'.encode()).hexdigest()[:32]}.json"
    with contextlib.suppress(OSError, ValueError, TypeError):
        stored = [ImageHeader(*row) for row in json.loads(path.read_text(encoding="utf-8"))]
        if len(stored) == len(openers):
            return stored
    import_pillow().init()
    decode = total_bytes <= FULL_DECODE_MAX_BYTES
    with ThreadPoolExecutor(min(16, 4 * (os.cpu_count() or 1))) as threads:
        scanned = list(threads.map(lambda opener: read_header(opener, decode=decode), openers))
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, json.dumps([astuple(entry) for entry in scanned]))
    return scanned


def read_header(opener: Opener, *, decode: bool) -> ImageHeader:
    """Read an image's header. Decode it fully if `decode` is set or the file seems truncated."""
    image = import_pillow()
    try:
        with opener() as handle, image.open(handle) as picture:
            width, height = picture.size
            if _is_transposed(picture):
                width, height = height, width
            if _has_more_than_8_bits(picture):
                return ImageHeader(problem="more than 8 bits per channel; scale it to 8 bits")
            channels = 1 if picture.mode in ("1", "L", "LA") else 3
            if decode or _lacks_end_marker(handle, picture):
                picture.load()
            return ImageHeader(channels, height, width)
    except image.UnidentifiedImageError:
        return ImageHeader(problem="not an image that pillow can read")
    except (OSError, SyntaxError, ValueError, EOFError, image.DecompressionBombError) as error:
        return ImageHeader(problem=f"damaged: {error}")


def _lacks_end_marker(handle: IO[bytes], picture: Any) -> bool:
    """Return whether an image file lacks its format's end marker. Always True for formats that have none."""
    position = handle.tell()
    size = handle.seek(0, os.SEEK_END)
    handle.seek(max(size - TAIL_BYTES, 0))
    tail = handle.read()
    handle.seek(position)
    return picture.format not in END_MARKERS or END_MARKERS[picture.format] not in tail


@dataclass(frozen=True)
class CommonShape:
    """The (channels, height, width) of all samples, and notes for the user."""

    shape: tuple[int, int, int]
    notes: tuple[str, ...]


def common_shape(headers: Sequence[ImageHeader], *, channels: int | None, image_size: int | None) -> CommonShape:
    """Choose RGB if any image has color, and the most frequent size, unless the arguments override them."""
    channels = channels or max(header.channels for header in headers)
    if image_size is not None:
        return CommonShape((channels, image_size, image_size), ())
    sizes = Counter((header.height, header.width) for header in headers)
    (height, width), _ = max(sizes.items(), key=lambda item: (item[1], -item[0][0] * item[0][1]))
    notes: list[str] = []
    if len(sizes) > 1:
        count = len(headers) - sizes[height, width]
        notes.append(
            f"Images have {len(sizes)} sizes: {count} of {len(headers)} are resized to the most frequent one, "
            f"{height} x {width}. Set data.image_size to choose the size."
        )
    if height * width > LARGE_PIXELS:
        notes.append(f"Images are large ({height} x {width} pixels); data.image_size = 224 makes training much faster.")
    return CommonShape((channels, height, width), tuple(notes))


def _unusable_image_notes(names: Sequence[str], headers: Sequence[ImageHeader]) -> tuple[str, ...]:
    """Return one note per kind of problem, naming the first affected images."""
    by_problem: dict[str, list[str]] = {}
    for name, header in zip(names, headers, strict=True):
        if header.problem:
            by_problem.setdefault(header.problem, []).append(name)
    return tuple(
        f"{len(affected)} images were skipped, {problem}: {', '.join(affected[:MAX_NAMES_SHOWN])}"
        + ", ..." * (len(affected) > MAX_NAMES_SHOWN)
        for problem, affected in by_problem.items()
    )


def unusable_images(names: Sequence[str], headers: Sequence[ImageHeader]) -> DataLoss:
    """Count the images that cannot be read, with one cause per kind of problem."""
    unusable = sum(bool(header.problem) for header in headers)
    return DataLoss(len(headers), "images", unusable=unusable, causes=_unusable_image_notes(names, headers))


def require_usable(classes: Sequence[object], names: Sequence[str], headers: Sequence[ImageHeader], field: str) -> None:
    """Raise a DataError if a class has no usable image."""
    usable_classes = {label for label, header in zip(classes, headers, strict=True) if not header.problem}
    for label, name, header in zip(classes, names, headers, strict=True):
        if label not in usable_classes:
            raise DataError(
                f"No image of the class {label!r} can be used.",
                field=field,
                found=f"{name}: {header.problem}",
                expected="images that pillow can read, with 8 bits per channel",
                next_step="Scale them to 8 bits." if "8 bits" in header.problem else "Fetch the images again.",
            )
