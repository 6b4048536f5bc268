"""The ports of a run without an invitation answer only a hello, and survive whatever else arrives."""

import contextlib
import json
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from trainingkit.cluster.network import MAX_SERVED_CONNECTIONS, Address
from trainingkit.launch.hosts.host_group import Connection, Endpoint, diagnose_connections
from trainingkit.launch.hosts.lobby import MAX_STRANGERS, VERSION, JoinServer, Lobby, LobbyClient

OFFER = {"recipe": "the secret recipe"}
LOCAL = Address("127.0.0.1", 0)
NOT_A_HELLO = [
    b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"\x16\x03\x01\x02\x00\xff\xfe\n",
    b"[" * 5000 + b"\n",
    b'["ready", null]\n',
    b'["hello", 3]\n',
    b'["hello", ["name"]]\n',
    b'["failed", "text for the screen"]\n',
]


def send_and_read_reply(address, request):
    with socket.create_connection(address, timeout=60) as connection, contextlib.suppress(ConnectionError):
        connection.sendall(request)
        with connection.makefile("rb") as file:
            return file.read()
    return b""


def check_strangers(address):
    """Check that the lobby ignores invalid greetings, and offers no run to a host of another version."""
    assert [send_and_read_reply(address, request) for request in NOT_A_HELLO] == [b""] * len(NOT_A_HELLO)
    answer = send_and_read_reply(address, b'["hello", ["old\\nhost\\u001b[2J", "0.0"]]\n')
    assert json.loads(answer) == ["offer", [socket.gethostname(), VERSION, None]]


def test_lobby_rejects_invalid_clients_and_still_admits_a_host():
    shown = []
    with contextlib.closing(Lobby(LOCAL, shown.append)) as lobby, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(lobby.wait_for_hosts, 2, OFFER, timeout_s=100)
        with contextlib.ExitStack() as stack:
            idle = [stack.enter_context(socket.create_connection(lobby.address, 60)) for _ in range(MAX_STRANGERS + 9)]
            check_strangers(lobby.address)
            client = stack.enter_context(contextlib.closing(LobbyClient(lobby.address, print, timeout_s=100)))
            assert client.receive_offer() == OFFER
            assert client.wait_for_start().names == waiting.result().names
            assert {connection.recv(100) for connection in idle} == {b""}
    events = [line for line in shown if not line.startswith("Waiting for")]
    assert events == [
        f"old host\\x1b[2J (127.0.0.1) could not join: it runs TrainingKit 0.0, and this host runs {VERSION}.",
        f"{socket.gethostname()} (127.0.0.1) is ready.",
    ]


def test_join_server_neither_serves_nor_announces_invalid_clients():
    announced = []
    with contextlib.closing(JoinServer(LOCAL, lambda ip: OFFER | {"seen_as": ip}, announced.append)) as server:
        check_strangers(server.address)
        assert announced == []
        answer = send_and_read_reply(server.address, json.dumps(["hello", ["h1", VERSION]]).encode() + b"\n")
    assert json.loads(answer)[1][2] == OFFER | {"seen_as": "127.0.0.1"} and announced == ["127.0.0.1"]


def test_join_server_evicts_oldest_idle_connections_and_rejects_version_0_2_0():
    with contextlib.closing(JoinServer(LOCAL, lambda _: OFFER, print)) as server, contextlib.ExitStack() as stack:
        idle = [
            stack.enter_context(socket.create_connection(server.address, 60)) for _ in range(MAX_SERVED_CONNECTIONS + 2)
        ]
        assert [connection.recv(1) for connection in idle[:2]] == [b"", b""]
        _, version, offer = json.loads(send_and_read_reply(server.address, b'["hello", ["h1", "0.2.0"]]\n'))[1]
        assert version != "0.2.0" and offer is None
        idle[-1].sendall(json.dumps(["hello", ["h1", VERSION]]).encode() + b"\n")
        assert b"the secret recipe" in idle[-1].recv(1000), "the oldest must have been displaced before any timeout"


@pytest.mark.parametrize(("translated", "kind"), [("203.0.113.9", "nat"), ("", "blocked")])
def test_nat_is_named_even_if_no_test_connection_succeeds(translated, kind):
    endpoints = [Endpoint(Address("192.168.1.2", port), translated=translated) for port in (1, 2)]
    findings = diagnose_connections("ab", endpoints, [Connection(0, 1, "timed out"), Connection(1, 0, "timed out")])
    assert [finding.kind for finding in findings] == [kind, kind]
    assert all("--trusted-network" in finding.next_step and translated in finding.problem for finding in findings)
