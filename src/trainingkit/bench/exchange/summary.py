"""Build the exchange benchmark's result.

`flatness` compares 64 ranks with 4. It is the larger of two ratios: memory per rank, and traffic relative to a ring
all-reduce. A ring is the baseline because even it sends 2 (N-1)/N of the values per rank, which grows from 1.5 to 1.97.

`hierarchical_vs_flat` is the median over rounds of flat time / hierarchical time, using the faster of two flat trials.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from trainingkit.bench.exchange.footprint import Footprint
from trainingkit.bench.exchange.spec import BASE_RANKS, FLAT, HIERARCHICAL, MOST_RANKS, SIMULATED, TWIN, Task
from trainingkit.bench.paired import Turns
from trainingkit.bench.result import Check, Result, known, make_check, make_result
from trainingkit.bench.stats import median_interval
from trainingkit.codec.size import granule
from trainingkit.core.ring import ring_bytes
from trainingkit.core.units import format_seconds

FLATNESS_GOAL = "<= 1.1"
ISLANDS_GOAL = ">= 1.5"
NOTES = [
    "Simulated ranks run in one process. They send the same bytes and allocate the same buffers as real ranks, "
    "except for the process group's own buffers. They are not timed.",
    "RAM is the memory that the exchange needs beyond the gradients: double-buffered residuals (8 bytes per value), "
    "messages and sums.",
    "`of ring` is the bytes sent per rank relative to an fp32 ring all-reduce across the same number of ranks.",
]
TURNS_NOTE = "A trial exchanges all buckets once, using random gradients and error feedback, without a model."


@dataclass(frozen=True)
class Figures:
    """The raw measurements of the exchange benchmark.

    Args:
        footprints: The repeated measurements for each (`Task.how`, rank count).
        turns: The JSON result of `turns.take_turns`, or None if no lab was started.
    """

    footprints: Mapping[tuple[str, int], Sequence[Footprint]]
    turns: Mapping[str, Any] | None


def summarise(task: Task, figures: Figures, facts: Mapping[str, Any], *, command: str) -> Result:
    """Build the benchmark result from the measurements."""
    rows = [
        _footprint_row(task, how, ranks, footprints) for (how, ranks), footprints in sorted(figures.footprints.items())
    ]
    checks = [_flatness(task, figures)] if _has_both_sizes(figures) else []
    notes = [*NOTES, _padding_note(task)]
    if figures.turns is not None:
        turns = read_turns(figures.turns)
        checks.append(make_check("hierarchical_vs_flat", median_interval(gains(turns)), ISLANDS_GOAL))
        rows += [_turn_row(name, turns, figures.turns["sent_bytes"]) for name in (FLAT, TWIN, HIERARCHICAL)]
        notes += [TURNS_NOTE, _twin_note(turns), _detected_islands_note(figures.turns)]
    return make_result("exchange", command=command, checks=checks, rows=rows, facts=dict(facts), notes=notes)


def read_turns(measured: Mapping[str, Any]) -> Turns:
    """Parse trials from JSON, converting round numbers back to integers."""
    stored = measured["turns"]
    seconds = {name: {int(number): s for number, s in by_round.items()} for name, by_round in stored["seconds"].items()}
    return Turns(seconds, dict(stored["failed"]), stored["rounds"])


def gains(turns: Turns) -> list[float]:
    """Return each round's speedup of the hierarchical exchange over the faster flat trial."""
    flat, twin, levels = (turns.seconds.get(name, {}) for name in (FLAT, TWIN, HIERARCHICAL))
    return [min(flat[number], twin[number]) / levels[number] for number in sorted(levels)]


def flatness_of(task: Task, few: Footprint, many: Footprint) -> float:
    """Return the growth from `BASE_RANKS` to `MOST_RANKS` of memory or relative traffic, whichever is larger."""
    ram = many.ram_bytes / few.ram_bytes
    return max(ram, of_ring(task, MOST_RANKS, many) / of_ring(task, BASE_RANKS, few))


def of_ring(task: Task, ranks: int, footprint: Footprint) -> float:
    """Return a rank's traffic relative to an fp32 ring all-reduce."""
    return footprint.sent_bytes / ring_bytes(4 * task.elements, ranks)


def _has_both_sizes(figures: Figures) -> bool:
    return {(SIMULATED, BASE_RANKS), (SIMULATED, MOST_RANKS)} <= set(figures.footprints)


def _flatness(task: Task, figures: Figures) -> Check:
    few, many = (figures.footprints[SIMULATED, ranks] for ranks in (BASE_RANKS, MOST_RANKS))
    samples = [flatness_of(task, one, other) for one, other in zip(few, many, strict=False)]
    return make_check("flatness", median_interval(samples), FLATNESS_GOAL)


def _footprint_row(task: Task, how: str, ranks: int, footprints: Sequence[Footprint]) -> dict[str, Any]:
    sent, ram = (statistics.median(getattr(each, name) for each in footprints) for name in ("sent_bytes", "ram_bytes"))
    return {
        "ranks": ranks,
        "how": how,
        "sent_mb": sent / 1e6,
        "of_ring": of_ring(task, ranks, Footprint(round(sent), 0)),
        "ram_mb": ram / 1e6,
        "ram_bytes_per_value": ram / task.elements,
        "times": len(footprints),
    }


def _turn_row(name: str, turns: Turns, sent: Mapping[str, int]) -> dict[str, Any]:
    ratio = turns.kept_share(name, FLAT)
    return {
        "exchange": name,
        "exchange_s": known(turns.median_s(name)),
        "speed_up": known(ratio.value),
        "low": known(ratio.low),
        "high": known(ratio.high),
        "sent_mb": sent[name] / 1e6,
        "times": len(turns.seconds.get(name, {})),
    }


def _padding_note(task: Task) -> str:
    least = MOST_RANKS * granule(task.codec)
    return (
        f"With {MOST_RANKS} ranks, a bucket is padded to a multiple of {least} values ({granule(task.codec)} per "
        "rank), so buckets should be at least ten times that size."
    )


def _twin_note(turns: Turns) -> str:
    ratio = turns.ratio(TWIN, FLAT)
    return (
        f"The flat exchange against itself shows {ratio.value:.3f} ({ratio.low:.3f} to {ratio.high:.3f}), because "
        "times vary on a shared slow link. This benchmark therefore has no A/A gate; it counts the faster of the "
        "flat exchange's two trials in each round."
    )


def _detected_islands_note(turns: Mapping[str, Any]) -> str:
    took = format_seconds(turns["probe_s"])
    return f"Measured in the lab within {took}: {turns['reason']}; islands found: {turns['found']}."
