"""The summary cards at the top of the report.

Every report shows the loss, the time per phase and the configuration. Several ranks add the slowest rank, several hosts
the speedup, a GPU or known FLOPs the utilization, `watch` the members while they train, and a price the cost.
"""

from __future__ import annotations

import contextlib
import tomllib
from collections import Counter
from dataclasses import dataclass
from itertools import pairwise
from pathlib import PurePath

import numpy as np
from numpy.typing import NDArray

from trainingkit.core.summary import Speedup
from trainingkit.core.units import format_bytes, format_count, format_names, format_seconds
from trainingkit.report import sentences, summary
from trainingkit.report.figures import phase_color
from trainingkit.report.host_lanes import hosts_by_attempt
from trainingkit.report.rundata import MAX_NAMES, RunData
from trainingkit.report.sentences import plural
from trainingkit.report.slow_machine import slow_machine, slow_stage
from trainingkit.report.steptable import StepTable
from trainingkit.report.utilization import Utilization, measure_utilization

RECENT_CHANGES = 3


@dataclass(frozen=True)
class BarSegment:
    """One segment of a card's stacked bar, with its width in percent."""

    name: str
    percent: float
    color: str


@dataclass(frozen=True)
class Card:
    """A summary card: a question, a headline value with its unit, and explanatory sentences."""

    question: str
    figure: str
    sentences: tuple[str, ...]
    strip: tuple[BarSegment, ...] = ()
    unit: str = ""


def headline_cards(run: RunData, table: StepTable, comparison: summary.Comparison) -> list[Card]:
    """Return the summary cards in display order."""
    shares = summary.time_shares(run, table)
    speedup = _speedup_card(run)
    utilization = measure_utilization(run)
    return [
        _loss_card(run, table),
        *([speedup] if speedup else []),
        *([_utilization_card(utilization, throughput_unit(run))] if utilization else []),
        _time_card(shares, summary.snapshot_cost(run)),
        *([] if run.is_single_process else [_rank_card(run, comparison)]),
        _run_card(run, table),
    ]


def _loss_card(run: RunData, table: StepTable) -> Card:
    if run.job is not None and len(table) and np.isnan(table.loss).all():
        return Card("Did the loss fall?", "unknown", ("No finite loss was seen. See the script's own output.",))
    change = summary.loss_change(run, table)
    total_s = float(table.elapsed_s[-1]) if len(table) else 0.0
    text = sentences.loss_sentence(change, table.step_count, total_s)
    return Card("Did the loss fall?", sentences.loss_headline(change), (text,), unit=change.unit if change else "")


def _speedup_card(run: RunData) -> Card | None:
    """Show the figure that the run has printed last (`cluster.speed`), or why a run on several hosts has none."""
    speedup = summary.measured_speedup(run)
    if speedup is None:
        reason = _explain_unknown_speedup(run)
        return Card("Did more hosts help?", "unknown", (reason,)) if reason else None
    gain = f"{speedup.factor:.2f}"
    host = speedup.fastest_host
    verdict = ", so the others slowed it down" if speedup.is_slowdown else ""
    text = (
        f"Alone, the fastest host ({host}) would need about {gain} times as long for the same loss{verdict}.",
        "This is estimated from its compute time in this run. It is too high if the hosts share CPU cores or a GPU.",
    )
    return Card("Did more hosts help?", f"{gain}x", text, unit="the speed of the fastest host alone (estimate)")


def _explain_unknown_speedup(run: RunData) -> str:
    groups = [names for names in hosts_by_attempt(run) if len(names) > 1]
    if not groups:
        return ""
    if any(map(Speedup.from_event, run.events)):
        return "The run has resumed or changed its hosts since it was last measured."
    if any("mesh" in start.sync for start in run.starts):
        return "A model-parallel run is not compared with one host."
    if all(len(set(names)) == 1 for names in groups):
        return "Hosts on one machine are not compared, because they share its CPUs. Others need about ten steps."
    return "The measurement needs about ten steps and several seconds with the same hosts."


def throughput_unit(run: RunData) -> str:
    """Return what the run's throughput counts."""
    return "images" if run.last_start and run.last_start.data.get("task") == "images" else "tokens"


