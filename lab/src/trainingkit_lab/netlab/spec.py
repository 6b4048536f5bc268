"""The settings of a lab and the topology that follows from them. Nothing here makes a system call.

Rates are wire rates in decimal units (1 Mbit/s = 1e6 bit/s), written as "100mbit", "10Gbps", "1.25 GB/s" or "unshaped".
`None` stands for a link without a rate limit.

Each host has one device, `eth0`. Its peer (`h0`, `h1`, ...) is in the parent namespace, attached to the bridge of the
host's island (`sw0`, `sw1`, ...). Each island has an uplink (`up0` to `core0`) to the bridge `core`, so traffic between
islands crosses two uplinks.

For a host behind NAT, the peer is in a router's namespace instead. The router has the host's public address, and a
link of its own to the bridge, which limits the upload.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from trainingkit.core import units
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import parse_seconds, parse_share

UNSHAPED = "unshaped"
MIN_RATE_BPS = 10_000
"""Below this a single frame takes longer than a second, and TCP does not start."""

MAX_HOSTS = 64
MAX_DELAY_S = 10.0

CONGESTION_CONTROL = "cubic"
"""The default of most Linux systems. A lab does not inherit its machine's, because BBR hides the cost of loss."""

DEVICE = "eth0"
CORE = "core"
PREFIX_LENGTH = 24
ROUTER_ADDRESS = "192.168.1.1"
PRIVATE_ADDRESS = "192.168.1.2"
"""The address of every host behind NAT. Real containers and home machines often have equal addresses too."""


class PortMapping(NamedTuple):
    """A TCP port of a host's NAT router that leads to a port of the host."""

    host: int
    public: int
    private: int


@dataclass(frozen=True)
class LabSpec:
    """The settings of one lab. Rates are strings in the format of `parse_rate`, and by default apply both ways.

    Args:
        hosts: The number of hosts.
        link: The rate of every host's link.
        links: One rate per host, as an alternative to `link`.
        islands: The sizes of groups of hosts that each share an uplink, for example (2, 2). By default, all hosts are
            on one switch.
        between: The rate of each island's uplink.
        delay_s: The one-way delay between two hosts on the same switch. A round trip takes twice as long.
        between_delay_s: The additional one-way delay between hosts on different islands.
        loss: The fraction of each host's outgoing frames that are dropped. A round trip loses about twice as many.
        seed: The seed that selects the dropped frames when the relay is used instead of netem.
        disks: Folder in which each host gets its own disk and home folder; it also gets its own /dev/shm.
            By default the hosts share all storage.
        uploads: One rate per host for its outgoing traffic. `link` or `links` then limits only the incoming traffic.
        nat: The hosts that are each behind their own NAT router. They can open connections, but accept none.
        ports: The ports at which hosts behind NAT do accept connections.
        queue_s: How long a packet can wait for the upload of a NAT router. By default, as long as in a switch.

    Raises:
        ConfigError: If a value is invalid.
    """

    hosts: int = 2
    link: str = UNSHAPED
    links: tuple[str, ...] = ()
    islands: tuple[int, ...] = ()
    between: str = UNSHAPED
    delay_s: float = 0.0
    between_delay_s: float = 0.0
    loss: float = 0.0
    seed: int = 0
    disks: str | Path | None = None
    uploads: tuple[str, ...] = ()
    nat: tuple[int, ...] = ()
    ports: tuple[PortMapping, ...] = ()
    queue_s: float = 0.0

    def __post_init__(self) -> None:
        _check_range("hosts", self.hosts, 1, MAX_HOSTS)
        _check_range("delay_s", self.delay_s, 0, MAX_DELAY_S)
        _check_range("between_delay_s", self.between_delay_s, 0, MAX_DELAY_S)
        _check_range("loss", self.loss, 0, 0.99)
        parse_rate(self.link, field="link")
        parse_rate(self.between, field="between")
        self._check_links()
        self._check_islands()
        self._check_nat()

    @property
    def link_bps(self) -> tuple[int | None, ...]:
        """Bits per second of each host's link; None where it is not shaped."""
        texts = self.links or (self.link,) * self.hosts
        return tuple(parse_rate(text, field=f"links[{host}]") for host, text in enumerate(texts))

    @property
    def upload_bps(self) -> tuple[int | None, ...]:
        """Bits per second of each host's outgoing traffic; None where it is not shaped."""
        rates = tuple(parse_rate(text, field=f"uploads[{host}]") for host, text in enumerate(self.uploads))
        return rates or self.link_bps

    @property
    def between_bps(self) -> int | None:
        """Bits per second of each island's uplink; None where it is not shaped."""
        return parse_rate(self.between, field="between")

    @property
    def island_of(self) -> tuple[int, ...]:
        """The index of each host's island (group of hosts), or all zeros if the lab has no islands."""
        sizes = self.islands or (self.hosts,)
        return tuple(island for island, size in enumerate(sizes) for _ in range(size))

    def _check_links(self) -> None:
        for field, rates in (("links", self.links), ("uploads", self.uploads)):
            if rates and len(rates) != self.hosts:
                raise ConfigError(
                    "There must be one rate for each host.",
                    field=field,
                    found=f"{len(rates)} rates for {self.hosts} hosts",
                    expected=f"{self.hosts} rates, separated by commas",
                    next_step="Give one for each, or leave out the number of hosts.",
                )
        if self.links and self.link != UNSHAPED:
            raise ConfigError(
                "`link` and `links` are mutually exclusive.",
                field="link",
                found=repr(self.link),
                expected="one of the two",
                next_step="Remove one of them.",
            )
        _ = self.link_bps, self.upload_bps

    def _check_nat(self) -> None:
        _check_range("queue_s", self.queue_s, 0, MAX_DELAY_S)
        if self.queue_s and not self.nat:
            raise ConfigError("`queue_s` needs a router.", field="queue_s", next_step="Add a host to `nat`.")
        for host in self.nat:
            _check_range("nat", host, 0, self.hosts - 1)
        public_ports = [(host, public) for host, public, _ in self.ports]
        for host, public, private in self.ports:
            _check_range("ports", public, 1, 65535)
            _check_range("ports", private, 1, 65535)
            if host not in self.nat or public_ports.count((host, public)) > 1:
                raise ConfigError(
                    "A public port is mapped twice." if host in self.nat else "Only a host behind NAT can map a port.",
                    field="ports",
                    found=f"{host}:{public}:{private}",
                    expected="one mapping for each public port, on a host that `nat` lists",
                    next_step="Remove the mapping." if host in self.nat else f"Add host {host} to `nat`.",
                )

    def _check_islands(self) -> None:
        if self.islands and (sum(self.islands) != self.hosts or min(self.islands) < 1 or len(self.islands) < 2):
            raise ConfigError(
                "The island sizes must add up to the number of hosts.",
                field="islands",
                found="+".join(map(str, self.islands)),
                expected=f"two or more sizes that add up to {self.hosts} hosts, for example 2+2 for 4",
                next_step="Change the sizes, or leave out the number of hosts.",
            )
        if not self.islands and (self.between != UNSHAPED or self.between_delay_s):
            raise ConfigError(
                "Settings for the links between islands require `islands`.",
                field="between" if self.between != UNSHAPED else "between_delay_s",
                found=repr(self.between) if self.between != UNSHAPED else str(self.between_delay_s),
                expected="`islands` as well, for example 2+2",
                next_step="Give the islands' sizes, or leave this out.",
            )


