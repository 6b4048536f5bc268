"""Many light hosts behind one hub: real agents and sockets, and coroutines in place of workers."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import re
import resource
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from trainingkit.cluster.network import Address
from trainingkit.cluster.tunnel.local import LocalAgent
from trainingkit.cluster.tunnel.tunnel import Tunnel

DEADLINE_S = 600.0
GROUPS = 7
PARALLEL_DIALS = 256


def message_of(ip: str, size: int) -> bytes:
    return hashlib.shake_128(ip.encode()).digest(size)


async def receive(connection: socket.socket, size: int) -> bytes:
    data = bytearray()
    while len(data) < size:
        chunk = await asyncio.get_running_loop().sock_recv(connection, size - len(data))
        assert chunk, "the connection was closed"
        data += chunk
    return bytes(data)


async def connect_all_pairs(
    ips: list[str], groups: int, stack: contextlib.ExitStack
) -> dict[tuple[str, str], socket.socket]:
    """Connect all pairs once per group, as Gloo does, and return both ends of the last group's connections.

    Only the connecting ends of the other groups are kept, which halves this process's file descriptors. The listening
    ends stay in the accept queues, where they are just as open.
    """
    loop, ends, limit = asyncio.get_running_loop(), {}, asyncio.Semaphore(PARALLEL_DIALS)

    async def connect(source: str, listener: socket.socket) -> None:
        async with limit:
            target, port = listener.getsockname()
            ends[source, target] = stack.enter_context(await LocalAgent(source).connect_async(target, port))

    for _ in range(groups):
        listeners = [stack.enter_context(socket.create_server((ip, 0), backlog=len(ips))) for ip in ips]
        await asyncio.gather(*(connect(ips[high], listeners[low]) for low, high in pairs(len(ips))))
    for low, _ in pairs(len(ips)):
        listeners[low].setblocking(False)
        connection, (source, _) = await loop.sock_accept(listeners[low])
        ends[ips[low], source] = stack.enter_context(connection)
    return ends


def pairs(count: int) -> list[tuple[int, int]]:
    return list(itertools.combinations(range(count), 2))


async def exchange(ips: list[str], ends: dict[tuple[str, str], socket.socket], size: int) -> None:
    """Send a message from each host to the hub and a reply back, and then a small one between all pairs."""
    loop, (hub, *members) = asyncio.get_running_loop(), ips

    async def send(source: str, target: str, data: bytes) -> None:
        sending = loop.sock_sendall(ends[source, target], data)
        assert (await asyncio.gather(sending, receive(ends[target, source], len(data))))[1] == data

    await asyncio.gather(*(send(ip, hub, message_of(ip, size)) for ip in members))
    reply = message_of(hub, size)
    await asyncio.gather(*(send(hub, ip, reply) for ip in members))
    await asyncio.gather(*(send(source, target, message_of(source + target, 300)) for source, target in ends))


@pytest.mark.parametrize(("count", "size"), [(5, 1 << 20), pytest.param(64, 4 << 20, marks=pytest.mark.slow)])
def test_hub_connections_and_memory_grow_linearly_with_the_hosts(count: int, size: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < (GROUPS + 1) * len(pairs(count)) + 1500:
        pytest.skip("the hard limit on open files is too low")
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(4) as pool:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        hub = stack.enter_context(contextlib.closing(Tunnel.host(Address("127.0.0.1", 0))))
        hosts = [hub, *pool.map(lambda _: Tunnel.join(hub.invitation, timeout_s=DEADLINE_S), range(count - 1))]
        for host in hosts[1:]:
            stack.callback(host.close)
        ips, agent = [host.ip for host in hosts], psutil.Process(hub.pid)

        async def run() -> None:
            async with asyncio.timeout(DEADLINE_S):
                await exchange(ips, await connect_all_pairs(ips, GROUPS, stack), size)

        asyncio.run(run())
        at_port = [each for each in agent.net_connections() if each.raddr and tuple(each.laddr) == hub.address]
        peak_kb = int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{hub.pid}/status").read_text())[0])
        print(f"{len(at_port)} connections, {peak_kb / 1000:.0f} MB and {sum(agent.cpu_times()[:2]):.1f} CPU seconds")
        assert count - 1 <= len(at_port) <= 4 * count
        assert peak_kb < 500_000
