"""Choose a common shape for the images of a dataset, and report the unusable ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from trainingkit.core.errors import DataError
from trainingkit.data.imagesurvey import ImageHeader

LARGE_PIXELS = 1 << 20
MAX_NAMES_SHOWN = 5


@dataclass(frozen=True)
class Shape:
    """The (channels, height, width) of all samples, whether resizing is needed, and notes for the user."""

    shape: tuple[int, int, int]
    resize: bool
    notes: tuple[str, ...]


def common_shape(headers: Sequence[ImageHeader], *, channels: int | None, image_size: int | None) -> Shape:
    """Choose RGB if any image has color, and the most frequent size, unless the arguments override them."""
    colours = channels or max(header.channels for header in headers)
    if image_size is not None:
        return Shape((colours, image_size, image_size), True, ())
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
    return Shape((colours, height, width), len(sizes) > 1, tuple(notes))


def unusable_image_notes(names: Sequence[str], headers: Sequence[ImageHeader]) -> tuple[str, ...]:
    """Return one note per kind of problem, naming the first affected images."""
    by_problem: dict[str, list[str]] = {}
    for name, header in zip(names, headers, strict=True):
        if header.problem:
            by_problem.setdefault(header.problem, []).append(name)
    return tuple(
        f"{len(found)} images were skipped, {problem}: {', '.join(found[:MAX_NAMES_SHOWN])}"
        + ", ..." * (len(found) > MAX_NAMES_SHOWN)
        for problem, found in by_problem.items()
    )


def require_usable(classes: Sequence[object], names: Sequence[str], headers: Sequence[ImageHeader], field: str) -> None:
    """Raise a DataError if a class has no usable image."""
    good = {label for label, header in zip(classes, headers, strict=True) if not header.problem}
    for label, name, header in zip(classes, names, headers, strict=True):
        if label not in good:
            raise DataError(
                f"No image of the class {label!r} can be used.",
                field=field,
                found=f"{name}: {header.problem}",
                expected="images that pillow can read, with 8 bits per channel",
                next_step="Scale them to 8 bits." if "8 bits" in header.problem else "Fetch the images again.",
            )
