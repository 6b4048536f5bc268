"""Generate the pages in docs/benchmarks from stored results."""

from __future__ import annotations

from collections.abc import Sequence

from trainingkit.bench.benchmark import find_renderer
from trainingkit.bench.render.page import title_of
from trainingkit.bench.render.rows import row_tables
from trainingkit.bench.render.tables import aa_sentence, checks_table
from trainingkit.bench.result import TOO_NOISY, Result
from trainingkit.core.units import format_bytes
from trainingkit.report.tables import Table


def render_markdown(title: str, results: Sequence[Result]) -> str:
    """Render several results of one benchmark as a single page, in the given order."""
    intro = "Made by `trainingkit bench page`; do not edit. How to read it: [README](README.md)."
    sections = [_section(result, number) for number, result in enumerate(results)]
    return "\n\n".join([f"# {title}", intro, *sections]) + "\n"


def markdown_table(table: Table) -> str:
    """Render a table as Markdown, escaping `|` in cells."""
    lines = [table.columns, tuple("---" for _ in table.columns), *table.rows]
    rows = "\n".join("| " + " | ".join(_cell(cell) for cell in line) + " |" for line in lines)
    return f"{rows}\n\n{table.note}" if table.note else rows


def _section(result: Result, number: int) -> str:
    parts = [f"## {title_of(result).capitalize()}", _about(result)]
    parts += [f"**{TOO_NOISY}**"] if not result.quiet else []
    parts += [aa_sentence(result), markdown_table(checks_table(result))]
    if (sections := find_renderer(result, "markdown")) is not None:
        parts += sections(result, number)
    else:
        parts += _tables(row_tables(result))
    notes = "\n".join(f"- {_cell(note)}" for note in result.notes)
    return "\n\n".join([*parts, notes] if notes else parts)


def _tables(tables: Sequence[Table]) -> list[str]:
    """Render tables, with headings if there are several."""
    titles = [f"### {table.title}" for table in tables] if len(tables) > 1 else []
    shown = [markdown_table(table) for table in tables]
    return [part for pair in zip(titles, shown, strict=True) for part in pair] if titles else shown


def _about(result: Result) -> str:
    machine = result.machine
    cpu = machine.get("cpu") or machine.get("processor") or "unknown processor"
    ram = f", {format_bytes(machine['ram_bytes'])} of memory" if "ram_bytes" in machine else ""
    versions = ", ".join(f"{name} {version}" for name, version in result.versions.items())
    lines = [
        f"- Date: {result.date}",
        f"- Command: `{result.command}`",
        f"- Machine: {cpu}, {machine.get('cores', '?')} cores{ram}; {versions}",
    ]
    rho = result.facts.get("rho")
    if rho is not None:
        lines.append(f"- rho: {rho:.2f} (seconds plain DDP adds / seconds of a step without communication)")
    for name in ("parameters", "batch", "data", "compute"):
        if name in result.facts:
            lines.append(f"- {name.capitalize()}: {result.facts[name]}")
    return "\n".join(lines)


def _cell(text: str) -> str:
    return text.replace("|", "\\|").replace("\n", " ")
