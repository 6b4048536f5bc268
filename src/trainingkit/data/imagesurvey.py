"""Scan all image headers before training, to find sizes, channel counts and damaged files.

Small datasets are fully decoded. In larger ones, only images without their format's end marker are decoded, which finds
truncated files. The result is cached, so only the first process scans.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, dataclass
from typing import IO, Any

from trainingkit.core.files import cache_folder, write_atomic
from trainingkit.data.images import channels_of, image_module, more_than_8_bits, upright_size

Opener = Callable[[], IO[bytes]]
FULL_DECODE_MAX_BYTES = 32 * 10**6
"""Datasets up to this size are fully decoded."""
TAIL_BYTES = 4096
END_MARKERS = {"PNG": b"IEND", "JPEG": b"\xff\xd9", "GIF": b";"}
VERSION = 1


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
    path = cache_folder("images") / f"{hashlib.sha256(f'{VERSION} {key}'.encode()).hexdigest()[:32]}.json"
    with contextlib.suppress(OSError, ValueError, TypeError):
        stored = [ImageHeader(*row) for row in json.loads(path.read_text(encoding="utf-8"))]
        if len(stored) == len(openers):
            return stored
    image_module().init()
    whole = total_bytes <= FULL_DECODE_MAX_BYTES
    with ThreadPoolExecutor(min(16, 4 * (os.cpu_count() or 1))) as threads:
        scanned = list(threads.map(lambda opener: read_header(opener, whole=whole), openers))
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, json.dumps([astuple(entry) for entry in scanned]))
    return scanned


def read_header(opener: Opener, *, whole: bool) -> ImageHeader:
    """Read an image's header. Decode it fully if `whole` is set or the file seems truncated."""
    image = image_module()
    try:
        with opener() as handle, image.open(handle) as picture:
            height, width = upright_size(picture)
            if more_than_8_bits(picture):
                return ImageHeader(problem="more than 8 bits per channel; scale it to 8 bits")
            channels = channels_of(picture)
            if whole or _lacks_end_marker(handle, picture):
                picture.load()
            return ImageHeader(channels, height, width)
    except image.UnidentifiedImageError:
        return ImageHeader(problem="not an image that pillow can read")
    except (OSError, SyntaxError, ValueError, EOFError, image.DecompressionBombError) as error:
        return ImageHeader(problem=f"damaged: {error}")


def _lacks_end_marker(handle: IO[bytes], picture: Any) -> bool:
    """Return whether the format's end marker is missing. Formats without one always give True."""
    place = handle.tell()
    size = handle.seek(0, os.SEEK_END)
    handle.seek(max(size - TAIL_BYTES, 0))
    tail = handle.read()
    handle.seek(place)
    return picture.format not in END_MARKERS or END_MARKERS[picture.format] not in tail
