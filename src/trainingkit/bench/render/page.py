"""The HTML report of a benchmark, in the same style as a run's report."""

from __future__ import annotations

from pathlib import Path

from markupsafe import Markup

from trainingkit.bench.benchmark import find_renderer
from trainingkit.bench.render.rows import row_tables
from trainingkit.bench.render.tables import (
    aa_sentence,
    bounds_text,
    checks_table,
    facts_table,
    holds_text,
    machine_table,
)
from trainingkit.bench.result import INTERVAL, TOO_NOISY, Check, Result
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import write_atomic
from trainingkit.core.units import format_seconds
from trainingkit.report.cards import Card
from trainingkit.report.figures.style import Figure
from trainingkit.report.page import asset, drawing, plotly, script_json, template


def render_bench(result: Result) -> str:
    """Render a self-contained HTML report."""
    plots = plots_of(result)
    return template("figures.html").render(
        kind="bench",
        pictures="Side by side",
        name=title_of(result),
        date=result.date,
        command=result.command,
        status="done" if result.holds else "failed",
        status_words="all checks hold" if result.holds else "not every check holds",
        cards=cards_of(result),
        warnings=[*([] if result.quiet else [TOO_NOISY]), *result.notes],
        plots=plots,
        tables=[checks_table(result), *row_tables(result), facts_table(result), machine_table(result)],
        trainingkit_version=result.versions.get("trainingkit", ""),
        css=Markup(asset("page.css")),
        script=Markup(asset("page.js")),
        plotly=plotly(),
        figures_json=Markup(script_json([drawing(plot) for plot in plots if plot.data])),
    )


def write_bench_page(result: Result, path: Path) -> None:
    """Write the HTML report.

    Raises:
        ConfigError: the file cannot be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, render_bench(result))
    except OSError as error:
        raise ConfigError(
            f"The report cannot be written: {error.strerror}.",
            field="--page",
            found=str(path),
            expected="a path in a writable folder",
            next_step="Choose another with --page FILE.html.",
        ) from error


def title_of(result: Result) -> str:
    """Return a title such as 'network bench: 4 hosts, 100mbit'."""
    parts = [f"{result.facts['hosts']} hosts"] if "hosts" in result.facts else []
    parts += [str(result.facts["link"])] if "link" in result.facts else []
    parts += [f"{format_seconds(result.facts['delay_s'])} delay"] if result.facts.get("delay_s") else []
    return f"{result.bench} bench" + (f": {', '.join(parts)}" if parts else "")


def cards_of(result: Result) -> list[Card]:
    """Build the summary cards for the checks and the A/A noise test."""
    cards = [
        Card(
            check.name.replace("_", " "),
            f"{check.value:.3f}",
            (f"{_bounds_sentence(check)}; goal {check.goal}.", f"Holds: {holds_text(check, result)}."),
            unit="" if check.unit == "ratio" else check.unit,
        )
        for check in result.checks
    ]
    cards.append(Card("Is the timing reliable?", "yes" if result.quiet else "no", (aa_sentence(result),)))
    if (more_cards := find_renderer(result, "cards")) is not None:
        return cards + more_cards(result)
    return cards


def _bounds_sentence(check: Check) -> str:
    given = bounds_text(check)
    return f"{INTERVAL} {given}" if check.bounds == INTERVAL else f"Bounds {given} ({check.bounds})"


def plots_of(result: Result) -> list[Figure]:
    """Build the plots for this kind of result. Some benchmarks have none."""
    if (plots := find_renderer(result, "plots")) is not None:
        return plots(result)
    return []
