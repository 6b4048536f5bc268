"""`trainingkit bench`: one subcommand per benchmark, derived from its settings class, and `bench page`.

cyclopts resolves the commands by their import paths when it needs them. Other commands therefore never import this
module, and a subcommand imports only its own benchmark.
"""

from __future__ import annotations

import inspect
import shlex
import sys
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Annotated, Any, get_args, get_origin

import cyclopts

from trainingkit.cli.bench_gpu import bench_gpu
from trainingkit.cli.output import print_table, write_file
from trainingkit.cli.progress import progress
from trainingkit.core.errors import ConfigError
from trainingkit.core.exitcodes import FAILED, INTERRUPTED
from trainingkit.core.logging import set_verbose
from trainingkit.core.output_paths import check_page_file
from trainingkit_lab.bench.benchmark import (
    NO_NEGATIVE,
    Benchmark,
    Context,
    Settings,
    benchmark_names,
    load_benchmark,
    option_name,
    read_help,
)
from trainingkit_lab.bench.result import TOO_NOISY, read, write
from trainingkit_lab.bench.workers import STOPPED

EXIT_CODES = "Exits with 0 if all checks pass, and with 1 otherwise."
"""Ends the help of each benchmark that does not describe its own exit codes."""


def __getattr__(name: str) -> cyclopts.App | Callable[..., int]:
    """Lazily build the command group `bench`, or a benchmark's command for the attribute `run-NAME`."""
    if name == "bench":
        return _make_group()
    if name.startswith("run-"):
        return _make_command(name.removeprefix("run-"))
    raise AttributeError(name)


def _make_group() -> cyclopts.App:
    group = cyclopts.App(name="bench", help_format="plaintext", help_epilogue="")
    group.command(bench_gpu, name="gpu")
    for name in benchmark_names():
        text = read_help(name).replace("Examples:", "Example commands:")  # cyclopts would drop a docstring section.
        text += "" if "Exits with" in " ".join(text.split()) else f"\n\n{EXIT_CODES}"
        group.command(f"{__name__}:run-{name}", name=name, help=text)
    group.command(bench_page, name="page")
    return group


def _make_command(name: str) -> Callable[..., int]:
    """Return a function that runs a benchmark, with one keyword argument per setting."""
    benchmark = load_benchmark(name)

    def command(**options: Any) -> int:
        return _run(benchmark, benchmark.settings.from_options(options))

    fields = sorted(benchmark.settings.model_fields, key=lambda field: field in Settings.model_fields)
    parameters = [_make_option(benchmark.settings, field) for field in fields]
    command.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    command.__dict__["__signature__"] = inspect.Signature(parameters)
    return command


def _make_option(settings: type[Settings], name: str) -> inspect.Parameter:
    """Describe one field to cyclopts, which only converts the text. The settings class validates the value."""
    field = settings.model_fields[name]
    kind = field.annotation
    default = inspect.Parameter.empty if field.is_required() else field.get_default(call_default_factory=True)
    is_repeatable = any(get_origin(each) is list for each in (kind, *get_args(kind)))
    if is_repeatable:
        kind = list[str] | None
    elif settings.is_comma_separated(name):
        kind = str | None if default is None else str
        if isinstance(default, tuple):
            default = ",".join(f"{item:g}" if isinstance(item, float) else str(item) for item in default)
    option = cyclopts.Parameter(
        name=option_name(name),
        help=" ".join((field.description or "").split()),
        negative="" if is_repeatable or NO_NEGATIVE in field.metadata else None,
    )
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind, option])


def _run(benchmark: Benchmark[Any, Any], settings: Settings) -> int:
    """Run a benchmark, write the requested files, print the tables and return the exit code."""
    words = without_options(sys.argv[1:], [option_name(name) for name in settings.UNRECORDED])
    check_page_file(settings.page, "--page")
    set_verbose(True)  # Benchmarks read the details that their training commands print.
    with progress() as show:
        result = benchmark.run(settings, Context(show, shlex.join(["trainingkit", *words])))
    if settings.json_ is not None:
        write(result, settings.json_)
    from trainingkit_lab.bench import render  # It loads the report's libraries, which --help must not wait for.

    if settings.page is not None:
        render.write_bench_page(result, settings.page)
    for table in render.row_tables(result):
        print_table(table)
    print_table(render.checks_table(result))
    notes = [*([] if result.quiet else [TOO_NOISY]), *result.notes, *render.origin_sentences(result)]
    for line in (render.aa_sentence(result), *notes, *([f"Measured: {result.date}"] if result.origins else [])):
        sys.stdout.write(line + "\n")
    for label, path in (("Result", settings.json_), ("Page", settings.page)):
        if path is not None:
            sys.stdout.write(f"{label}: {path}\n")
    if result.facts.get(STOPPED):
        return INTERRUPTED
    return 0 if benchmark.passed(result) else FAILED


def without_options(words: list[str], names: Collection[str]) -> list[str]:
    """Remove the options `names` and their values, in both forms: `--name value` and `--name=value`."""
    remaining: list[str] = []
    skip = False
    for word in words:
        name, equals, _ = word.partition("=")
        if not skip and name not in names:
            remaining.append(word)
        skip = not skip and name in names and not equals
    return remaining


def bench_page(results: list[Path], *, output: Path, title: str = "Benchmark") -> None:
    """Render a report from benchmark results: HTML from one, or Markdown from several.

    A result's charts become SVG files beside the Markdown page.

    Examples:
      trainingkit bench page network.json --output network.html
      trainingkit bench page benchmarks/results/chaos*.json --title Failures --output failures.md

    Parameters
    ----------
    results
        Files that `--json` wrote.
    output
        A file that ends with .html or .md.
    title
        Heading of the Markdown page.
    """
    from trainingkit_lab.bench.render import pictures, render_markdown, write_bench_page

    loaded = [read(path) for path in results]
    if output.suffix == ".md":
        for name, picture in pictures(loaded).items():
            write_file(output.with_name(name), picture, "--output", subject="report")
        write_file(output, render_markdown(title, loaded), "--output", subject="report")
    elif output.suffix == ".html" and len(loaded) == 1:
        check_page_file(output, "--output")
        write_bench_page(loaded[0], output)
    else:
        raise ConfigError(
            "These results cannot be rendered in this output format.",
            field="--output",
            found=f"{output.name} from {len(loaded)} results",
            expected="FILE.md from any number of results, or FILE.html from one",
            next_step="End --output with .md, or give one result for .html.",
        )
    sys.stdout.write(f"Report: {output}\n")
