"""The four summary cards at the top of the report: loss, time per phase, slowest rank and configuration."""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.core.units import format_count, format_seconds
from trainingkit.report import sentences, summary
from trainingkit.report.figures import phase_colour
from trainingkit.report.rundata import RunData
from trainingkit.report.slow_machine import slow_machine
from trainingkit.report.slow_stage import slow_stage
from trainingkit.report.steptable import StepTable


@dataclass(frozen=True)
class Strip:
    """One segment of a card's stacked bar, with its width in percent."""

    name: str
    percent: float
    colour: str


@dataclass(frozen=True)
class Card:
    """A summary card: a question, a headline value with its unit, and explanatory sentences."""

    question: str
    figure: str
    sentences: tuple[str, ...]
    strip: tuple[Strip, ...] = ()
    unit: str = ""


def cards(run: RunData, table: StepTable, comparison: summary.Comparison) -> list[Card]:
    """Return the summary cards in display order."""
    shares = summary.time_shares(run, table)
    return [
        _loss_card(run, table),
        _time_card(shares, summary.snapshot_cost(run)),
        _rank_card(run, comparison),
        _run_card(run, table),
    ]


def _loss_card(run: RunData, table: StepTable) -> Card:
    change = summary.loss_change(run, table)
    total_s = float(table.elapsed_s[-1]) if len(table) else 0.0
    text = sentences.loss_sentence(change, len(table), total_s)
    return Card("Did the loss fall?", sentences.loss_figure(change), (text,), unit=change.unit if change else "")


def _time_card(shares: summary.TimeShares | None, snapshots: summary.SnapshotCost) -> Card:
    question, figure, first = "Where did the time go?", sentences.time_figure(shares), sentences.time_sentence(shares)
    if shares is None:
        return Card(question, figure, (first,))
    strip = tuple(Strip(name, 100 * share, phase_colour(name)) for name, share in shares.shares.items())
    more = (sentences.between_sentence(shares), sentences.snapshots_sentence(snapshots))
    return Card(question, figure, (first, *(text for text in more if text)), strip)


def _rank_card(run: RunData, comparison: summary.Comparison) -> Card:
    longest = max((rank.own_s for rank in comparison.ranks), default=0.0)
    several = len(comparison.ranks) > 1 and longest > 0
    own = [f"rank {r.rank} {format_seconds(r.own_s)}" for r in comparison.ranks] if several else []
    text = (f"Step time excluding stall: {', '.join(own)}.",) if 0 < len(own) <= 4 else ()
    compared_ranks = {means.rank for means in comparison.ranks}
    ranks = [rank for rank in run.ranks if rank.rank in compared_ranks]
    slow = slow_machine(ranks) or slow_stage(run.starts, ranks)
    more = (*text, *([] if slow is None else [slow.text]))
    world_size = run.last_start.world_size if run.last_start else 1
    return Card(
        "Which rank was slowest?",
        sentences.rank_figure(comparison, world_size),
        (sentences.rank_sentence(comparison, world_size), *more),
    )


def _run_card(run: RunData, table: StepTable) -> Card:
    start = run.last_start
    model = start.model if start else {}
    name, count = str(model.get("name") or model.get("kind") or "not recorded"), model.get("parameters")
    figure = f"{name} · {format_count(count)}" if isinstance(count, (int, float)) else name
    workers = start.world_size if start else len(run.ranks)
    planned = start.total_steps if start else None
    what = sentences.run_sentence(model, start.data if start else {}, workers, len(table), planned)
    last_step = int(table.step[-1]) if len(table) else 0
    early = next((e.text for e in reversed(run.events) if e.event == "early_stop"), "")
    end = sentences.ending_sentence(summary.ending(run), run.attempts, last_step, early)
    return Card("What was run?", figure, (what, end, *sentences.member_sentences(run.member_changes)))