def spec_from_texts(
    *,
    hosts: int | None = None,
    link: str | None = None,
    links: str | None = None,
    islands: str | None = None,
    between: str | None = None,
    delay: str | None = None,
    between_delay: str | None = None,
    loss: str | None = None,
    disks: str | Path | None = None,
    uploads: str | None = None,
    nat: str | None = None,
    ports: str | None = None,
) -> LabSpec:
    """Build a spec from command-line values. `hosts` defaults to what `links`, `uploads` or `islands` imply.

    Raises:
        ConfigError: If a value cannot be parsed, or the values contradict each other.
    """
    rates, upload_rates = _split(links), _split(uploads)
    sizes = parse_sizes(islands, hosts=hosts) if islands else ()
    return LabSpec(
        hosts=hosts if hosts is not None else len(rates) or sum(sizes) or len(upload_rates) or 2,
        link=link or UNSHAPED,
        links=rates,
        islands=sizes,
        between=between or UNSHAPED,
        delay_s=parse_seconds(delay, field="--delay") if delay else 0.0,
        between_delay_s=parse_seconds(between_delay, field="--between-delay") if between_delay else 0.0,
        loss=parse_share(loss, field="--loss") if loss else 0.0,
        disks=disks,
        uploads=upload_rates,
        nat=tuple(_parse_numbers(part, "HOST", field="--nat")[0] for part in _split(nat)),
        ports=tuple(
            PortMapping(*_parse_numbers(part, "HOST:PUBLIC:PRIVATE", field="--ports")) for part in _split(ports)
        ),
    )


def _split(text: str | None) -> tuple[str, ...]:
    return tuple(part.strip() for part in text.split(",")) if text else ()


