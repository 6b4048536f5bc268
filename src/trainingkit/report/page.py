"""Assemble a run's report as one HTML file with inline styles, scripts and data, and write it to disk."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import shlex
import sys
import time
from functools import lru_cache
from importlib import resources
from pathlib import Path
from typing import Any

import jinja2
import numpy as np
from markupsafe import Markup

from trainingkit.config.local_settings import input_paths
from trainingkit.core import timeline, toml
from trainingkit.core.errors import ConfigError, RunFolderError, TrainingKitError
from trainingkit.core.files import check_local_path, short_path, write_atomic
from trainingkit.core.logging import print_detail
from trainingkit.core.output_paths import check_page_file
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import ScriptRecord
from trainingkit.report import figures, hosts, sentences, steptable, summary, tables
from trainingkit.report.cards import cost_card, headline_cards, members_card, throughput_unit
from trainingkit.report.commands import next_commands
from trainingkit.report.figures import Figure
from trainingkit.report.rundata import RunData, read_run
from trainingkit.report.status import RunStatus, build_status
from trainingkit.report.steptable import StepTable


def write(
    run: RunFolder, output: Path | None = None, *, price_per_hour: float | None = None, has_ended: bool = False
) -> Path:
    """Write the report to `output`, by default `report.html` in the run folder, and return its path.

    Args:
        has_ended: Whether the caller has just ended the training, although its own command is still running.

    Raises:
        RunFolderError: If the file cannot be written. An existing report is left unchanged.
        ConfigError: If `output` would replace anything but an earlier page.
    """
    path = run.report if output is None else Path(output)
    if output is not None:
        check_local_path(output, field="output")
    if path.resolve() != run.report.resolve():
        check_page_file(path, "output", list_inputs(run))
    data = read_run(run)
    status = build_status(data, steptable.build(data.ranks), has_ended=has_ended)
    content = render(data, status, price_per_hour=price_per_hour)
    try:
        write_atomic(path, content)
    except OSError as error:
        folder = shlex.quote(str(run.root))
        elsewhere = f"Fix that, or write it elsewhere: trainingkit report {folder} --output FILE.html"
        raise RunFolderError(
            f"The report cannot be written: {error.strerror}.",
            field="output" if output is not None else "run.folder",
            found=str(path),
            expected="a file name in a folder that can be written",
            next_step="Choose another file with --output FILE.html." if output is not None else elsewhere,
        ) from error
    return path


def list_inputs(run: RunFolder) -> list[Path]:
    """Return the model and the data of a run's recipe, or its script and the paths that it shares."""
    paths: list[Path] = []
    if script := ScriptRecord.read(run):
        names = [*script.command, *script.share]
        # A folder such as `--share .` may also hold an earlier report.
        paths += [path for name in names if os.path.isfile(path := Path(script.folder, name))]  # noqa: PTH113
    with contextlib.suppress(ConfigError):  # The report itself says that the recipe is missing or damaged.
        paths += input_paths(toml.load(run.recipe)).values()
    return paths


def print_run_and_report(run: RunFolder) -> None:
    """Print the run folder's path, then write the report and print its path."""
    print_detail(f"Run:  {short_path(run.root)}")
    write_and_print_path(run)


def write_and_print_path(run: RunFolder) -> None:
    """Write the report of a run whose training has just ended, and print its path. A write error is only a warning."""
    try:
        sys.stdout.write(f"Page: {short_path(write(run, has_ended=True))}\n")
    except (TrainingKitError, OSError) as error:
        sys.stderr.write(f"warning: {error}\n")
    sys.stdout.flush()


