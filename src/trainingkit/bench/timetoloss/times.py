"""Measure step times on shaped links with the network benchmark, and cache them per link and group.

A group is a set of contenders that fit in memory together. Each includes plain DDP and the communication-free
reference, so that ratios come from the same round. With local steps, a trial is one full sync period.
"""

from __future__ import annotations

import hashlib
import json
import math
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from trainingkit.bench.cache import keep
from trainingkit.bench.network.run import measure
from trainingkit.bench.network.spec import JUDGED, NO_TIME, PLAIN, REFERENCE, NetworkMeasurements, NetworkSpec
from trainingkit.bench.paired import Turns
from trainingkit.bench.time_limit import STOPPED, TimeLimit
from trainingkit.bench.timetoloss.catalogue import (
    BASELINE,
    BF16,
    EIGHT,
    LIMIT,
    LOCAL_SGD,
    MUON,
    WINNER,
    ablation_of,
)
from trainingkit.bench.timetoloss.spec import TimeToLossSpec
from trainingkit.core.section import check
from trainingkit.core.status import Show, Status

VERSION = 1
TURNS = 5
"""Trials per contender: the minimum that gives confidence bounds."""
GROUPS: dict[str, tuple[str, ...]] = {
    "judged": (PLAIN, BF16, LIMIT + MUON),
    "today": (PLAIN, BF16, "powersgd-2", "powersgd-4", LOCAL_SGD),
    "ours": (PLAIN, BF16, LIMIT + MUON, "all|int4+muon", EIGHT, EIGHT + MUON, WINNER),
    "ablation": (PLAIN, BASELINE + MUON),
}
"""Each group's contenders, besides the two references and int4. `members_of` adds the contender under test."""
EVERY30 = "every(30, tau=1, decay=0.95, embeddings=true)|topk(0.015625)|int2"
"""SparseLoCo's settings. Each sync round is applied one step late, which covers its transfer time."""
APART = "every30"
APART_LINK = "10mbit"
GROUPS[APART] = (EVERY30,)
ONLY_ON = {APART: APART_LINK, "ablation": "25mbit"}
"""Groups that are timed on one specific link only."""
SAME_AS = {"all|int4": JUDGED}
"""Contenders that every group has under another name."""
SHARE = 0.6
"""The fraction of the time limit used for timing. The rest is for curves."""
TIMING_CODEC = "all|int4"


@dataclass(frozen=True)
class Times:
    """The timing trials on one link, by group."""

    link: str
    groups: dict[str, NetworkMeasurements]

    def turns_with(self, name: str) -> Turns | None:
        """Return the trials of the first group in which the contender was timed."""
        name = SAME_AS.get(name, name)
        return next((group.turns for group in self.groups.values() if group.seconds.get(name)), None)

    def step_s(self, name: str) -> float | None:
        """Return a contender's median step time, or None if it was not timed."""
        turns = self.turns_with(name)
        return None if turns is None else turns.median_s(SAME_AS.get(name, name))

    def speed_ratios(self, name: str, reference: str) -> list[float]:
        """Return the reference's time divided by the contender's, for every round that includes both."""
        ours = SAME_AS.get(name, name)
        return [ratio for group in self.groups.values() for ratio in group.turns.ratios(reference, ours)]

    def rho(self) -> float | None:
        """Return plain DDP's ratio of communication time to compute time."""
        ratios = self.speed_ratios(REFERENCE, PLAIN)
        return statistics.median(ratios) - 1 if ratios else None


def members_of(group: str, winner: str) -> tuple[str, ...]:
    """Return a group's contenders, including `winner` and its ablations where needed.

    Ratios are taken within a round, so every contender compared with `winner` must share a group with it.
    """
    added = {"judged": (winner,), "ablation": (winner, *(entry.timing for entry in ablation_of(winner)))}
    names = dict.fromkeys((*GROUPS[group], *added.get(group, ())))
    return tuple(name for name in names if name not in SAME_AS)


def timing_spec(spec: TimeToLossSpec, link: str, group: str, *, minutes: float) -> NetworkSpec:
    """Return the network benchmark's settings for one link and group."""
    values = {"hosts": spec.hosts, "scale": spec.scale, "link": link, "codec": TIMING_CODEC, "minutes": minutes}
    values |= {"contenders": list(members_of(group, spec.winner))}
    values |= {"loss_steps": 0, "rounds": TURNS, "guest_turns": TURNS}
    return check(NetworkSpec, values)


def groups_on(link: str, groups: Sequence[str]) -> list[str]:
    """Select the groups that are timed on a link."""
    return [group for group in groups if ONLY_ON.get(group, link) == link]


def path_of(cache: Path, spec: TimeToLossSpec, link: str, group: str) -> Path:
    """Return the cache path of a group's trials.

    It depends on the CPU and the compute dtype, but not on time limits or on settings at their defaults.
    """
    settings = {
        **timing_spec(spec, link, group, minutes=1.0).model_dump(exclude={"minutes"}, exclude_defaults=True),
        "compute": spec.compute,
        "processor": spec.processor,
        "version": VERSION,
        "torch": torch.__version__,
    }
    digest = hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()
    return cache / "times" / f"{link}-{group}-{digest[:16]}.json"


def read_group(path: Path) -> NetworkMeasurements | None:
    """Read a group's cached trials, or return None if they are missing or damaged."""
    try:
        found = NetworkMeasurements.from_json(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, TypeError, AttributeError):
        return None
    return found if found.seconds.get(REFERENCE) else None


def is_whole(measured: NetworkMeasurements) -> bool:
    """Return whether every contender has all its trials. Incomplete groups are measured again."""
    failed = measured.failed
    return NO_TIME not in failed.values() and all(
        len(measured.seconds.get(name, {})) >= TURNS for name in measured.labels if name not in failed
    )


def read_times(spec: TimeToLossSpec, link: str, cache: Path) -> Times:
    """Read the cached trials of a link."""
    found = {group: read_group(path_of(cache, spec, link, group)) for group in GROUPS}
    return Times(link, {group: measured for group, measured in found.items() if measured is not None})


def time_missing(
    spec: TimeToLossSpec,
    links: Sequence[str],
    cache: Path,
    *,
    minutes: float,
    groups: Sequence[str],
    again: bool,
    show: Show,
    limit: TimeLimit | None = None,
) -> None:
    """Time the links and groups that are not cached. Raise `ClusterError` if the lab cannot be created.

    Args:
        minutes: The time per link and group. A contender's first trials run regardless.
        limit: The overall time limit. No trial starts after the fraction `SHARE` of it.
        again: Repeat cached timings too.
    """
    for link in links:
        for group in groups_on(link, groups):
            asked = timing_spec(spec, link, group, minutes=minutes)
            path = path_of(cache, spec, link, group)
            kept = read_group(path)
            if kept is not None and is_whole(kept) and not again:
                continue
            if limit is not None and math.isfinite(limit.left_s):
                if not limit.has(1 - SHARE):
                    return
                asked = asked.model_copy(update={"until_s": time.monotonic() + limit.seconds_until(1 - SHARE)})
            found = measure(asked, show=lambda status, at=f"{link}, {group}": show(_prefix_status(status, at)))
            if is_whole(found) or kept is None or not is_whole(kept):
                keep(path, found.to_json())
            if found.facts.get(STOPPED):
                raise KeyboardInterrupt


def _prefix_status(status: Status, where: str) -> Status:
    return replace(status, part=f"{where}: {status.part}")
