"""Estimate how much faster a run's hosts trained together than the fastest of them would have alone."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import dropwhile

from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.report.host_lanes import group_by_host
from trainingkit.report.rundata import RunData

Host = tuple[str, int]
"""A host's name, and its number among the hosts with that name."""


@dataclass(frozen=True)
class Speedup:
    """The mean seconds per step of the run, and the estimate for its fastest host alone."""

    host: str
    step_s: float
    alone_s: float

    @property
    def factor(self) -> float:
        """The run's speed divided by that of the fastest host alone."""
        return self.alone_s / self.step_s


def estimate_speedup(run: RunData) -> Speedup | None:
    """Estimate the run's speedup over its fastest host alone, from each host's measured compute and update times.

    The result is None for one host, and for model parallelism, whose compute time includes communication.
    """
    if any(start.sync.get("mesh") for start in run.starts):
        return None
    alone_s, host_tokens = defaultdict[Host, float](float), Counter[Host]()
    run_s, run_tokens, run_steps, most_hosts = 0.0, 0, 0, 0
    # Before the first join, the run could not use a faster host that came later.
    for hosts in dropwhile(lambda hosts: len(hosts) < 2, _steps_by_host(run)):
        ranks = [steps for of_host in hosts.values() for steps in of_host]
        tokens = sum(step.tokens for steps in ranks for step in steps)
        run_s += max(sum(step.step_s for step in steps) for steps in ranks)
        run_tokens, run_steps, most_hosts = run_tokens + tokens, run_steps + len(ranks[0]), max(most_hosts, len(hosts))
        for host, of_host in hosts.items():
            if tokens_per_s := sum(map(_tokens_per_second, of_host)):
                alone_s[host] += tokens / tokens_per_s + min(_seconds(steps, "update") for steps in of_host)
                host_tokens[host] += tokens
    if most_hosts < 2 or not alone_s or run_s <= 0:
        return None
    token_s = {host: seconds / host_tokens[host] for host, seconds in alone_s.items()}
    fastest = min(token_s, key=token_s.__getitem__)
    return Speedup(fastest[0], run_s / run_steps, token_s[fastest] * run_tokens / run_steps)


def _steps_by_host(run: RunData) -> Iterator[dict[Host, list[list[StepRecord]]]]:
    """Yield each attempt's step records by host and rank. Skip the slow first step, and steps that any rank lacks."""
    steps = defaultdict[tuple[int, int], list[StepRecord]](list)
    for rank in run.ranks:
        for step in rank.steps:
            steps[step.attempt, rank.rank].append(step)
    attempts = defaultdict[int, dict[int, StartRecord]](dict)
    for start in run.starts:
        attempts[start.attempt][start.rank] = start
    for attempt, starts in attempts.items():
        counts = Counter(step.step for rank in starts for step in steps[attempt, rank])
        world_size = max(start.world_size for start in starts.values())
        shared = set(sorted(number for number, count in counts.items() if count == world_size)[1:])
        if shared:
            yield {
                host: [[step for step in steps[attempt, start.rank] if step.step in shared] for start in group]
                for host, group in group_by_host(starts.values()).items()
            }


def _tokens_per_second(steps: Sequence[StepRecord]) -> float:
    seconds = _seconds(steps, "forward") + _seconds(steps, "backward")
    return max(0, sum(step.tokens for step in steps)) / seconds if seconds > 0 else 0.0


def _seconds(steps: Sequence[StepRecord], phase: str) -> float:
    return sum(step.phases.get(phase, 0.0) for step in steps)
