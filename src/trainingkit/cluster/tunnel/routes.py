"""Dial another agent's port, directly or through the proxy that the environment names.

The variables are read as curl reads them: `https_proxy`, else `all_proxy`, in either case, and `no_proxy`. TLS runs
from end to end, so a proxy sees only the address. No message quotes a proxy's URL, which may hold a password.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import ssl
import urllib.parse
import urllib.request
from collections.abc import Sequence
from typing import Any, NamedTuple

from trainingkit.cluster.tunnel.streams import FLUSH_S, HANDSHAKE_S, NEXT_ADDRESS_S, Stream

DEFAULT_PROXY_PORT = 1080
_SCHEMES = {"http": "http", "socks5": "socks5", "socks5h": "socks5", "socks4": "socks4", "socks4a": "socks4"}
_PROXY_ADVICE = {
    403: "; many proxies allow only port 443, so map that port to the other machine and give it to --public there",
    401: "; check its user name and password",
    407: "; write it as http://USER:PASSWORD@HOST:PORT",
}


class ProxyFailure(OSError):
    """Raised when a proxy cannot be used, or does not make the connection."""


class Route(NamedTuple):
    """One way to reach a port. `proxy` is "https" or "all", after the variable that names it, or "" for none."""

    host: str
    port: int
    proxy: str = ""


def find_routes(addresses: Sequence[tuple[str, int]]) -> list[Route]:
    """Return the direct route to each address, followed by the routes through a proxy."""
    routes = [Route(host, port) for host, port in addresses]
    variables = urllib.request.getproxies()
    proxy = next((name for name in ("https", "all") if name in variables), "")
    if not proxy:
        return routes
    exempt = ["localhost", "127.0.0.0/8", "::1", *variables.get("no", "").lower().replace(",", " ").split()]
    proxied = [route for route in routes if not any(_matches(route, pattern) for pattern in exempt)]
    return routes + [route._replace(proxy=proxy) for route in proxied]


def _matches(route: Route, pattern: str) -> bool:
    """Return whether an entry of `no_proxy` covers a route: *, a subnet, or a domain with or without the port."""
    pattern = pattern.removesuffix(f":{route.port}").strip("[]")
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(route.host) in ipaddress.ip_network(pattern, strict=False)
    return pattern == "*" or f".{route.host.lower()}".endswith(f".{pattern.lstrip('*.')}")


async def connect_tls(route: Route, context: ssl.SSLContext, segment_bytes: int = 0) -> Stream:
    """Open an authenticated connection to another agent. Raise OSError if that fails.

    Args:
        segment_bytes: Limits the TCP payload of the packets in both directions, unless it is 0 or there is a proxy.
    """
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            if route.proxy:
                connection = await _connect_through_proxy(route)
            else:
                connection = await _connect_directly(route, segment_bytes)
            _, stream = await asyncio.get_running_loop().create_connection(
                Stream, sock=connection, ssl=context, server_hostname="", ssl_shutdown_timeout=FLUSH_S
            )
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "The host name is not valid") from None
    return stream


async def _connect_through_proxy(route: Route) -> socket.socket:
    from python_socks import ProxyError
    from python_socks.async_.asyncio import Proxy

    name = f"the proxy in {route.proxy}_proxy"
    text = urllib.request.getproxies()[route.proxy].strip()
    try:
        url = urllib.parse.urlsplit(text if "://" in text else f"http://{text}")
        location = url.netloc if url.port else f"{url.netloc}:{DEFAULT_PROXY_PORT}"
        proxy = Proxy.from_url(f"{_SCHEMES[url.scheme]}://{location}", rdns=url.scheme != "socks4")
    except ValueError, KeyError:
        raise ProxyFailure(f"{name} must have the form http://HOST:PORT or socks5://HOST:PORT") from None
    try:
        return await proxy.connect(route.host, route.port)
    except ProxyError as error:
        advice = _PROXY_ADVICE.get(error.error_code or 0, "")
        raise ProxyFailure(f"{name} answers {str(error)!r:.60}{advice}") from None
    except OSError, ValueError:
        raise ProxyFailure(f"{name} cannot be reached") from None


async def _connect_directly(route: Route, segment_bytes: int) -> socket.socket:
    """Race the host's IP addresses. asyncio's own race cannot set an option before it connects."""
    loop = asyncio.get_running_loop()
    connected: list[socket.socket] = []

    async def connect(position: int, family: int, address: Any) -> None:
        await asyncio.sleep(position * NEXT_ADDRESS_S)
        with socket.socket(family) as connection:
            connection.setblocking(False)
            if segment_bytes:
                with contextlib.suppress(OSError):  # Some sandboxes lack the option.
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment_bytes)
            await loop.sock_connect(connection, address)
            connected.append(connection.dup())

    try:  # An IP address must not wait for a thread behind slow lookups.
        entries = socket.getaddrinfo(route.host, route.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        entries = await loop.getaddrinfo(route.host, route.port, type=socket.SOCK_STREAM)
    tasks = [asyncio.create_task(connect(position, entry[0], entry[4])) for position, entry in enumerate(entries)]
    errors = []
    try:
        for attempt in asyncio.as_completed(tasks):
            try:
                await attempt
                return connected.pop()
            except OSError as error:
                errors.append(error)
        raise errors[0]
    finally:
        for task in tasks:
            task.cancel()
        for connection in connected:
            connection.close()
