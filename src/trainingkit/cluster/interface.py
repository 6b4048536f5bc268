"""Select the network interface for Gloo and NCCL: the one that routes to MASTER_ADDR.

By default Gloo resolves the host's own name, which Debian and Ubuntu map to 127.0.1.1, an address that other hosts
cannot reach. NCCL picks an interface by its name, which may be the wrong one on a host with a VPN or two networks.
A GLOO_SOCKET_IFNAME or NCCL_SOCKET_IFNAME set by the user takes precedence.

While a tunnel is active, this host's address is its loopback address in the tunnel, whatever those variables say.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil

from trainingkit.cluster.tunnel.local import active_agent, agent_for

GLOO_VARIABLE = "GLOO_SOCKET_IFNAME"
NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"
ROUTES = Path("/proc/net/route")
IPV6_ADDRESSES = Path("/proc/net/if_inet6")
UNSTABLE_IPV6_FLAGS = 0x01 | 0x08 | 0x20
"""Linux's flags for an address that is temporary, a duplicate, or deprecated."""
GUEST_INTERFACES = ("docker", "br-", "veth", "virbr", "cni", "podman", "lxcbr", "lxdbr")
"""The prefixes of interfaces that lead only to this host's own containers and virtual machines."""
LOOPBACK = "127.0.0.1"
LOCAL_ADDRESSES = ("localhost", "127.0.0.1", "::1", "")


@contextlib.contextmanager
def reachable_interface(master_addr: str) -> Iterator[None]:
    """Make the process groups created in this context use the interface that routes to `master_addr`."""
    name = None if GLOO_VARIABLE in os.environ else find_interface(master_addr)
    if name is None:
        yield
        return
    os.environ[GLOO_VARIABLE] = name
    try:
        yield
    finally:
        os.environ.pop(GLOO_VARIABLE, None)


def select_nccl_interface(master_addr: str) -> None:
    """Make NCCL use the same interface as Gloo, unless it is configured otherwise.

    The variable stays set, because NCCL reads it at the first collective and not when a group is created.
    """
    name = os.environ.get(GLOO_VARIABLE) or find_interface(master_addr)
    if name and not _nccl_file_names_interface():
        os.environ.setdefault(NCCL_VARIABLE, f"={name}")


def find_interface(master_addr: str) -> str | None:
    """Return the interface that routes to `master_addr`, or None to leave the choice to Gloo.

    On rank 0's host the name may resolve to loopback. The default route's interface is used in that case.
    """
    if master_addr in LOCAL_ADDRESSES:
        return None
    if agent_for(master_addr):
        return interface_variables(LOOPBACK).get(GLOO_VARIABLE)
    source = source_address(master_addr)
    if source is None:
        return None
    interfaces = _interfaces()
    if not ipaddress.ip_address(source).is_loopback:
        return next((name for name, addresses in interfaces.items() if source in addresses), None)
    return _default_route(interfaces) or next(iter(interfaces), None)


def own_address(master_addr: str) -> str:
    """Return this host's address on the interface that Gloo uses."""
    if agent := active_agent():
        return agent.ip
    name = os.environ.get(GLOO_VARIABLE, "").partition(",")[0] or find_interface(master_addr)
    addresses = _interfaces().get(name, []) if name else []
    return addresses[0] if addresses else "127.0.0.1"


def host_addresses() -> list[str]:
    """Return this host's IP addresses, without loopback and link-local ones. The default route's come first."""
    interfaces = _interfaces()
    default = _default_route(interfaces)
    names = sorted(interfaces, key=lambda name: name != default)
    return [each for name in names for each in interfaces[name] if not ipaddress.ip_address(each).is_link_local]


def advertised_addresses() -> list[str]:
    """Return the addresses that other hosts should try: the first of `host_addresses`, then public ones, then the rest.

    Those of container bridges and short-lived IPv6 addresses are omitted, unless the host has no others.
    """
    interfaces = _interfaces()
    default = _default_route(interfaces)
    omitted = _unstable_ipv6_addresses()
    for name, addresses in interfaces.items():
        if name != default and name.startswith(GUEST_INTERFACES):
            omitted.update(addresses)
    own = host_addresses()
    usable = [ip for ip in own if ip not in omitted] or own
    return usable[:1] + sorted(usable[1:], key=lambda ip: not ipaddress.ip_address(ip).is_global)


