"""Work out during which steps each host trained, from the start records and membership events of a run.

Records identify a host only by its name, which machines from one image share. Such hosts are told apart by their local
ranks within an attempt, and are followed from one attempt to the next by their process IDs.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from trainingkit.core.records import StartRecord
from trainingkit.report.rundata import RunData


class Lane(NamedTuple):
    """A host's distinct name, and the ranges of steps that it trained, each as (after step, up to step)."""

    name: str
    spans: list[tuple[int, int]]


@dataclass(eq=False)
class _Host:
    """A host, with the process IDs and the first rank of its workers in the latest attempt that it was part of."""

    name: str
    rank: int
    pids: frozenset[str] = frozenset()
    spans: list[tuple[int, int]] = field(default_factory=list)

    def add_span(self, begin: int, end: int) -> None:
        if self.spans and self.spans[-1][1] == begin:
            begin = self.spans.pop()[0]
        self.spans.append((begin, end))


def host_lanes(run: RunData, last_step: int) -> list[Lane]:
    """Return a lane for each host, in the order of arrival. Steps that a restart discarded are left out.

    In a large run, only the hosts of the sampled ranks get a lane.
    """
    known = [start for start in run.starts if run.sample is None or start.rank in run.sample.ranks]
    attempts = [list(starts) for _, starts in groupby(known, key=lambda start: start.attempt)]
    members = {event.attempt: event.detail.get("members") for event in run.member_changes}
    begins = [starts[0].start_step if isinstance(starts[0].start_step, int) else 0 for starts in attempts]
    hosts: list[_Host] = []
    present: list[_Host] = []
    for starts, begin, end in zip(attempts, begins, _attempt_ends(begins, last_step), strict=True):
        present = _match_hosts(_hosts_of_attempt(starts, members.get(starts[0].attempt)), hosts)
        for host in present:
            if begin < end:
                host.add_span(begin, end)
    return _named_lanes([host for host in hosts if host.spans], present)


def hosts_by_attempt(run: RunData) -> list[list[str]]:
    """Return the names of each attempt's hosts."""
    members = {event.attempt: event.detail.get("members") for event in run.member_changes}
    return [
        [host.name for host in _hosts_of_attempt(list(starts), members.get(attempt))]
        for attempt, starts in groupby(run.starts, key=lambda start: start.attempt)
    ]


def group_by_host(starts: Iterable[StartRecord]) -> dict[tuple[str, int], list[StartRecord]]:
    """Group one attempt's start records by host name, and by the host's number among those with that name."""
    hosts = defaultdict[tuple[str, int], list[StartRecord]](list)
    seen = Counter[tuple[str, str]]()
    for start in starts:
        # Machines from one image share a name, but each numbers its own workers from zero.
        name = str(start.host)
        local_rank = str(start.machine.get("local_rank", start.rank))
        hosts[name, seen[name, local_rank]].append(start)
        seen[name, local_rank] += 1
    return hosts


def _attempt_ends(begins: Sequence[int], last_step: int) -> list[int]:
    """Return each attempt's last step that no later attempt has repeated."""
    ends = []
    for begin in reversed(begins):
        ends.append(last_step)
        last_step = min(last_step, begin)
    return ends[::-1]


def _hosts_of_attempt(starts: Sequence[StartRecord], members: object) -> list[_Host]:
    """Return the hosts of one attempt. `members` has the host name of each rank, if an event has recorded them."""
    by_rank = {start.rank: start for start in starts}
    groups = group_by_host(by_rank.values())
    hosts = [
        _Host(name, group[0].rank, frozenset(str(start.pid) for start in group)) for (name, _), group in groups.items()
    ]
    if isinstance(members, list):  # The records of a host with its own disk arrive only with a snapshot.
        first_ranks: dict[str, int] = {}
        for rank, name in enumerate(members):
            if rank not in by_rank:
                first_ranks.setdefault(str(name), rank)
        hosts += [_Host(name, rank) for name, rank in first_ranks.items()]
    return hosts


def _match_hosts(present: Sequence[_Host], known: list[_Host]) -> list[_Host]:
    """Return the known host that each present one continues, and append new hosts to `known`."""
    free = list(known)
    matches: dict[_Host, _Host] = {}
    # Surviving processes are matched first, so that a returning host takes a lane that is vacant.
    for needs_same_process in (True, False):
        for host in present:
            if host in matches:
                continue
            candidates = [each for each in free if each.name == host.name]
            if needs_same_process:
                candidates = [each for each in candidates if each.pids & host.pids]
            if candidates:
                matches[host] = candidates[0]
                free.remove(candidates[0])
    for host, match in matches.items():
        match.pids = host.pids or match.pids
        match.rank = host.rank
    known += [host for host in present if host not in matches]
    return [matches.get(host, host) for host in present]


def _named_lanes(hosts: Sequence[_Host], present: Sequence[_Host]) -> list[Lane]:
    """Tell hosts of one name apart by their first rank, as the table of hosts does. Those that left are numbered."""
    totals = Counter(host.name for host in hosts)
    departed = Counter[str]()
    lanes = []
    for host in hosts:
        if totals[host.name] == 1:
            name = host.name
        elif host in present:
            name = f"{host.name} (rank {host.rank})"
        else:
            departed[host.name] += 1
            name = f"{host.name} (left #{departed[host.name]})"
        lanes.append(Lane(name, host.spans))
    return lanes
