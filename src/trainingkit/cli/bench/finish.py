"""Write and print a benchmark's result, and choose the exit code."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trainingkit.bench.result import Result

OUTPUTS = ("--json", "--page")


def conclude(result: Result, json: Path | None, page: Path | None) -> int:
    """Write the requested files and print the tables. Return 0 if all checks pass on a quiet machine, else 1.

    After Ctrl-C, the result is partial and the exit code is `INTERRUPTED`.
    """
    from trainingkit.bench.result import write
    from trainingkit.bench.time_limit import STOPPED
    from trainingkit.core.exitcodes import INTERRUPTED

    if json is not None:
        write(result, json)
    if page is not None:
        from trainingkit.bench.render.page import write_bench_page

        write_bench_page(result, page)
    _print_result(result)
    for what, path in (("Result", json), ("Page", page)):
        if path is not None:
            sys.stdout.write(f"{what}: {path}\n")
    if result.facts.get(STOPPED):
        return INTERRUPTED
    return 0 if result.holds else 1


def command_typed() -> str:
    """Return the command line without its output options."""
    return shlex.join(["trainingkit", *without_options(sys.argv[1:], OUTPUTS)])


def without_options(words: list[str], names: tuple[str, ...]) -> list[str]:
    """Remove the options `names` and their values, in both forms: `--name value` and `--name=value`."""
    kept: list[str] = []
    skip = False
    for word in words:
        name, equals, _ = word.partition("=")
        if not skip and name not in names:
            kept.append(word)
        skip = not skip and name in names and not equals
    return kept


def _print_result(result: Result) -> None:
    from trainingkit.bench.render.rows import row_tables
    from trainingkit.bench.render.tables import aa_sentence, checks_table
    from trainingkit.bench.result import TOO_NOISY
    from trainingkit.cli.output import print_table

    for table in (*row_tables(result), checks_table(result)):
        print_table(table)
    for line in (aa_sentence(result), *([] if result.quiet else [TOO_NOISY]), *result.notes):
        sys.stdout.write(line + "\n")
