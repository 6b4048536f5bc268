"""Scripts for lab hosts that count received datagrams or transfer a given number of bytes over TCP."""

import contextlib
import json
import socket
import sys
from pathlib import Path

PORT = 6000
WINDOW = 100
PATIENCE_S = 0.1
SAY_TIMES = 50


def count() -> int:
    """Count the distinct numbered UDP datagrams that arrive before the end marker, and echo each "hello"."""
    seen = set()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as own:
        own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        own.bind(("", PORT))
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        while True:
            data, peer = own.recvfrom(100)
            if data == b"end":
                return len(seen)
            if data.startswith(b"hello"):
                own.sendto(data, peer)
            else:
                seen.add(int(data))


def greet(own: socket.socket, hello: bytes) -> None:
    """Repeat a datagram until it is echoed."""
    while True:
        own.send(hello)
        with contextlib.suppress(TimeoutError):
            while own.recv(100) != hello:
                pass
            return


def send(address: str, n: int) -> None:
    """Send `n` numbered datagrams and an end marker. Wait for an echo per window, so that no queue overflows."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as own:
        own.settimeout(PATIENCE_S)
        own.connect((address, PORT))
        for number in range(n):
            if number % WINDOW == 0:
                greet(own, b"hello %d" % number)
            own.send(b"%d" % number)
        for _ in range(SAY_TIMES):
            try:
                own.send(b"end")
            except ConnectionRefusedError:
                return


def take() -> int:
    """Accept one TCP connection, and return the number of bytes received."""
    with socket.create_server(("", PORT)) as server:
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        connection, _ = server.accept()
    n_bytes = 0
    with connection:
        while data := connection.recv(1 << 18):
            n_bytes += len(data)
    return n_bytes


def give(address: str, n: int) -> int:
    """Send `n` bytes over TCP, and return the number of segments that this host retransmitted."""
    before = retransmissions()
    with socket.create_connection((address, PORT)) as connection:
        connection.sendall(bytes(n))
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(1) == b""
    return retransmissions() - before


def retransmissions() -> int:
    """Return the total number of TCP segments that this host has retransmitted."""
    names, values = (line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line[:4] == "Tcp:")
    return int(values[names.index("RetransSegs")])


if __name__ == "__main__":
    what, *arguments = sys.argv[1:]
    if what == "send":
        send(arguments[0], int(arguments[1]))
    elif what == "give":
        sys.stdout.write(json.dumps(give(arguments[0], int(arguments[1]))) + "\n")
    else:
        sys.stdout.write(json.dumps(count() if what == "count" else take()) + "\n")