def _utilization_card(use: Utilization, unit: str) -> Card:
    device = "GPU" if use.is_gpu else "worker"
    tokens = f"{use.tokens_per_s:,.0f}".replace(",", " ") if use.tokens_per_s >= 100 else f"{use.tokens_per_s:.3g}"
    rates = f"{tokens} {unit} per second"
    figure, figure_unit = tokens, f"{unit} per second and {device}"
    if use.flops_per_s is not None:
        tflops = _format_tflops(use.flops_per_s / 1e12)
        rates += f" and {tflops} TFLOP/s"
        figure, figure_unit = tflops, f"TFLOP/s per {device}"
    text = [f"Over the last {plural(use.steps, 'step')}, a {device} averaged {rates}."]
    if use.mfu is not None:
        figure, figure_unit = f"{100 * use.mfu:.1f} %", "MFU"
    if use.peak_bytes:
        capacity = f" of {format_bytes(use.capacity_bytes)}" if use.capacity_bytes else ""
        text.append(f"Peak GPU memory: {format_bytes(use.peak_bytes)}{capacity}, on rank {use.peak_rank}.")
    return Card(f"How well were the {device}s used?", figure, tuple(text), unit=figure_unit)


def _format_tflops(tflops: float) -> str:
    return f"{tflops:.0f}" if tflops >= 100 else np.format_float_positional(tflops, 3, fractional=False, trim="-")


def _time_card(shares: summary.TimeShares | None, snapshots: summary.SnapshotCost) -> Card:
    question, figure, first = "Where did the time go?", sentences.time_headline(shares), sentences.time_sentence(shares)
    if shares is None:
        return Card(question, figure, (first,))
    strip = tuple(BarSegment(name, 100 * share, phase_color(name)) for name, share in shares.shares.items())
    more = (sentences.between_steps_sentence(shares), sentences.snapshots_sentence(snapshots))
    return Card(question, figure, (first, *(text for text in more if text)), strip)


def _rank_card(run: RunData, comparison: summary.Comparison) -> Card:
    if run.job is not None and "pace" in run.job.summary:
        return Card(
            "Which host was slowest?", plural(run.job.hosts or 1, "host"), (f"Pace: {run.job.summary['pace']}.",)
        )
    longest = max((rank.own_s for rank in comparison.ranks), default=0.0)
    several = len(comparison.ranks) > 1 and longest > 0
    own = [f"{_name_rank(rank)} {format_seconds(rank.own_s)}" for rank in comparison.ranks] if several else []
    text = (f"Step time excluding stall: {', '.join(own)}.",) if 0 < len(own) <= 4 else ()
    compared_ranks = {means.rank for means in comparison.ranks}
    ranks = [rank for rank in run.ranks if rank.rank in compared_ranks]
    slow = slow_machine(ranks) or slow_stage(run.starts, ranks)
    more = (*text, *([] if slow is None else [slow.text]))
    world_size = run.last_start.world_size if run.last_start else 1
    figure = sentences.rank_headline(comparison, world_size)
    return Card("Which rank was slowest?", figure, (sentences.rank_sentence(comparison, world_size), *more))


def _name_rank(rank: summary.RankMeans) -> str:
    return f"{rank.host} (rank {rank.rank})" if rank.host else f"rank {rank.rank}"


def _given_model_name(run: RunData) -> str:
    """Return the last part of `model.path`, by which the user knows a pretrained model, or ""."""
    with contextlib.suppress(tomllib.TOMLDecodeError, KeyError, TypeError):
        return PurePath(tomllib.loads(run.recipe or "")["model"]["path"]).name
    return ""


def _run_card(run: RunData, table: StepTable) -> Card:
    start = run.last_start
    model = start.model if start else {}
    if given := _given_model_name(run):
        model = model | {"name": given}
    name, count = str(model.get("name") or model.get("kind") or "not recorded"), model.get("parameters")
    figure = name
    if isinstance(count, (int, float)):
        figure += " · " + format_count(count).replace(" ", "\u00a0")  # A narrow screen must not break "10 k".
    workers = start.world_size if start else len(run.ranks)
    what = sentences.run_sentence(model, start.data if start else {}, workers, table.step_count, run.total_steps)
    early = next((e.text for e in reversed(run.events) if e.event == "early_stop"), "")
    text = (what, sentences.attempts_sentence(run.attempts, early), *sentences.member_sentences(run.member_changes))
    return Card("What was run?", figure, tuple(filter(None, text)))


