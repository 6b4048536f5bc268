"""The SVG files that accompany a Markdown page of results."""

from __future__ import annotations

from collections.abc import Sequence

from trainingkit.bench.benchmark import find_renderer
from trainingkit.bench.render.rows import has_frontier
from trainingkit.bench.result import Result
from trainingkit.bench.suite.frontier.render import frontier_svg, rows_by_task, task_title


def picture_name(task: str, number: int) -> str:
    """Return the file name of a task's plot, given the result's zero-based position on the page."""
    return f"frontier-{task}.svg" if number == 0 else f"frontier-{task}-{number + 1}.svg"


def pictures(results: Sequence[Result]) -> dict[str, str]:
    """Return the SVG plots of all results by file name."""
    files: dict[str, str] = {}
    for number, result in enumerate(results):
        if (draw := find_renderer(result, "pictures")) is not None:
            files |= draw(result, number)
    return files or {
        picture_name(task, number): frontier_svg(task_title(result, task), rows)
        for number, result in enumerate(results)
        if has_frontier(result)
        for task, rows in rows_by_task(result).items()
    }
