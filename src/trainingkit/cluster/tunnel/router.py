"""Ask the home's router to forward a TCP port to this machine, by NAT-PMP (RFC 6886) or UPnP.

Only `--public auto` leads here. The launcher makes the first request, because the invitation needs the answer. The
agent renews the lease and removes it, so that a killed launcher leaves none behind. All functions block.
"""

from __future__ import annotations

import contextlib
import importlib
import ipaddress
import socket
import struct
from typing import Any, NamedTuple

from trainingkit.cluster.interface import default_gateway

LEASE_S = 600
RENEW_S = 60
"""Renewing this often also restores a mapping that the router has lost in a restart."""
NAT_PMP, UPNP = "NAT-PMP", "UPnP"
NAT_PMP_PORT = 5351
NAT_PMP_WAITS_S = (0.25, 0.5)
DISCOVERY_WAITS_MS = (300, 2000)
OUTER_PORTS = 8
"""How many outer ports are tried, because other machines of the home may have some."""
DESCRIPTION = "TrainingKit"
_ADDRESS_REPLY = struct.Struct("!2xH4x4s")
"""The result code and the outer address."""
_MAP_REQUEST = struct.Struct("!xB2xHHI")
"""The operation, the inner and outer ports, and the lease."""
_MAP_REPLY = struct.Struct("!2xH6xHI")
"""The result code, the outer port and the lease."""
_MAP_TCP = 2
_REPLY_FLAG = 128
_NETWORK_FAILURE = 3


class RouterError(Exception):
    """Raised when the router forwards no port. The text is a sentence for the user."""


class NoPublicAddress(RouterError):
    """Raised when the router is itself behind NAT, so that its ports cannot be reached."""


class Lease(NamedTuple):
    """A port that the router forwards. It should be renewed after `renew_s` seconds."""

    method: str
    inner_port: int
    outer_ip: str
    outer_port: int
    renew_s: int = RENEW_S


def request_port(port: int) -> Lease:
    """Have the router forward a port to this machine's `port`. Raise `RouterError` if it does not."""
    try:
        return _map_by_nat_pmp(port, port)
    except NoPublicAddress:
        raise
    except RouterError:
        return _map_by_upnp(port, range(port, min(port + OUTER_PORTS, 1 << 16)))


def renew(lease: Lease) -> Lease:
    """Extend a lease, whose outer address may change. Raise `RouterError` if that fails."""
    if lease.method == NAT_PMP:
        return _map_by_nat_pmp(lease.inner_port, lease.outer_port)
    return _map_by_upnp(lease.inner_port, range(lease.outer_port, lease.outer_port + 1))


def release(lease: Lease) -> None:
    """Remove a mapping. If the router does not answer, the lease runs out."""
    with contextlib.suppress(Exception):  # miniupnpc raises no more specific class.
        if lease.method == NAT_PMP:
            _ask_gateway(_MAP_REQUEST.pack(_MAP_TCP, lease.inner_port, 0, 0), _MAP_REPLY)
            return
        router = _discover()
        if not _is_taken(router, lease.inner_port, lease.outer_port):
            router.deleteportmapping(lease.outer_port, "TCP")


def _require_public(outer_ip: str) -> None:
    with contextlib.suppress(ValueError):
        if ipaddress.IPv4Address(outer_ip).is_global:
            return
    raise NoPublicAddress(
        "The router has no public address: it is behind the provider's NAT (CGNAT) or a second router, or is offline."
    )


def _map_by_nat_pmp(inner_port: int, outer_port: int) -> Lease:
    result, packed_ip = _ask_gateway(bytes(2), _ADDRESS_REPLY)
    if result in (0, _NETWORK_FAILURE):
        outer_ip = "" if result else socket.inet_ntoa(packed_ip)
        _require_public(outer_ip)
        request = _MAP_REQUEST.pack(_MAP_TCP, inner_port, outer_port, LEASE_S)
        result, outer_port, lease_s = _ask_gateway(request, _MAP_REPLY)
        if not result and outer_port:
            return Lease(NAT_PMP, inner_port, outer_ip, outer_port, max(1, min(RENEW_S, lease_s // 2)))
    raise RouterError("The router refuses to forward a port.")


def _ask_gateway(request: bytes, reply: struct.Struct) -> tuple[Any, ...]:
    gateway = default_gateway()
    if not gateway:
        raise RouterError("The router does not answer.")
    for wait_s in NAT_PMP_WAITS_S:
        with contextlib.suppress(OSError, struct.error), socket.socket(type=socket.SOCK_DGRAM) as connection:
            connection.settimeout(wait_s)
            connection.connect((gateway, NAT_PMP_PORT))
            connection.send(request)
            data = connection.recv(reply.size)
            if data[:2] == bytes([0, _REPLY_FLAG + request[1]]):
                return reply.unpack(data)
    raise RouterError("The router does not answer.")


def _discover() -> Any:
    try:
        router = importlib.import_module("miniupnpc").UPnP()
    except ImportError:
        raise RouterError(
            "No router offers a port by NAT-PMP, and UPnP needs the extra `upnp`. "
            "Install a C compiler, and run `pip install miniupnpc`."
        ) from None
    for wait_ms in DISCOVERY_WAITS_MS:
        router.discoverdelay = wait_ms
        with contextlib.suppress(Exception):  # It can raise although it has found a router.
            router.discover()
        with contextlib.suppress(Exception):
            router.selectigd()
            # Without a router, miniupnpc selects any UPnP device, such as a television, which cannot answer this.
            router.externalipaddress()
            return router
    raise RouterError("No router offers a port by UPnP or NAT-PMP. Its settings may have a switch for them.")


def _map_by_upnp(inner_port: int, outer_ports: range) -> Lease:
    router = _discover()
    outer_ip = ""
    with contextlib.suppress(Exception):
        outer_ip = router.externalipaddress()
    _require_public(outer_ip)
    reason = "other programs have the ports"
    for outer_port in outer_ports:
        try:
            if not _is_taken(router, inner_port, outer_port):
                _add_mapping(router, inner_port, outer_port)
                return Lease(UPNP, inner_port, outer_ip, outer_port)
        except Exception as error:
            reason = str(error)
    raise RouterError(f"The router refuses to forward a port ({reason}).")


def _is_taken(router: Any, inner_port: int, outer_port: int) -> bool:
    """Return whether somebody else has mapped the port. Such a mapping is neither replaced nor removed."""
    entry = router.getspecificportmapping(outer_port, "TCP")
    return entry is not None and tuple(entry[:3]) != (router.lanaddr, inner_port, DESCRIPTION)


def _add_mapping(router: Any, inner_port: int, outer_port: int) -> None:
    mapping = (outer_port, "TCP", router.lanaddr, inner_port, DESCRIPTION, "")
    try:
        router.addportmapping(*mapping, LEASE_S)
    except Exception as error:
        if "OnlyPermanentLeases" not in str(error):
            raise
        router.addportmapping(*mapping, 0)