def cost_card(run: RunData, table: StepTable, price_per_hour: float, unit: str) -> Card:
    """Return the cost per million tokens or images. Skipped steps add to the time but not to the tokens."""
    if run.job is not None:  # Only the script knows its tokens.
        seconds = float(table.elapsed_s[-1]) if len(table) else 0.0
        sentence = f"{plural(table.step_count, 'step')} took {format_seconds(seconds)}, at {price_per_hour:g} per hour."
        return Card("What did it cost?", sentences.format_money(price_per_hour * seconds / 3600), (sentence,))
    complete = _recorded_by_all_ranks(run, table)
    question, trained = "What did it cost?", table.total(table.tokens * (table.committed & complete))
    if not trained:
        return Card(question, "not known yet", ("No step has been reported by all ranks.",))
    seconds = float(np.diff(table.elapsed_s, prepend=0.0)[complete].sum())
    cost = price_per_hour * seconds / 3600
    text = (
        f"{format_seconds(seconds)} at {price_per_hour:g} per hour cost {sentences.format_money(cost)}, "
        f"for {format_count(trained)} {unit} that count in the loss.",
        "Start-up, pauses between restarts and steps lost to a failure are not included.",
    )
    return Card(question, sentences.format_money(cost / trained * 1e6), text, unit=f"per million {unit}")


def members_card(run: RunData, table: StepTable) -> Card:
    """Return the current hosts and compression level, and which hosts joined or left most recently."""
    question, start = "Who is training?", run.last_start
    if start is None:
        return Card(question, "unknown", ("No worker has reported to this folder.",))
    if run.job is not None:
        facts = [f"{name.capitalize()}: {text}." for name, text in run.job.summary.items()]
        return Card(question, plural(start.world_size, "worker"), tuple(facts))
    announced = [event.detail.get("members") for event in run.member_changes if event.attempt == start.attempt]
    # The records of hosts with their own disks arrive only later.
    names = announced[-1] if announced and isinstance(announced[-1], list) else []
    hosts = sorted({*map(str, names), *(each.host for each in run.starts if each.attempt == start.attempt)})
    levels = [event.text for event in run.events if event.event == "rung" and event.attempt == start.attempt]
    level = levels[-1] if levels else f"Codec: {start.sync.get('name', 'none')}."
    text = (f"Hosts: {format_names(hosts, MAX_NAMES)}.", *_host_changes(run)[-RECENT_CHANGES:], level)
    if not _recorded_by_all_ranks(run, table)[-2:-1].all():  # ranks write the newest step at slightly different times
        text += (
            "Loss and throughput of the latest steps cover only the ranks that share this disk. "
            "The other hosts' records arrive with each snapshot.",
        )
    return Card(question, plural(start.world_size, "worker"), text)


def _recorded_by_all_ranks(run: RunData, table: StepTable) -> NDArray[np.bool_]:
    """Return a mask of the table's steps for which no rank's record is missing."""
    if run.sample is not None:  # The table has been scaled up to all ranks.
        return np.ones(len(table), dtype=np.bool_)
    world_sizes = {start.attempt: start.world_size for start in run.starts}
    counts = Counter(record.step for rank in run.ranks for record in rank.steps)
    rows = zip(table.step.tolist(), table.attempt.tolist(), strict=True)
    return np.array([counts[step] >= world_sizes.get(attempt, 1) for step, attempt in rows], dtype=np.bool_)


def _host_changes(run: RunData) -> list[str]:
    """Describe each time that a host joined or left the run, with or without a restart."""
    hosts: dict[int, list[str]] = {}
    for start in run.starts:
        hosts.setdefault(start.attempt, []).append(start.host)
    complete = {start.attempt: start for start in run.starts if len(hosts[start.attempt]) == start.world_size}
    changes = [(event.attempt, str(event.text)) for event in run.member_changes]
    reported = {attempt for attempt, _ in changes}
    for before, after in pairwise(complete):
        old, new, step = set(hosts[before]), set(hosts[after]), complete[after].start_step
        if reported.isdisjoint(range(before + 1, after + 1)):
            changes += [(after, f"{host} left after step {step}.") for host in sorted(old - new)]
            changes += [(after, f"{host} joined after step {step}.") for host in sorted(new - old)]
    return [text for _, text in sorted(changes, key=lambda change: change[0])]
