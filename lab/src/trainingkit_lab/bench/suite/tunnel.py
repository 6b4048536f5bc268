"""Compare the time of a compressed step through an invitation's tunnel with that over direct connections.

Two runs of `trainingkit train --hosts N` take turns on simulated hosts: one with `--invite` and every host behind NAT,
and one without either. It needs Linux, nftables, and root or user namespaces.

Examples:
  trainingkit bench tunnel --json tunnel.json
  trainingkit bench tunnel --hosts 2 --link 25mbit --rounds 12
"""

from __future__ import annotations

import contextlib
import signal
import statistics
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from trainingkit.core.errors import ClusterError
from trainingkit.core.records import StepRecord
from trainingkit.core.status import Status
from trainingkit.core.units import parse_seconds
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of, parsed_by
from trainingkit_lab.bench.launcher import DIRECT, HUB, Hang, lab_spec
from trainingkit_lab.bench.paired import Turns, shuffle_round
from trainingkit_lab.bench.result import Result, interval_columns, make_check, make_result
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.bench.stats import Interval
from trainingkit_lab.bench.suite.chaos.settings import BATCH_SIZE, CODEC, HUB_LINK, ChaosSettings, Findings
from trainingkit_lab.bench.workers import TimeLimit, run_records
from trainingkit_lab.netlab import parse_rate

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.chaos.lab_run import LabRun

ROUTES = (DIRECT, HUB)
GOALS = {2: "<= 1.05", 4: "<= 1.25"}
"""The largest acceptable ratio of step times, by the number of hosts."""
NOTES = [
    "ratio is the step time through the tunnel divided by the direct one, as the median over rounds.",
    "wire share is the time that a host's messages need at the link's rate, divided by the direct step time.",
    "sent mb is what the last host's interface sent per step, over the whole run.",
]


class TunnelSettings(Settings):
    """The options of `bench tunnel`."""

    hosts: tuple[Annotated[int, Field(ge=2, le=8)], ...] = Field(default=(2, 4), min_length=1)
    """The numbers of hosts, separated by commas."""
    link: Annotated[str, parsed_by(parse_rate)] = "100mbit"
    """Rate of each host's link. With more than two hosts, the first one has 1gbit in both runs."""
    delay: Annotated[str, parsed_by(parse_seconds)] = "20ms"
    """One-way delay between two hosts."""
    rounds: int = Field(default=8, ge=1, le=1000)
    """Turns of each run. An interval needs five."""
    scale: Annotated[str, one_of(SCALES)] = "full"
    """"full": a decoder of 10.8 M parameters. "tiny": for a quick test."""
    minutes: float = Field(default=6.0, gt=0)
    """Total time limit."""


@dataclass
class Comparison:
    """The measurements for one number of hosts.

    Attributes:
        turns: The mean step time of each turn, by route.
        message_bytes: The size of the messages that a host sends per step.
        sent_bytes: What the last host's interface sent per step, by route.
        unequal_losses: The steps whose loss differs between the two runs.
    """

    hosts: int
    turns: Turns = field(default_factory=Turns)
    message_bytes: int = 0
    sent_bytes: dict[str, float] = field(default_factory=dict)
    unequal_losses: int = 0


def measure(settings: TunnelSettings, context: Context) -> tuple[list[Comparison], TimeLimit]:
    """Time tunneled and direct connections for each number of hosts, until Ctrl-C or the time limit.

    Raises:
        ClusterError: If this machine cannot simulate hosts, or a run does not start or stops.
    """
    comparisons: list[Comparison] = []
    try:
        with TimeLimit(settings.minutes) as limit:
            for hosts in settings.hosts:
                comparisons.append(Comparison(hosts))
                context.show(Status(f"{hosts} hosts", 0.0, text="starting"))
                with _started_runs(settings, hosts) as runs:
                    _time_routes_alternately(runs, comparisons[-1], settings.rounds, context)
    except Hang as error:
        raise ClusterError(
            "A run of the benchmark stopped making progress.",
            found=str(error),
            next_step="Run it again on an idle machine, or with --scale tiny.",
        ) from error
    return comparisons, limit


