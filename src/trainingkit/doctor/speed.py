"""Measure the bandwidth and latency between each pair of hosts, and name the slow links."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass

from trainingkit.cluster.hosts.channel import parse_body
from trainingkit.cluster.hosts.group import HostGroup
from trainingkit.cluster.hosts.link_test import measure_download
from trainingkit.cluster.hosts.reachability import Connection, Endpoint, Finding

SLOW_BPS = 200e6
"""Below this rate, the fp32 gradients of a 135M-parameter model take over 20 s per step."""
OUTLIER_RATIO = 3.0
LINKS_NAMED = 4


@dataclass(frozen=True)
class LinkSpeed:
    """One TCP stream from host `sender` to host `receiver`. If it failed, `error` says why and the figures are 0."""

    sender: int
    receiver: int
    bits_per_s: float = 0.0
    round_trip_s: float = 0.0
    error: str = ""

    @property
    def rate(self) -> str:
        """The bandwidth with its unit."""
        return f"{self.bits_per_s / 1e6:,.1f} Mbit/s"


def measure_links(
    group: HostGroup, endpoints: Sequence[Endpoint], connections: Sequence[Connection], notify: Callable[[str], None]
) -> list[LinkSpeed]:
    """Measure one link at a time, so that links through the same uplink do not compete. All hosts must call this."""
    pairs = sorted((each.target, each.source) for each in connections if not each.error)
    speeds = []
    for number, (sender, receiver) in enumerate(pairs, start=1):
        notify(f"Measuring link {number} of {len(pairs)}: {group.names[sender]} to {group.names[receiver]}.")
        speed, endpoint = LinkSpeed(sender, receiver), endpoints[sender]
        if receiver == group.index and endpoint.address is not None:
            try:
                speed = LinkSpeed(sender, receiver, *measure_download(endpoint.address, endpoint.token))
            except OSError as error:
                speed = LinkSpeed(sender, receiver, error=error.strerror or str(error))
        speeds.append(parse_body(LinkSpeed, group.gather_from_all(asdict(speed))[receiver]))
    return speeds


def diagnose_speeds(names: Sequence[str], speeds: Sequence[LinkSpeed]) -> Iterator[Finding]:
    """Yield the transfers that failed, and one warning for links that are slow, or much slower than the fastest."""

    def label(link: LinkSpeed) -> str:
        return f"{names[link.sender]} to {names[link.receiver]}"

    for link in speeds:
        if link.error:
            yield Finding(
                "transfer",
                f"The link from {label(link)} accepts connections, but a transfer failed ({link.error}).",
                "Check the link for packet loss. In a tunnel, try a lower MTU, such as 1280.",
            )
    measured = sorted((link for link in speeds if not link.error), key=lambda link: link.bits_per_s)
    slow = [link for link in measured if link.bits_per_s < max(SLOW_BPS, measured[-1].bits_per_s / OUTLIER_RATIO)]
    if slow:
        listed = "; ".join(f"{label(link)} at {link.rate}" for link in slow[:LINKS_NAMED])
        more = f"; and {len(slow) - LINKS_NAMED} more" if slow[LINKS_NAMED:] else ""
        yield Finding(
            "slow_link",
            f"Slow links will limit training: {listed}{more}.",
            "Use compression, local steps or LoRA. `trainingkit advise` predicts the step time of each codec.",
            fatal=False,
        )
