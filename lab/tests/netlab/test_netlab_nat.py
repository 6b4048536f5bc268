"""NAT, port mappings, asymmetric links, captures and unprivileged users."""

from __future__ import annotations

import os
import pwd
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.system import require_program
from trainingkit.core.errors import ConfigError
from trainingkit_lab.netlab import Lab, LabSpec, PortMapping, TcpStream

END_S = 30.0
SERVER = """
import socket
with socket.create_server(("", 7000)) as listener:
    print(flush=True)
    while True:
        connection, (address, _) = listener.accept()
        with connection:
            connection.sendall(f"{address} {len(connection.makefile('rb').read())}".encode())
"""
CLIENT = """
import random, socket, sys
address, port, size, timeout_s = sys.argv[1], *map(float, sys.argv[2:])
try:
    with socket.create_connection((address, int(port)), timeout_s) as connection:
        connection.sendall(random.Random(0).randbytes(int(size)))
        connection.shutdown(socket.SHUT_WR)
        print(connection.makefile().read())
except OSError as error:
    print(type(error).__name__)
"""


@pytest.fixture(scope="module", params=[0.0, 0.001], ids=["direct", "delayed"])
def lab(can_lab: None, request: pytest.FixtureRequest) -> Iterator[Lab]:
    """Yield a lab of three hosts that listen on port 7000. Hosts 0 and 1 are behind NAT; host 0 has a mapped port."""
    require_program("nft")
    uploads, ports = ("50mbit", "20mbit", "unshaped"), (PortMapping(0, 40123, 7000),)
    with Lab(LabSpec(3, "100mbit", uploads=uploads, delay_s=request.param, nat=(0, 1), ports=ports)) as lab:
        for server in [
            lab.run(host, [sys.executable, "-IS", "-c", SERVER], stdout=subprocess.PIPE) for host in lab.hosts
        ]:
            assert server.stdout is not None and server.stdout.readline() == b"\n"
            server.close()
        yield lab


def run_on_host(lab: Lab, host: int, *argv: object, **options) -> str:
    process = lab.run(host, list(map(str, argv)), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options)
    process.wait(END_S)
    assert process.stdout is not None
    with process.stdout:
        return process.stdout.read().decode().strip()


def send(lab: Lab, host: int, address: str, port: int, size: int = 0, timeout_s: float = END_S) -> str:
    """Send `size` bytes from a host to an address, and return the client's output."""
    return run_on_host(lab, host, sys.executable, "-IS", "-c", CLIENT, address, port, size, timeout_s)


def test_nat_allows_outbound_connections_and_inbound_only_on_the_mapped_port(lab: Lab):
    assert lab.private_address(1) != lab.address(1)
    assert f"inet {lab.private_address(1)}/" in run_on_host(lab, 1, "ip", "address")
    assert send(lab, 1, lab.address(2), 7000) == f"{lab.address(1)} 0"
    assert send(lab, 1, lab.address(0), 40123) == f"{lab.address(1)} 0"
    assert send(lab, 2, lab.address(0), 7000, timeout_s=0.1) == "TimeoutError"
    assert send(lab, 2, lab.address(1), 40123, timeout_s=0.1) == "TimeoutError"
    assert run_on_host(lab, 0, "nft", "list", "ruleset") == ""


def test_lab_hosts_have_no_dns_server_configured(lab: Lab):
    assert "nameserver" not in run_on_host(lab, 1, "cat", "/etc/resolv.conf")


def test_disconnected_link_behind_nat_drops_packets_until_restored(lab: Lab):
    lab.set_connected(0, False)
    assert send(lab, 1, lab.address(0), 40123, timeout_s=0.1) == "TimeoutError"
    lab.set_connected(0, True)
    assert send(lab, 1, lab.address(0), 40123) == f"{lab.address(1)} 0"


def test_the_upload_rate_limits_only_outgoing_traffic(lab: Lab):
    assert "rate 20Mbit" not in run_on_host(lab, 1, "tc", "qdisc"), "the queue is in the router"
    assert "tbf" not in run_on_host(lab, 2, "tc", "qdisc")
    lab.set_rate(0, "100mbit", upload="100kbit")
    assert send(lab, 2, lab.address(0), 40123, 1_000_000) == f"{lab.address(2)} 1000000"  # 80 s at the upload rate
    assert send(lab, 0, lab.address(2), 7000, 300_000, timeout_s=0.5) == "TimeoutError"
    lab.set_rate(0, "100mbit", upload="50mbit")


def test_packet_capture_records_payloads_and_public_addresses(lab: Lab):
    with lab.capture(1) as capture:
        send(lab, 1, lab.address(0), 40123, 200_000)
    (request,) = [stream for stream in capture.streams if stream.destination == (lab.address(0), 40123)]
    assert request.source[0] == lab.address(1)
    assert request.data == random.Random(0).randbytes(200_000)
    assert b" 200000" in capture and b"never sent" not in capture
    assert capture.total_bytes > 200_000


@given(st.binary(min_size=1, max_size=200), st.integers(-200, 200), st.randoms())
def test_segments_are_reassembled_in_any_order_across_the_wraparound(data: bytes, first: int, rng: random.Random):
    starts = [*range(0, len(data), 7), rng.randrange(len(data))]
    rng.shuffle(starts)
    stream = TcpStream(("a", 1), ("b", 2), (first + starts[0]) % 2**32)
    for start in starts:
        stream.add((first + start) % 2**32, data[start : start + 7])
    assert stream.data == data


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.usefixtures("can_lab")
def test_unprivileged_user_owns_the_host_disk_and_sees_only_allowed_paths(tmp_path: Path):
    tmp_path.chmod(0o700)
    for name in ("given", "withheld"):
        (tmp_path / name).mkdir(0o755)
        (tmp_path / name / "file").write_text(name)
    with Lab(LabSpec(hosts=1, disks=tmp_path / "disks")) as lab:

        def run_as_nobody(line: str) -> str:
            return run_on_host(lab, 0, "sh", "-c", line, user="nobody", visible=[tmp_path / "given"])

        assert run_as_nobody(f"{sys.executable} -IS -c 'import os; print(os.geteuid())'") == str(
            pwd.getpwnam("nobody").pw_uid
        )
        assert run_as_nobody('touch "$PWD/made" ~/made /dev/shm/made && ls') == "made"
        assert (lab.disk(0).work / "made").owner() == "nobody"
        assert run_as_nobody(f"cat {tmp_path}/*/file") == "given"
        assert "not permitted" in run_as_nobody("ip link set eth0 down")
        with pytest.raises(ConfigError, match="There is no such user"):
            lab.run(0, ["true"], user="no-such-user")
    assert tmp_path.stat().st_mode & 0o777 == 0o700
