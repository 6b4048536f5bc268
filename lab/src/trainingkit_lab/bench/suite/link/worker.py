"""One host of `bench link`. It sends and receives through the tunnel, and prints what it has measured as JSON."""

from __future__ import annotations

import contextlib
import json
import socket
import sys
import threading
import time

from trainingkit.cluster import network
from trainingkit.cluster.network import DEFAULT_PORT, Address
from trainingkit.cluster.tunnel.invitation import SECRET_BYTES, Invitation
from trainingkit.cluster.tunnel.tunnel import Tunnel, TunnelEvent

CONNECT_S = 120.0
BLOCK_BYTES = 1 << 20
WARMUP_SHARE = 0.25


def connect_hosts(tunnel: Tunnel, joiners: int) -> list[socket.socket]:
    """Return the hub's connections to its `joiners`, or without any, the one to the hub, once all have been made."""
    if joiners:
        with network.listen(Address(tunnel.ip, 0), backlog=joiners) as listener:
            tunnel.announce(network.bound_address(listener).port)
            return [listener.accept()[0] for _ in range(joiners)]
    while not tunnel.lobbies():
        time.sleep(0.1)
    connection = network.connect(tunnel.lobbies()[0], timeout_s=CONNECT_S)
    connection.settimeout(None)
    connection.recv(1)
    return [connection]


def measure_rate(connections: list[socket.socket], seconds: float) -> float:
    """Keep all connections full, and return the Mbit/s that arrive on them after a warm-up."""
    sizes: list[int] = []

    def send(connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection.sendall(bytes(BLOCK_BYTES))

    def receive(connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := connection.recv(BLOCK_BYTES):
                sizes.append(len(data))

    for connection in connections:
        for work in (send, receive):
            threading.Thread(target=work, args=(connection,), daemon=True).start()
    time.sleep(seconds * WARMUP_SHARE)
    sizes.clear()
    began = time.monotonic()
    time.sleep(seconds * (1 - WARMUP_SHARE))
    return 8e-6 * sum(sizes) / (time.monotonic() - began)


def main(hub_ip: str, joiners: int, seconds: float) -> None:
    """Measure, and keep sending until the lab closes, because the other hosts may still be measuring."""
    events: list[TunnelEvent] = []
    invitation = Invitation(Address(hub_ip, DEFAULT_PORT), bytes(SECRET_BYTES))
    if joiners:
        tunnel = Tunnel.host(Address("", DEFAULT_PORT), secret=invitation.secret)
    else:
        tunnel = Tunnel.join(invitation, timeout_s=CONNECT_S, on_event=events.append)
    with tunnel:
        mbit = measure_rate(connect_hosts(tunnel, joiners), seconds)
        drops = sum(event.kind == "hub_lost" for event in events)
        sys.stdout.write(json.dumps({"mbit": mbit, "drops": drops}) + "\n")
        sys.stdout.flush()
        tunnel.wait()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
