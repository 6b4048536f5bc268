"""Describe each invited host's role, share and link from a run's events, for `status` and the report."""

from __future__ import annotations

import contextlib
import statistics
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from trainingkit.core.exchange_plan import Traffic
from trainingkit.core.records import HOSTS_EVENT, EventRecord, StepRecord
from trainingkit.core.summary import MissingHost, find_missing, is_resume
from trainingkit.core.units import format_plural, format_rate
from trainingkit.report.diagnosis import Diagnosis, RankWork, diagnose
from trainingkit.report.rundata import RunData
from trainingkit.report.slow_machine import RECENT_STEPS
from trainingkit.trainer.balance.batch_split import split_own_time
from trainingkit.upgrade.records import upgrade_traffic

COLUMNS = ("host", "role", "samples", "up", "down")
MISSING_ROLE = "missing"


@dataclass(frozen=True)
class HostShare:
    """What one machine contributes. A value that is not known is None.

    Attributes:
        role: "hub", "owner" (of shards of the exchange), "hub, owner", "member", "spare", "excluded" or "missing".
        share: Its fraction of a step's samples.
        upload, download: The measured bytes per second of its link, which are lower bounds.
        reason: Why it is a spare or excluded.
    """

    name: str
    role: str
    share: float | None = None
    upload: float | None = None
    download: float | None = None
    reason: str = ""

    @staticmethod
    def from_missing(host: MissingHost) -> HostShare:
        """Return the row of a machine that no longer takes part."""
        return HostShare(host.name, MISSING_ROLE, 0.0)

    def cells(self) -> tuple[str, ...]:
        """Return its row under `COLUMNS`."""
        rates = (format_rate(rate) if rate else "-" for rate in (self.upload, self.download))
        return self.name, self.role, "-" if self.share is None else f"{self.share:.0%}", *rates


@dataclass(frozen=True)
class Contribution:
    """The number of steps that a machine has taken part in, and its share of their work, if that is known."""

    steps: int
    share: float | None

    def describe(self) -> str:
        """Return one sentence for the machine's owner."""
        if not self.steps:
            return "This machine has not trained any step."
        steps = format_plural(self.steps, "step")
        if self.share is None:
            return f"This machine took part in {steps}."
        return f"This machine did {self.share:.0%} of the work in {steps}."


def describe_hosts(run: RunData) -> tuple[list[HostShare], Diagnosis | None]:
    """Return the hosts of the latest attempt, then the spare, excluded and missing ones, and what limits the run."""
    start = run.last_start
    if start is None:
        return [], None
    outsiders = _outsiders(run)
    outsiders += [HostShare.from_missing(host) for host in missing_hosts(run)]
    details = [each.detail for each in run.events[::-1] if (each.event, each.attempt) == (HOSTS_EVENT, start.attempt)]
    script_shares = next((each for each in details if "shares" in each), {})  # A Trainer script deals its own samples.
    for detail in (each for each in details if "traffic" in each):
        with contextlib.suppress(LookupError, TypeError, ValueError, ArithmeticError):  # a damaged record
            members, diagnosis = _describe_members(run, detail | script_shares)
            return [*members, *outsiders], diagnosis
    alone = [HostShare(str(start.host), "member", 1.0)] if outsiders and start.world_size == 1 else []
    return [*alone, *outsiders], None


def missing_hosts(run: RunData) -> list[MissingHost]:
    """Return the hosts that have left or do not answer, except those that the run has sent away."""
    if run.job is not None:
        return run.job.missing
    sent_away = {host.name for host in _outsiders(run)}
    return [host for host in find_missing(run.events) if host.name not in sent_away]


def own_contribution(run: RunData, writer: str) -> Contribution | None:
    """Return what the workers with this `writer_id` have trained, or None if their records are not all at hand."""
    own_ranks = {(start.attempt, start.rank) for start in run.starts if start.writer == writer}
    world_sizes = {start.attempt: start.world_size for start in run.starts}
    steps: defaultdict[tuple[int, int], list[tuple[bool, StepRecord]]] = defaultdict(list)
    for rank in run.ranks:
        for record in rank.steps:
            steps[record.attempt, record.step].append(((record.attempt, rank.rank) in own_ranks, record))
    own_steps = {key: rows for key, rows in steps.items() if any(is_own for is_own, _ in rows)}
    if run.sample is not None or not any(start.writer for start in run.starts):
        return None
    # The other hosts' records arrive with each snapshot, so some steps may be incomplete.
    complete = [row for (attempt, _), rows in own_steps.items() if len(rows) == world_sizes[attempt] for row in rows]
    # Ranks that compute the same samples record their tokens only once, but divide their FLOPs.
    is_split = any("mesh" in start.sync for start in run.starts)
    work = [(is_own, record.flops if is_split else record.tokens) for is_own, record in complete]
    all_work = sum(amount for _, amount in work if amount)
    own_work = sum(amount for is_own, amount in work if is_own and amount)
    return Contribution(len(own_steps), own_work / all_work if all_work else None)


