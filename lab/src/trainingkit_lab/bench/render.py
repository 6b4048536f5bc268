"""Present benchmark results: as tables for the terminal, as an HTML report, and as the pages in docs/benchmarks.

The HTML report has the same style as a run's report. A benchmark can replace the generic table of its rows, and add
plots, through its own `render` module (see `benchmark.find_renderer`).
"""

from __future__ import annotations

import html
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.report.cards import Card
from trainingkit.report.figures.style import Figure
from trainingkit.report.page import render_template
from trainingkit.report.tables import Table, facts
from trainingkit_lab.bench.benchmark import find_renderer
from trainingkit_lab.bench.result import INTERVAL, TOO_NOISY, Check, Result, write_output

DISPLAY_NAMES = {"rung": "compression level", "steps_to_rung": "steps_to_level", "said_mb": "reported_mb"}
"""Display names for columns and checks whose stored keys use older terms."""

Row = Mapping[str, Any]
Cell = Callable[[Row], str]
"""Formats one column of a result's row."""


def cell(key: str, show: Callable[[Any], str] = str) -> Cell:
    """Return a function that formats one value of a row, or a dash if it was not measured."""
    return lambda row: "-" if row.get(key) is None else show(row[key])


def bounds_cell(key: str, digits: int) -> Cell:
    """Return a function that formats the bounds of one value of a row, or a dash if it has none."""

    def show(row: Row) -> str:
        low, high = row.get(f"{key}_low"), row.get(f"{key}_high")
        return "-" if low is None or high is None else f"{low:.{digits}f} to {high:.{digits}f}"

    return show


def make_table(title: str, columns: Mapping[str, Cell], rows: Sequence[Row], note: str) -> Table:
    """Build a table from the functions that format each column."""
    return Table(title, tuple(columns), tuple(tuple(show(row) for show in columns.values()) for row in rows), note)


def row_tables(result: Result) -> list[Table]:
    """Build the benchmark's own tables of a result's rows, or else one generic table."""
    if (tables := find_renderer(result, "tables")) is not None:
        return tables(result)
    names = list(dict.fromkeys(name for row in result.rows for name in row))
    rows = tuple(tuple(_format_value(name, row.get(name)) for name in names) for row in result.rows)
    columns = tuple(_display_name(name).replace("_", " ") for name in names)
    return [Table(result.facts.get("title", "Rows"), columns, rows, "" if rows else "No rows.")]


def _display_name(name: str) -> str:
    """Return the display name of a key, keeping any "@" suffix."""
    word, at, about = name.partition("@")
    return f"{DISPLAY_NAMES.get(word, word)}{at}{about}"


def _format_value(name: str, value: Any) -> str:
    if isinstance(value, float):
        return format_seconds(value) if name.endswith("_s") and not name.endswith("per_s") else f"{value:.4g}"
    return "-" if value is None else str(value)


def checks_table(result: Result, *, shows_goals: bool = True) -> Table:
    """Build the table of checks with their bounds, and optionally their goals and outcomes."""
    rows = tuple(
        (_display_name(each.name), _number(each.value), _bounds(each), each.unit, each.goal, _verdict(each, result))
        for each in result.checks
    )
    kinds = list(dict.fromkeys(check.bounds for check in result.checks)) or [INTERVAL]
    columns = ("check", "value", kinds[0] if len(kinds) == 1 else "bounds", "unit", "goal", "holds")
    if not shows_goals:
        columns = columns[:-2]
        rows = tuple(row[:-2] for row in rows)
    return Table("Checks", columns, rows, _bounds_note(result) if rows else "This benchmark has no checks.")


def _bounds_note(result: Result) -> str:
    names: dict[str, list[str]] = {}
    for check in result.checks:
        names.setdefault(check.bounds, []).append(_display_name(check.name))
    return "" if len(names) == 1 else " ".join(f"Bounds of {', '.join(of)}: {kind}." for kind, of in names.items())


def _bounds(check: Check) -> str:
    """Format a check's bounds, such as '0.951 to 0.982'."""
    return _format_interval(check.low, check.high)


