"""The SVG files that accompany a Markdown page of results."""

from __future__ import annotations

from collections.abc import Sequence

from trainingkit.bench.benchmark import find_renderer
from trainingkit.bench.result import Result


def pictures(results: Sequence[Result]) -> dict[str, str]:
    """Return the SVG plots of all results by file name."""
    files: dict[str, str] = {}
    for number, result in enumerate(results):
        if (draw := find_renderer(result, "pictures")) is not None:
            files |= draw(result, number)
    return files