def render(
    run: RunData, status: RunStatus | None = None, *, price_per_hour: float | None = None, live: bool = False
) -> str:
    """Return the report as HTML that loads no external resources.

    Args:
        status: The run's status, if the caller has already built it.
        price_per_hour: The price of all machines together. Adds the cost per million tokens.
        live: Render for `report.live`, which serves Plotly's script separately and is polled for updates.
    """
    table = steptable.build_for_run(run)
    comparison = summary.compare(run)
    plots = build_plots(run, table, comparison)
    start = run.last_start
    # The table of a large run has only the sampled ranks, which may be on other disks, whose records arrive late.
    status = status or build_status(run, steptable.build(run.ranks))
    cards = headline_cards(run, table, comparison)
    shares, diagnosis = hosts.describe_hosts(run)
    if live and status.state == "training":
        cards.append(members_card(run, table))
    # A run that is about to take its first step lacks nothing yet.
    warnings = [] if status.is_active and not len(table) else collect_warnings(run, table)
    if price_per_hour is not None:
        cards.append(cost_card(run, table, price_per_hour, throughput_unit(run)))
    return render_template(
        "page.html",
        plots,
        live=live,
        name=run.name,
        state=status.state,
        failure=status.failure,
        started=sentences.format_timestamp(run.starts[0].time_s) if run.starts else "",
        made=sentences.format_timestamp(time.time()),
        outlook=_outlook(status),
        commands=next_commands(run.folder, status),
        opening=plots[0],
        cards=cards,
        hosts=tables.Table("Hosts", hosts.COLUMNS, tuple(each.cells() for each in shares)),
        hosts_sentences=hosts.explain_hosts(shares, diagnosis),
        answers=run.answers,
        sections=group_plots(plots),
        bytes_sentence=_bytes_sentence(run, table),
        warnings=warnings,
        trace=_trace_url(run),
        recipe=run.recipe,
        tables=build_tables(run),
        glossary=sentences.GLOSSARY,
        trainingkit_version=start.versions.get("trainingkit", "") if start else "",
    )


def _outlook(status: RunStatus) -> list[str]:
    """Return the sentences of the run's status that no card has."""
    lines = [status.describe_progress()]
    if status.state in ("stopped", "interrupted") and status.step:
        lines.append(f"Its last step was {status.step}.")
    if not status.failure:
        lines.append(status.message)
    lines += [host.describe() for host in status.missing]
    return [line for line in lines if line]


def render_template(file: str, plots: list[Figure], /, *, live: bool = False, **values: Any) -> str:
    """Fill a template with `values`, and inline the styles, the scripts and the data of its figures."""
    drawn = [plot for plot in plots if plot.data]
    data = [{"name": plot.name, "height": plot.height, "data": plot.data, "layout": plot.layout} for plot in drawn]
    page = template(file).render(
        live=live,
        css=Markup(asset("page.css")),
        script=Markup(asset("page.js") + (asset("live.js") if live else "")),
        plotly="" if live else plotly(),
        figures_json=Markup(script_json(data)),
        **values,
    )
    return page.encode(errors="replace").decode()  # A file name that is not UTF-8 has surrogates.


def build_plots(run: RunData, table: StepTable, comparison: summary.Comparison) -> list[Figure]:
    """Return all plots in display order. A single-process run omits the traffic and per-rank plots."""
    experts = figures.expert_load(run)
    return [
        figures.loss_against_step(run, table),
        figures.loss_against_time(run, table),
        *([] if run.job else [figures.tokens_per_second(table, run.member_changes, word=throughput_unit(run))]),
        *([figures.bytes_per_step(table, _ddp_bytes(run))] if summary.has_traffic(run) else []),
        figures.phases_over_steps(table),
        *([] if run.is_single_process else [figures.phases_per_rank(comparison)]),
        *([figures.step_timeline(run.timelines)] if run.timelines else []),
        *([experts] if experts.data else []),
    ]


def _ddp_bytes(run: RunData) -> dict[str, float]:
    """Return the bytes per step that plain DDP would send, by dtype, if the run recorded them."""
    sync = run.last_start.sync if run.last_start else {}
    recorded = {wire: sync.get(f"{wire}_bytes") for wire in ("fp32", "bf16")}
    return {wire: float(value) for wire, value in recorded.items() if isinstance(value, (int, float))}


def group_plots(plots: list[Figure]) -> list[tuple[str, list[Figure]]]:
    """Group the plots after the opening one under headings. Related plots share a row on a wide screen."""
    by_name = {plot.name: plot for plot in plots}
    names = {
        "Speed and network" if "bytes" in by_name else "Speed": ("throughput", "bytes"),
        "Experts": ("experts",),
        "Time": ("loss-time", "phases"),
        "Ranks": ("ranks",),
        "One step": ("timeline",),
    }
    sections = [(heading, [by_name[name] for name in each if name in by_name]) for heading, each in names.items()]
    return [(heading, members) for heading, members in sections if members]