def interface_variables(address: str) -> dict[str, str]:
    """Return the environment variables that make Gloo and NCCL listen on the interface with this IP address."""
    wanted = LOOPBACK if ipaddress.ip_address(address).is_loopback else address
    for name, entries in psutil.net_if_addrs().items():
        if any(entry.address == wanted for entry in entries):
            return {GLOO_VARIABLE: name, NCCL_VARIABLE: f"={name}"}  # without "=", NCCL matches a prefix
    return {}


def interface_address(name: str) -> str | None:
    """Return the first IP address of an interface, on which Gloo would listen, or None if there is none."""
    entries = psutil.net_if_addrs().get(name, [])
    return next((entry.address for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6)), None)


def source_address(host: str) -> str | None:
    """Return the local address that routes to `host`. Connecting a UDP socket sends no packets."""
    if agent := agent_for(host):
        return agent.ip
    with contextlib.suppress(OSError):
        for family, kind, protocol, _, address in socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM):
            with contextlib.suppress(OSError), socket.socket(family, kind, protocol) as probe:
                probe.connect(address)
                return probe.getsockname()[0].partition("%")[0]
    return None


def private_subnet_address(host: str) -> str | None:
    """Return this host's address in the private subnet that also contains `host`, or None if they share none."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return None
    others = [ipaddress.ip_address(address[0]) for *_, address in found]
    active = {each for addresses in _interfaces().values() for each in addresses}
    for entry in (entry for entries in psutil.net_if_addrs().values() for entry in entries):
        if entry.address in active and entry.netmask:
            prefix = int(ipaddress.ip_address(entry.netmask)).bit_count()
            subnet = ipaddress.ip_network((entry.address, prefix), strict=False)
            if subnet.is_private and not subnet.is_link_local and any(other in subnet for other in others):
                return entry.address
    return None


def default_gateway() -> str | None:
    """Return the IPv4 address of this host's router, or None if it has none."""
    gateways = (int(route[2], 16) for route in _default_routes())
    return next((socket.inet_ntoa(gateway.to_bytes(4, sys.byteorder)) for gateway in gateways if gateway), None)


def _nccl_file_names_interface() -> bool:
    """Return whether one of NCCL's configuration files, which the environment would override, sets the interface."""
    for path in (os.environ.get("NCCL_CONF_FILE") or "~/.nccl.conf", "/etc/nccl.conf"):
        with contextlib.suppress(OSError, RuntimeError):  # no such file, or no home folder
            lines = Path(path).expanduser().read_text(encoding="utf-8", errors="replace").splitlines()
            if any(line.startswith(f"{NCCL_VARIABLE}=") for line in lines):
                return True
    return False


def _interfaces() -> dict[str, list[str]]:
    """Return the non-loopback addresses of each active interface."""
    states = psutil.net_if_stats()
    interfaces: dict[str, list[str]] = {}
    for name, entries in psutil.net_if_addrs().items():
        addresses = [e.address.partition("%")[0] for e in entries if e.family in (socket.AF_INET, socket.AF_INET6)]
        outward = [address for address in addresses if not ipaddress.ip_address(address).is_loopback]
        if outward and name in states and states[name].isup:
            interfaces[name] = outward
    return interfaces


def _unstable_ipv6_addresses() -> set[str]:
    lines = IPV6_ADDRESSES.read_bytes().splitlines() if IPV6_ADDRESSES.exists() else []
    unstable = set()
    for address, _index, _prefix, _scope, flags, _name in map(bytes.split, lines):
        if int(flags, 16) & UNSTABLE_IPV6_FLAGS:
            unstable.add(str(ipaddress.IPv6Address(int(address, 16))))
    return unstable


def _default_route(interfaces: dict[str, list[str]]) -> str | None:
    return next((route[0] for route in _default_routes() if route[0] in interfaces), None)


def _default_routes() -> list[list[str]]:
    lines = ROUTES.read_text(encoding="ascii").splitlines()[1:] if ROUTES.exists() else []
    routes = [line.split() for line in lines]
    return [route for route in routes if route[1] == "00000000"]