def _parse_numbers(text: str, form: str, *, field: str) -> list[int]:
    """Parse colon-separated integers, one for each colon-separated name in the template `form`."""
    parts = text.split(":")
    if len(parts) != len(form.split(":")) or not all(part.isdecimal() and len(part) < 10 for part in parts):
        raise ConfigError(
            "An entry of the list cannot be parsed.",
            field=field,
            found=repr(text),
            expected=f"{form}, in whole numbers",
            next_step="Number the hosts from 0, and separate the entries with commas.",
        )
    return [int(part) for part in parts]


def spec_from_json(values: Mapping[str, Any]) -> LabSpec:
    """Rebuild a spec from the JSON form of `dataclasses.asdict`."""
    tuples: dict[str, Any] = {key: tuple(value) for key, value in values.items() if isinstance(value, list)}
    tuples["ports"] = tuple(PortMapping(*mapping) for mapping in values.get("ports", ()))
    return LabSpec(**{**values, **tuples})


def parse_sizes(text: str, *, hosts: int | None = None) -> tuple[int, ...]:
    """Parse island sizes such as '2+2', or a number of equal islands. Raises ConfigError.

    Args:
        hosts: The hosts to divide among equal islands. Defaults to two per island.
    """
    parts = [part.strip() for part in text.split("+")]
    if not all(part.isdecimal() for part in parts):
        raise ConfigError(
            "The island sizes cannot be parsed.",
            field="islands",
            found=repr(text),
            expected="sizes such as 2+2, or how many islands",
            next_step="Write whole numbers with '+' between them.",
        )
    sizes = tuple(int(part) for part in parts)
    if len(sizes) == 1 and sizes[0] > 1:
        return ((2 if hosts is None else hosts // sizes[0]),) * sizes[0]
    return sizes


def parse_rate(text: str, *, field: str) -> int | None:
    """Return the rate in bits per second, or None for "unshaped".

    Raises:
        ConfigError: If the text is not a rate, has an unknown unit, or is below `MIN_RATE_BPS`.
    """
    if text.strip().lower() == UNSHAPED:
        return None
    rate_bps = round(units.parse_rate(text, field=field))
    if rate_bps < MIN_RATE_BPS:
        raise ConfigError(
            "This link is too slow for TCP.",
            field=field,
            found=repr(text),
            expected="10kbit or more",
            next_step="Raise it.",
        )
    return rate_bps


def format_rate(rate_bps: float | None) -> str:
    """Format a rate, for example 25_000_000 as '25 Mbit/s' and None as 'unshaped'."""
    if rate_bps is None:
        return UNSHAPED
    for unit, size in (("Gbit/s", 10**9), ("Mbit/s", 10**6), ("kbit/s", 10**3)):
        if rate_bps >= size:
            return f"{rate_bps / size:.4g} {unit}"
    return f"{rate_bps:.0f} bit/s"


def _check_range(field: str, value: float, low: float, high: float) -> None:
    if not low <= value <= high:
        raise ConfigError(
            "A network lab setting is out of range.",
            field=field,
            found=value,
            expected=f"{low} to {high}",
            next_step=f"Choose a value in this range for {field}.",
        )


@dataclass(frozen=True)
class LabLink:
    """A link from a host or island (`near`) to its switch (`far`).

    Args:
        host: The host that owns `near`, or None if both ends are in the parent namespace.
        near, far: The names of the two devices.
        near_switch: For an uplink, the bridge to which `near` is attached.
        far_switch: The bridge to which `far` is attached.
        rate_bps: Bits per second from `far` to `near`, or None if that direction is not shaped.
        delay_s, loss: Applied from `near` to `far` only.
        upload_bps: Bits per second from `near` to `far`, or None.
    """

    host: int | None
    near: str
    far: str
    near_switch: str | None
    far_switch: str
    rate_bps: int | None
    delay_s: float
    loss: float
    upload_bps: int | None = None

    @property
    def is_unimpaired(self) -> bool:
        """Whether the link has neither delay nor loss."""
        return self.delay_s == 0 and self.loss == 0


def plan_links(spec: LabSpec) -> tuple[LabLink, ...]:
    """Return one link per host, followed by one per island."""
    rates, uploads, between = spec.link_bps, spec.upload_bps, spec.between_bps
    hosts = [
        LabLink(host, DEVICE, f"h{host}", None, f"sw{island}", rates[host], spec.delay_s, spec.loss, uploads[host])
        for host, island in enumerate(spec.island_of)
    ]
    uplinks = [
        LabLink(None, f"up{island}", f"core{island}", f"sw{island}", CORE, between, spec.between_delay_s, 0.0, between)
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
    """Return the IPv4 address at which the others see a host. Behind NAT, it is the router's."""
    return f"10.77.0.{host + 1}"