def build_tables(run: RunData) -> list[tables.Table]:
    """Return all tables in display order."""
    start = run.last_start
    tuned, formats = tables.tuning_table(run.decisions), tables.formats_table(run)
    exchange = tables.facts("Exchange between ranks", start.sync if start else {}, "No sync settings were recorded.")
    return [
        tables.facts("Model", start.model if start else {}, "No model information was recorded."),
        tables.facts("Data", start.data if start else {}, "No dataset information was recorded."),
        tables.machine_table(run),
        *([tables.facts("What the run uses", run.uses, "")] if run.uses else []),
        *([tables.memory_table(run)] if run.timelines else []),
        *([] if run.is_single_process else [exchange]),
        tables.evaluations_table(run),
        *([tuned] if tuned else []),
        *([formats] if formats else []),
        tables.decisions_table(run),
        tables.events_table(run),
        tables.attempts_table(run),
    ]


def collect_warnings(run: RunData, table: StepTable) -> list[str]:
    """Return the warnings shown at the top of the report."""
    warnings = [*_describe_sample(run), *run.warnings]
    if run.job is not None:
        return warnings
    aborted = int((~table.committed).sum())
    if not run.evals and run.ranks and run.ranks[0].rank != 0:
        warnings.append("Evaluations are missing: rank 0 records them, and its records are not in this folder yet.")
    elif not run.evals:
        warnings.append(
            "Nothing was evaluated on held-out data: the training loss alone does not show that the model generalizes."
        )
    if aborted:
        rows = sentences.plural(len(table), table.row_name)
        warnings.append(f"{aborted} of {rows} aborted without updating the model.")
    if run.repeated_steps:
        warnings.append(f"{sentences.plural(run.repeated_steps, 'step')} had to be repeated after a resume.")
    return warnings


def _describe_sample(run: RunData) -> list[str]:
    if run.sample is None:
        return []
    steps = f"one in {run.sample.step_spacing} steps" if run.sample.step_spacing > 1 else "the steps"
    ranks = f"{len(run.sample.ranks)} of its {len(run.ranks)} ranks"
    if len(run.sample.ranks) == len(run.ranks):
        ranks = "each rank"
    return [
        f"This run is large, so it is sampled. The curves and totals are estimated from {steps} of {ranks}. "
        f"The ranks are compared over their last {run.sample.recent_steps} steps. The run folder has all records."
    ]


def script_json(value: Any) -> str:
    """Encode JSON for a script element, escaping text that could close the element or open a comment."""
    text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    for char in "<>&\u2028\u2029":
        text = text.replace(char, f"\\u{ord(char):04x}")
    return text


def _trace_url(run: RunData) -> str:
    """Return a data URL with the timelines of all ranks as one trace file."""
    text = timeline.trace(run.timelines) if run.timelines else ""
    return "data:application/json;base64," + base64.b64encode(text.encode()).decode() if text else ""


def _bytes_sentence(run: RunData, table: StepTable) -> str:
    alone = [start.attempt for start in run.starts if start.world_size == 1]
    weights = table.weight * ~np.isin(table.attempt, alone)  # Plain DDP also sends nothing on a single rank.
    if not weights.any() or not summary.has_traffic(run):
        return ""
    sync = run.last_start.sync if run.last_start else {}
    total = sentences.total_bytes_sentence(float(summary.sent_bytes(run, table)[-1]), summary.codec_name(run))
    return f"{total} {sentences.bytes_sentence(float(np.average(table.wire_bytes, weights=weights)), sync)}"


def asset(name: str) -> str:
    """Return the text of a file in `templates/`."""
    return resources.files("trainingkit.report").joinpath("templates", name).read_text(encoding="utf-8")


@lru_cache(maxsize=4)
def template(name: str) -> jinja2.Template:
    """Load a template with autoescaping, in which an undefined name is an error."""
    environment = jinja2.Environment(
        loader=jinja2.FunctionLoader(asset), autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True
    )
    return environment.get_template(name)


@lru_cache(maxsize=1)
def plotly() -> Markup:
    """Return Plotly's JavaScript for inlining."""
    from plotly.offline import get_plotlyjs

    return Markup(get_plotlyjs())
