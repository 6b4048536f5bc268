"""Compute a lab's topology, without making system calls.

Each host has one device, `eth0`. Its peer (`h0`, `h1`, ...) is in the parent namespace, attached to the bridge of the
host's island (`sw0`, `sw1`, ...). Each island has an uplink (`up0` to `core0`) to the bridge `core`, so traffic between
islands crosses two uplinks.
"""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.netlab.spec import LabSpec

DEVICE = "eth0"
CORE = "core"
PREFIX_LENGTH = 24


@dataclass(frozen=True)
class Link:
    """A link from a host or island (`near`) to its switch (`far`).

    Args:
        host: The host that owns `near`, or None if both ends are in the parent namespace.
        near, far: The names of the two devices.
        near_switch: For an uplink, the bridge to which `near` is attached.
        far_switch: The bridge to which `far` is attached.
        rate_bps: Bits per second in each direction, or None if the link is not shaped.
        delay_s, loss: Applied from `near` to `far` only.
    """

    host: int | None
    near: str
    far: str
    near_switch: str | None
    far_switch: str
    rate_bps: int | None
    delay_s: float
    loss: float

    @property
    def is_unimpaired(self) -> bool:
        """Whether the link has neither delay nor loss."""
        return self.delay_s == 0 and self.loss == 0


def plan_links(spec: LabSpec) -> tuple[Link, ...]:
    """Return one link per host, followed by one per island."""
    rates = spec.link_bps
    hosts = [
        Link(host, DEVICE, f"h{host}", None, f"sw{island}", rates[host], spec.delay_s, spec.loss)
        for host, island in enumerate(spec.island_of)
    ]
    uplinks = [
        Link(None, f"up{island}", f"core{island}", f"sw{island}", CORE, spec.between_bps, spec.between_delay_s, 0.0)
        for island in range(len(spec.islands))
    ]
    return (*hosts, *uplinks)


def plan_switches(spec: LabSpec) -> tuple[str, ...]:
    """Return the names of all bridges."""
    islands = tuple(f"sw{island}" for island in range(max(1, len(spec.islands))))
    return (*islands, CORE) if spec.islands else islands


def host_name(host: int) -> str:
    """Return a host's name, which the other hosts can resolve."""
    return f"h{host}"


def host_address(host: int) -> str:
    """Return a host's IPv4 address inside the lab."""
    return f"10.77.0.{host + 1}"
