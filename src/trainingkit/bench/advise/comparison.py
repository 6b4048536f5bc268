"""Compare the predicted and measured step time of each compression level.

A level's error is |predicted / measured - 1|, using the median over trials. `advise_error` is the largest error on a
link, with bounds from the medians' 90 % confidence intervals.
"""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from typing import Any

from pydantic import Field

from trainingkit.advise.facts import ForecastInputs
from trainingkit.bench.network.spec import REFERENCE, NetworkSpec
from trainingkit.bench.paired import Turns
from trainingkit.bench.result import Check, Result, known, make_check, make_result
from trainingkit.bench.stats import Interval, median_interval
from trainingkit.core.errors import ClusterError
from trainingkit.core.section import Section
from trainingkit.sync.auto.advice import Advice, LevelForecast, advise
from trainingkit.sync.auto.levels import PLAIN, RELEASED_MAX_RATIO, Level, released_levels

GOAL = "<= 0.15"
PROVED = released_levels(1)[:7]
"""A fixed set of gradient levels, so that results stay comparable when "auto" gets new ones."""


def name_of(level: Level) -> str:
    """Return a level's contender name. The name "none" is reserved for the step without communication."""
    return "plain DDP" if level.codec == PLAIN else str(level)


class ComparisonSpec(Section):
    """Settings of the lab, and of the measurements and trials on each link."""

    hosts: int = Field(default=4, ge=2)
    links: list[str] = Field(default=["100mbit", "25mbit"], min_length=1)
    scale: str = "full"
    rounds: int = Field(default=5, ge=1)
    seed: int = Field(default=0, ge=0)
    timeout_s: float = Field(default=240.0, gt=0)

    def network(self) -> NetworkSpec:
        """Return the equivalent settings of the network benchmark."""
        return NetworkSpec(hosts=self.hosts, scale=self.scale, seed=self.seed, timeout_s=self.timeout_s)


@dataclass
class Comparison:
    """The measurements on one link.

    Args:
        facts: The inputs of the prediction, from `ForecastInputs.to_json`.
        seconds: Trial times for `REFERENCE` and for each level; see `name_of`.
        said_bytes: For each contender, the bytes that rank 0 reported sending in its last trial.
        failed: The reason why each failed contender was dropped.
    """

    link: str
    facts: str
    seconds: dict[str, list[float]] = field(default_factory=dict)
    said_bytes: dict[str, float] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)

    @staticmethod
    def from_turns(link: str, facts: ForecastInputs, turns: Turns, said_bytes: dict[str, float]) -> Comparison:
        """Build a comparison from one rank's measurements."""
        seconds = {name: list(by_round.values()) for name, by_round in turns.seconds.items()}
        return Comparison(link, facts.to_json(), seconds, said_bytes, dict(turns.failed))

    @property
    def advice(self) -> Advice:
        """The advice that `trainingkit advise` gives for these measurements."""
        return advise(ForecastInputs.from_json(self.facts).situation, max_ratio=RELEASED_MAX_RATIO)


def to_json(comparisons: list[Comparison]) -> str:
    """Serialize comparisons as JSON."""
    return json.dumps([dataclasses.asdict(comparison) for comparison in comparisons])


def from_json(text: str) -> list[Comparison]:
    """Parse the output of `to_json`."""
    return [Comparison(**values) for values in json.loads(text)]


def summarise(spec: ComparisonSpec, comparisons: list[Comparison], *, command: str) -> Result:
    """Build the benchmark result. Raise `ClusterError` if a level has no trials."""
    for comparison in comparisons:
        _require_all_levels(comparison)
    notes = ForecastInputs.from_json(comparisons[0].facts).notes
    return make_result(
        "advise",
        command=command,
        checks=[check_of(comparison) for comparison in comparisons],
        rows=[row for comparison in comparisons for row in rows_of(comparison)],
        facts={"hosts": spec.hosts, "rounds": spec.rounds, **notes} | {p.link: facts_of(p) for p in comparisons},
    )


def check_of(comparison: Comparison) -> Check:
    """Build the check for a link's largest prediction error."""
    errors = [error_of(row.step_s, comparison.seconds[name_of(row.level)]) for row in comparison.advice.rows]
    worst = Interval(*(max(getattr(error, name) for error in errors) for name in ("value", "low", "high")))
    return make_check(f"advise_error@{comparison.link}", worst, GOAL)


def error_of(predicted_s: float, turns: list[float]) -> Interval:
    """Return |predicted / measured - 1|, with bounds from the median's confidence interval."""
    median = median_interval(turns)
    ends = [abs(predicted_s / bound - 1.0) for bound in (median.low, median.high)]
    inside = median.low <= predicted_s <= median.high
    return Interval(abs(predicted_s / median.value - 1.0), 0.0 if inside else min(ends), max(ends))


def rows_of(comparison: Comparison) -> list[dict[str, Any]]:
    """Return one row for the step without communication and one per level."""
    advice = comparison.advice
    none_s = median_interval(comparison.seconds[REFERENCE])
    none = {"link": comparison.link, "rung": "no exchange", **_timing_columns(advice.situation.none_s, none_s)}
    return [none, *(_row(comparison, row) for row in advice.rows)]


def facts_of(comparison: Comparison) -> dict[str, Any]:
    """Return the link's measurements, the recommended level and the level that was fastest."""
    advice = comparison.advice
    situation = advice.situation
    medians = {name_of(row.level): median_interval(comparison.seconds[name_of(row.level)]).value for row in advice.rows}
    return {
        "link_mbit_s": 8e-6 * situation.link.bytes_per_s,
        "latency_s": situation.link.latency_s,
        **dataclasses.asdict(situation.window),
        "rest_s": situation.rest_s,
        "stretch": situation.loads[-1].stretch,
        "stretch of plain": situation.loads[0].stretch,
        "rho": advice.rho,
        "advised": name_of(advice.chosen.level),
        "quickest": min(medians, key=lambda name: medians[name]),
    }


def _row(comparison: Comparison, row: LevelForecast) -> dict[str, Any]:
    name = name_of(row.level)
    return {
        "link": comparison.link,
        "rung": name,
        **_timing_columns(row.step_s, median_interval(comparison.seconds[name])),
        "exposed_s": row.exposed_s,
        "code_s": row.code_s,
        "sent_mb": row.sent_bytes / 1e6,
        "said_mb": comparison.said_bytes[name] / 1e6,
        "turns": len(comparison.seconds[name]),
    }


def _timing_columns(predicted_s: float, measured: Interval) -> dict[str, Any]:
    return {
        "predicted_s": predicted_s,
        "measured_s": measured.value,
        "low_s": known(measured.low),
        "high_s": known(measured.high),
        "error": predicted_s / measured.value - 1.0,
    }


def _require_all_levels(comparison: Comparison) -> None:
    if not comparison.failed:
        return
    name, reason = next(iter(comparison.failed.items()))
    raise ClusterError(
        "A compression level could not be timed.",
        field=name,
        found=reason,
        expected=f"steps on a link of {comparison.link}",
        next_step="Fix that, or try a smaller --scale.",
    )
