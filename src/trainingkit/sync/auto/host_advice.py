"""Describe the network of a planned job, and advise on its number of hosts and on a relay."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

from trainingkit.core.topology import HOME_DOWNLOAD_FACTOR, Host, Topology
from trainingkit.sync.auto.decision import USEFUL_GAIN, Decision, Job, choose_candidate, job_overhead_s, list_candidates
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.rule import SLACK
from trainingkit.sync.auto.traffic import Links

MAX_COMPARED_HOSTS = 64
"""The best number of hosts is sought only for jobs of the size of an invited run."""
RELAY_BYTES_PER_S = 0.95e9 / 8

COMPILE_S = 17.0
"""How long a new host compiles kernels before it can join, as in `bench scale --parts pace`."""

NetworkKind = Literal["direct", "nat", "relay"]
"""Whether all hosts reach each other, or only the first host, or only a relay on a link of 1 Gbit/s."""


def describe_links(link: Link, hosts: int, network: NetworkKind) -> Links:
    """Return the links of this many hosts whose uplinks are all like `link`."""
    if network == "direct" or (network == "nat" and hosts == 2):
        return link
    download = HOME_DOWNLOAD_FACTOR * link.bytes_per_s
    homes = [Host(f"host {rank}", (rank,), link.bytes_per_s, download, is_reachable=False) for rank in range(hosts)]
    if network == "nat":
        return Topology((replace(homes[0], is_reachable=True), *homes[1:]), hub=0, latency_s=link.latency_s)
    relay = Host("the relay", (), RELAY_BYTES_PER_S, RELAY_BYTES_PER_S)
    return Topology((*homes, relay), hub=hosts, latency_s=link.latency_s)


@dataclass(frozen=True)
class JobLength:
    """Converts the gain of steady steps to that of a whole job with this many trainable values and steps."""

    values: float
    steps: int | None

    def gain(self, decision: Decision, links: Links) -> float:
        """Return the gain of a decision about some of the hosts of `links`."""
        if self.steps is None or len(decision.hosts) == 1:
            return decision.gain
        return decision.job_gain(self.steps, self.overhead_s(decision, links))

    def overhead_s(self, decision: Decision, links: Links) -> float:
        """Return the seconds that a first run of known length needs outside its steps."""
        assert self.steps is not None
        if isinstance(links, Topology):
            links = links.keeping(decision.hosts)
        job_s = self.steps * decision.step_s
        # The first host trains alone while the others compile, so only their part of that time is lost.
        compiling_s = COMPILE_S * max(0.0, 1.0 - 1.0 / decision.gain)
        return compiling_s + job_overhead_s(self.values, decision.choice.level, links, job_s)


def advise_on_hosts(job: Job, hosts: Sequence[float], link: Link, network: NetworkKind, length: JobLength) -> list[str]:
    """Return sentences on fewer hosts and on a relay, where they would reach the same loss sooner."""
    if not 2 < len(hosts) <= MAX_COMPARED_HOSTS:
        return []

    def find_best(kind: NetworkKind) -> tuple[int, float]:
        links = describe_links(link, len(hosts), kind)
        gain_of = partial(length.gain, links=links)
        candidates = list_candidates(job, hosts, links)
        best = choose_candidate(candidates, gain_of)
        if gain_of(best) <= (1.0 + SLACK) * gain_of(candidates[-1]):  # That is no reason to leave a host out.
            best = candidates[-1]
        return len(best.hosts), gain_of(best)

    sentences = []
    count, gain = find_best(network)
    if 1 < count < len(hosts):
        sentences.append(f"The best number of hosts is {count}, which would be {gain:.1f} times as fast.")
    if network == "nat":
        relayed_count, relayed_gain = find_best("relay")
        if relayed_gain >= USEFUL_GAIN * max(1.0, gain):
            sentences.append(
                f"With a relay on a link of 1 Gbit/s, {relayed_count} hosts would be {relayed_gain:.1f} times as fast."
            )
    return sentences