def _format_interval(low: float | None, high: float | None) -> str:
    """Format an interval, or say that there were too few trials for one."""
    return "too few trials" if low is None or high is None else f"{_number(low)} to {_number(high)}"


def _number(value: float) -> str:
    """Format a value with three decimals, or with two significant digits if that would print only zeros."""
    return f"{value:.2g}" if 0 < abs(value) < 0.0005 else f"{value:.3f}"


def _verdict(check: Check, result: Result) -> str:
    """Return 'yes', 'no', or a note that the machine was too noisy to tell."""
    if not result.quiet:
        return "not judged: noisy machine" if check.holds else "no"
    return "yes" if check.holds else "no"


def aa_sentence(result: Result) -> str:
    """Describe the outcome of the A/A noise test."""
    aa = result.aa
    if not aa:
        return "This benchmark has no A/A noise test."
    verdict = "quiet enough" if result.quiet else "too noisy for reliable checks"
    ratio = "nothing" if aa["value"] is None else f"{aa['value']:.3f} ({_format_interval(aa['low'], aa['high'])})"
    return f"A/A ({aa['of']}, {aa['rounds']} rounds) shows {ratio}; the machine is {verdict}."


def origin_sentences(result: Result) -> list[str]:
    """Return a sentence that counts the measurements by date, CPU and commit, or [] if these are all the same."""
    counts = Counter(
        f"{origin.date[:10]}, {origin.machine.get('cpu', 'an unknown CPU')}, "
        + (origin.commit or origin.versions.get("trainingkit", "an unknown version"))
        for origin in result.origins
        for _ in origin.measurements
    )
    listed = "; ".join(f"{count} from {about}" for about, count in counts.items())
    return [f"The measurements have different origins: {listed}."] if len(counts) > 1 else []


def render_bench(result: Result) -> str:
    """Render a self-contained HTML report."""
    plots = result_plots(result)
    run = {"command": result.command, "date": result.date} | ({"commit": result.commit} if result.commit else {})
    run |= {name: value for name, value in result.facts.items() if value is not None}
    about = [
        facts("What was run", run, "No settings were recorded."),
        facts("Machine", {**result.machine, **result.versions}, "No machine was recorded."),
    ]
    return render_template(
        "figures.html",
        plots,
        kind="bench",
        pictures="Side by side",
        name=_title(result),
        date=result.date,
        command=result.command,
        status="done" if result.holds else "failed",
        status_words="all checks hold" if result.holds else "not every check holds",
        cards=_summary_cards(result),
        warnings=[*([] if result.quiet else [TOO_NOISY]), *result.notes, *origin_sentences(result)],
        plots=plots,
        tables=[checks_table(result), *row_tables(result), *about],
        trainingkit_version=result.versions.get("trainingkit", ""),
    )


def write_bench_page(result: Result, path: Path) -> None:
    """Write the HTML report. Raise `ConfigError` if that fails."""
    write_output(path, render_bench(result), problem="The report cannot be written", option="--page FILE.html")


def _title(result: Result) -> str:
    """Return a title such as 'network bench: 4 hosts, 100mbit'."""
    parts = [f"{result.facts['hosts']} hosts"] if "hosts" in result.facts else []
    parts += [str(result.facts["link"])] if "link" in result.facts else []
    parts += [f"{format_seconds(result.facts['delay_s'])} delay"] if result.facts.get("delay_s") else []
    return f"{result.bench} bench" + (f": {', '.join(parts)}" if parts else "")


def _summary_cards(result: Result) -> list[Card]:
    """Build the summary cards for the checks and the A/A noise test."""
    cards = []
    for check in result.checks:
        bounds = _bounds(check)
        bounds = f"{INTERVAL} {bounds}" if check.bounds == INTERVAL else f"Bounds {bounds} ({check.bounds})"
        lines = (f"{bounds}; goal {check.goal}.", f"Holds: {_verdict(check, result)}.")
        unit = "" if check.unit == "ratio" else check.unit
        cards.append(Card(check.name.replace("_", " "), _number(check.value), lines, unit=unit))
    cards.append(Card("Is the timing reliable?", "yes" if result.quiet else "no", (aa_sentence(result),)))
    more_cards = find_renderer(result, "cards")
    return cards + more_cards(result) if more_cards else cards