def own_departure(run: RunData, writer: str) -> EventRecord | None:
    """Return the event with which the workers with this `writer_id` became spares, unless they have trained since.

    Only their own records count, because a spare also receives those of the hosts that continue.
    """
    own_ranks = _own_ranks(run, writer)
    departures = [event for rank in run.ranks for event in rank.departures if (event.attempt, rank.rank) in own_ranks]
    latest = max(departures, key=lambda event: event.time_s, default=None)
    return latest if latest is not None and latest.time_s >= last_own_step_s(run, writer) else None


def last_own_step_s(run: RunData, writer: str) -> float:
    """Return the Unix time of the last step of the workers with this `writer_id`, or 0."""
    own_ranks = _own_ranks(run, writer)
    times_s = (step.time_s for rank in run.ranks for step in rank.steps if (step.attempt, rank.rank) in own_ranks)
    return max(times_s, default=0.0)


def _own_ranks(run: RunData, writer: str) -> set[tuple[int, int]]:
    """Return the attempts and ranks of this host's workers. A record that names no writer may be this host's."""
    return {(start.attempt, start.rank) for start in run.starts if start.writer in (writer, "")}


def explain_hosts(hosts: Sequence[HostShare], diagnosis: Diagnosis | None) -> list[str]:
    """Return the sentences that follow the table of hosts."""
    states = {"spare": "a spare", "excluded": "excluded"}
    reasons = [f"{host.name} is {states[host.role]}, because {host.reason}." for host in hosts if host.reason]
    return [*reasons, diagnosis.reason, diagnosis.advice] if diagnosis else reasons


def _describe_members(run: RunData, detail: dict[str, Any]) -> tuple[list[HostShare], Diagnosis | None]:
    traffic = _with_distinct_names(Traffic.from_table(upgrade_traffic(detail["traffic"])))
    is_balanced = bool(detail.get("is_balanced", detail["work"]))
    topology = traffic.plan.topology
    work = [RankWork(*each) for each in detail["work"]] or _recorded_work(run, topology.ranks)
    departed = _departed_ranks(run)
    samples = detail.get("shares") or [each.samples for each in work]
    shares = [0.0 if rank in departed else count for rank, count in enumerate(samples)]
    hosts = []
    for index, host in enumerate(topology.hosts):
        if departed.intersection(host.ranks):
            continue
        roles = ["hub"] * (index == topology.hub) + ["owner"] * bool(set(host.ranks) & set(traffic.plan.owners))
        share = sum(shares[rank] for rank in host.ranks) / sum(shares) if any(shares) else None
        hosts.append(HostShare(host.name, ", ".join(roles) or "member", share, host.upload, host.download))
    total = sum(each.samples for each in work)
    if not (total and detail["samples"]):  # A script with its own loop does not tell its batch size.
        return hosts, None
    work = [each._replace(samples=detail["samples"] * each.samples / total) for each in work]
    setting = "a new run with twice the gradient_accumulation_steps" if "shares" in detail else "batch.global"
    return hosts, diagnose(traffic, work, detail["step_s"], is_balanced=is_balanced, batch_setting=setting)


def _departed_ranks(run: RunData) -> set[int]:
    """Return the ranks that became spares at the end of the latest attempt. Their host lacks the next one's records."""
    attempt = run.starts[-1].attempt
    return {rank.rank for rank in run.ranks if any(event.attempt == attempt for event in rank.departures)}


def _with_distinct_names(traffic: Traffic) -> Traffic:
    """Append the first rank to each host name that occurs more than once."""
    topology = traffic.plan.topology
    counts = Counter(host.name for host in topology.hosts)
    hosts = tuple(
        replace(host, name=f"{host.name} (rank {host.ranks[0]})") if counts[host.name] > 1 and host.ranks else host
        for host in topology.hosts
    )
    return replace(traffic, plan=replace(traffic.plan, topology=replace(topology, hosts=hosts)))


def _recorded_work(run: RunData, ranks: int) -> list[RankWork]:
    """Return each rank's work in tokens from its step records, or nothing while those of a rank are missing."""
    attempt, rows = run.starts[-1].attempt, []
    for rank in run.ranks[:ranks]:
        if steps := [step for step in rank.steps[-RECENT_STEPS:] if step.attempt == attempt][1:]:
            work = [(step.tokens, *split_own_time(step.step_s, step.phases)) for step in steps]
            rows.append(RankWork(*map(statistics.fmean, zip(*work, strict=True))))
    return rows if len(rows) == ranks else []


def _outsiders(run: RunData) -> list[HostShare]:
    """Return the hosts that have become spares or were excluded since the last resume, and have not joined again."""
    outsiders: dict[str, HostShare] = {}
    for event in run.events:
        names = event.detail.get("hosts")
        if is_resume(event):
            outsiders.clear()
        for name in map(str, names if isinstance(names, list) else ()):
            if event.event == "join":
                outsiders.pop(name, None)
            elif event.event in ("spare", "excluded") and not event.detail.get("is_partial"):
                outsiders[name] = HostShare(name, event.event, 0.0, reason=str(event.detail.get("reason", "")))
    return list(outsiders.values())