@contextlib.contextmanager
def _started_runs(settings: TunnelSettings, hosts: int) -> Iterator[dict[str, LabRun]]:
    """Start a tunneled and a direct run, pause both with SIGSTOP after their first steps, and yield them by route."""
    from trainingkit_lab.bench.suite.chaos.lab_run import open_lab_run

    # Neither run may adapt to its timing, or drop the hosts that are frozen between their turns.
    sections = {"sync": {"islands": "off"}, "snapshot": {"every": 0}, "membership": {"grace_s": 600.0}}
    recipe = ChaosSettings(scale=settings.scale).recipe(**sections) | {"balance": "off"}
    links = (HUB_LINK if hosts > 2 else settings.link, *[settings.link] * (hosts - 1))
    delay_s = parse_seconds(settings.delay, field="--delay")
    with tempfile.TemporaryDirectory(prefix="tunnel-") as folder, contextlib.ExitStack() as stack:
        runs = {}
        for route in ROUTES:
            spec = lab_spec(route, links, delay_s=delay_s)
            runs[route] = stack.enter_context(open_lab_run(spec, recipe, Path(folder, route), route, Findings(), route))
            runs[route].launch(f"{hosts}:{hosts}")  # `--invite` makes every run elastic
        for run in runs.values():
            run.wait_for_start()
            _signal_hosts(run, signal.SIGSTOP)
        yield runs


def _time_routes_alternately(runs: dict[str, LabRun], comparison: Comparison, rounds: int, context: Context) -> None:
    steps = max(2, 6 // comparison.hosts)
    for number in range(rounds):
        context.show(Status(f"{comparison.hosts} hosts", number / rounds, text=f"round {number + 1} of {rounds}"))
        for route in shuffle_round(list(ROUTES), number, seed=0):
            comparison.turns.add(route, number, _time_steps(runs[route], steps))
        comparison.turns.rounds += 1
        records = {route: run_records(run.run_folder(0), StepRecord) for route, run in runs.items()}
        comparison.message_bytes = records[DIRECT][-1].wire_bytes
        comparison.unequal_losses = sum(one.loss != other.loss for one, other in zip(*records.values(), strict=False))
        for route, run in runs.items():
            comparison.sent_bytes[route] = run.lab.counters(comparison.hosts - 1).sent_bytes / len(records[route])


def _time_steps(run: LabRun, steps: int) -> float:
    """Unpause a run, and return its mean step time over `steps` steps, excluding the step that was paused."""
    host = run.names([0])
    first = len(run.history.steps(host))
    _signal_hosts(run, signal.SIGCONT)
    run.until(lambda: len(run.history.steps(host)) > first + steps, "further steps")
    _signal_hosts(run, signal.SIGSTOP)
    done = run.history.steps(host)
    return (done[first + steps].time_s - done[first].time_s) / steps


def _signal_hosts(run: LabRun, number: int) -> None:
    for host in run.lab.hosts:
        run.lab.signal_host(host, number)


def summarize(settings: TunnelSettings, measured: tuple[list[Comparison], TimeLimit]) -> Result:
    """Build one row per number of hosts, and a check for those that have a goal."""
    comparisons, limit = [each for each in measured[0] if each.turns.rounds], measured[1]
    checks = [
        make_check(f"step_ratio@{each.hosts} hosts", each.turns.ratio(HUB, DIRECT), GOALS[each.hosts])
        for each in comparisons
        if each.hosts in GOALS
    ]
    unequal = Interval.spanning([each.unequal_losses for each in comparisons] or [0], statistics.median_high)
    checks.append(make_check("unequal_losses", unequal, "<= 0", unit="count", bounds="range"))
    batch = f"{BATCH_SIZE} x {SCALES[settings.scale].seq_len} per host"
    facts = {"link": settings.link, "delay": settings.delay, "scale": settings.scale, "batch": batch, "codec": CODEC}
    rows = [_row(each, parse_rate(settings.link, field="--link")) for each in comparisons]
    result = make_result("tunnel", checks=checks if rows else [], rows=rows, facts=facts, notes=NOTES)
    return limit.annotate(result, "later rounds")


def _row(comparison: Comparison, rate_bps: int | None) -> dict[str, Any]:
    turns, sent = comparison.turns, comparison.sent_bytes
    return {
        "hosts": comparison.hosts,
        "rounds": turns.rounds,
        "direct_s": turns.median_s(DIRECT),
        "tunnel_s": turns.median_s(HUB),
        **interval_columns(turns.ratio(HUB, DIRECT), "ratio", "low", "high"),
        "wire_share": 8 * comparison.message_bytes / rate_bps / turns.median_s(DIRECT) if rate_bps else None,
        "direct_sent_mb": sent.get(DIRECT, 0.0) / 1e6,
        "tunnel_sent_mb": sent.get(HUB, 0.0) / 1e6,
    }


BENCHMARK = Benchmark(TunnelSettings, measure, summarize, smallest="--hosts 2 --rounds 1 --scale tiny")