def result_plots(result: Result) -> list[Figure]:
    """Build the plots for this kind of result. Some benchmarks have none."""
    plots = find_renderer(result, "plots")
    return plots(result) if plots else []


def render_markdown(title: str, results: Sequence[Result], *, shows_goals: bool = True) -> str:
    """Render several results of one benchmark as a single page, in the given order.

    Args:
        shows_goals: Whether each check has its goal and its verdict. The manual shows only the measured values.
    """
    intro = "Made by `trainingkit bench page`; do not edit. How to read it: [README](README.md)."
    sections = [_markdown_section(result, number, shows_goals=shows_goals) for number, result in enumerate(results)]
    return "\n\n".join([f"# {title}", intro, *sections]) + "\n"


def markdown_table(table: Table) -> str:
    """Render a table as Markdown, escaping `|` in cells."""
    lines = [table.columns, tuple("---" for _ in table.columns), *table.rows]
    rows = "\n".join("| " + " | ".join(_escape_cell(text) for text in line) + " |" for line in lines)
    return f"{rows}\n\n{table.note}" if table.note else rows


def _markdown_section(result: Result, number: int, *, shows_goals: bool) -> str:
    parts = [f"## {_title(result).capitalize()}", _markdown_facts(result)]
    parts += [f"**{TOO_NOISY}**"] if not result.quiet else []
    parts += [aa_sentence(result), markdown_table(checks_table(result, shows_goals=shows_goals))]
    if (sections := find_renderer(result, "markdown")) is not None:
        parts += sections(result, number)
    else:
        tables = row_tables(result)
        for table in tables:
            parts += [f"### {table.title}", markdown_table(table)] if len(tables) > 1 else [markdown_table(table)]
    notes = "\n".join(f"- {_escape_cell(note)}" for note in [*result.notes, *origin_sentences(result)])
    return "\n\n".join([*parts, notes] if notes else parts)


def _markdown_facts(result: Result) -> str:
    machine = result.machine
    cpu = machine.get("cpu") or machine.get("processor") or "unknown processor"
    ram = f", {format_bytes(machine['ram_bytes'])} of memory" if "ram_bytes" in machine else ""
    versions = ", ".join(f"{name} {version}" for name, version in result.versions.items())
    lines = [
        f"- Date: {result.date}",
        f"- Command: `{result.command}`",
        f"- Machine: {cpu}, {machine.get('cores', '?')} cores{ram}; {versions}",
        *([f"- Commit: {result.commit}"] if result.commit else []),
    ]
    rho = result.facts.get("rho")
    if rho is not None:
        lines.append(f"- rho: {rho:.2f} (seconds plain DDP adds / seconds of a step without communication)")
    for name in ("parameters", "batch", "data", "compute"):
        if name in result.facts:
            lines.append(f"- {name.capitalize()}: {result.facts[name]}")
    return "\n".join(lines)


def _escape_cell(text: str) -> str:
    return text.replace("|", "\\|").replace("\n", " ")


def pictures(results: Sequence[Result]) -> dict[str, str]:
    """Return the SVG plots of all results by file name."""
    files: dict[str, str] = {}
    for number, result in enumerate(results):
        if (draw := find_renderer(result, "pictures")) is not None:
            files |= draw(result, number)
    return files


def svg_document(width: int, height: int, elements: Sequence[str]) -> str:
    """Return an SVG image that draws `elements` on a white background."""
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif">'
    background = f'<rect width="{width}" height="{height}" fill="#ffffff"/>'
    return "\n".join([opening, background, *elements, "</svg>\n"])


def svg_text(x: float, y: float, words: str, *, size: int = 13, weight: str = "normal", anchor: str = "start") -> str:
    """Return an SVG text element."""
    style = f'font-size="{size}" font-weight="{weight}" text-anchor="{anchor}" fill="#222222"'
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{html.escape(words)}</text>'
