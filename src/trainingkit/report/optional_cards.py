"""Summary cards that only some reports have: the current state for `watch`, and the cost if a price is given."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from trainingkit.core.units import format_count, format_seconds
from trainingkit.report.headline import Card
from trainingkit.report.rundata import RunData
from trainingkit.report.sentences import plural
from trainingkit.report.steptable import StepTable

RECENT_CHANGES = 3


def cost_card(run: RunData, table: StepTable, price_per_hour: float, unit: str) -> Card:
    """Return the cost per million tokens or samples. Skipped steps add to the time but not to the tokens."""
    complete = _recorded_by_all_ranks(run, table)
    question, trained = "What did it cost?", float(table.tokens[table.committed & complete].sum())
    if not trained:
        return Card(question, "not known yet", ("No step has been reported by all ranks.",))
    seconds = float(np.diff(table.elapsed_s, prepend=0.0)[complete].sum())
    cost = price_per_hour * seconds / 3600
    sentences = (
        f"{format_seconds(seconds)} at {price_per_hour:g} per hour cost {_money(cost)}, "
        f"for {format_count(trained)} {unit} that count in the loss.",
        "Start-up, pauses between restarts and steps lost to a failure are not included.",
    )
    return Card(question, _money(cost / trained * 1e6), sentences, unit=f"per million {unit}")


def state_card(run: RunData, table: StepTable) -> Card:
    """Return the current hosts and compression level, and which hosts joined or left most recently."""
    question, start = "Who is training?", run.last_start
    if start is None:
        return Card(question, "starting", ("No worker has reported yet.",))
    told = [event.detail.get("members") for event in run.member_changes if event.attempt == start.attempt]
    names = told[-1] if told and isinstance(told[-1], list) else []  # other disks' records arrive only later
    hosts = sorted({*map(str, names), *(each.host for each in run.starts if each.attempt == start.attempt)})
    levels = [event.text for event in run.events if event.event == "rung" and event.attempt == start.attempt]
    level = levels[-1] if levels else f"Codec: {start.sync.get('name', 'none')}."
    sentences = (f"Hosts: {', '.join(hosts)}.", *_host_changes(run)[-RECENT_CHANGES:], level)
    if not _recorded_by_all_ranks(run, table)[-2:-1].all():  # ranks write the newest step at slightly different times
        sentences += (
            "Loss and throughput of the latest steps cover only the ranks that share this disk. "
            "The other hosts' records arrive with each snapshot.",
        )
    return Card(question, plural(start.world_size, "worker"), sentences)


def _recorded_by_all_ranks(run: RunData, table: StepTable) -> NDArray[np.bool_]:
    """Return a mask of the table's steps for which no rank's record is missing."""
    world_sizes = {start.attempt: start.world_size for start in run.starts}
    counts = Counter(record.step for rank in run.ranks for record in rank.steps)
    rows = zip(table.step.tolist(), table.attempt.tolist(), strict=True)
    return np.array([counts[step] >= world_sizes.get(attempt, 1) for step, attempt in rows], dtype=np.bool_)


def _host_changes(run: RunData) -> list[str]:
    """List the changes of members, and compare the hosts around restarts once every rank's record has arrived."""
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


def _money(amount: float) -> str:
    return f"{amount:,.2f}" if amount >= 0.1 else f"{amount:.2g}"
