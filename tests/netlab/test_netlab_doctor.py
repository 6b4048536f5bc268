"""`doctor` and the launch check name real network faults: a firewall, NAT, an interface, a slow link."""

import json
import os
import re
import sys
from pathlib import Path

import pytest

from support.system import require_program
from trainingkit_lab.netlab import Lab, LabSpec

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.usefixtures("can_lab")]
FIREWALL = "table ip t { chain c { type filter hook input priority 0; tcp flags == syn drop; }; }"


@pytest.fixture
def nft():
    """Skip the test unless nftables is installed."""
    require_program("nft")


@pytest.fixture
def lab(tmp_path):
    with Lab(LabSpec(hosts=2, link="10mbit", disks=tmp_path / "disks")) as lab:
        yield lab


def run_both(lab, first, second, **second_environment):
    """Run a command on each host, and return the exit codes and outputs."""
    environment = {key: value for key, value in os.environ.items() if key != "GLOO_SOCKET_IFNAME"}
    logs, processes = [lab.disk(host).work / "log" for host in lab.hosts], []
    for host, (words, extra) in enumerate([(first, {}), ([*second, lab.address(0)], second_environment)]):
        with logs[host].open("w") as log:
            command = [sys.executable, "-m", "trainingkit", *words]
            processes.append(lab.run(host, command, env=environment | extra, stdout=log, stderr=log))
    return lab.wait(processes, 240), [log.read_text() for log in logs]


def diagnose(lab, code, *options, **environment):
    """Run `doctor` on both hosts and check that they agree. Return the report, and its problems by kind."""
    command = ["doctor", "--json", "out.json", *options]
    codes, outputs = run_both(lab, [*command, "--hosts", "2", "--trusted-network"], command, **environment)
    assert codes == [code, code], outputs
    first, second = (json.loads((lab.disk(host).work / "out.json").read_text()) for host in lab.hosts)
    assert first == second
    return first, {finding["kind"]: finding["problem"] for finding in first["findings"]}


def run_on_second_host(lab, *command):
    assert lab.run(1, list(command)).wait(60) == 0


def test_doctor_reports_a_slow_link_and_separate_disks(lab):
    result, problems = diagnose(lab, 0)
    assert f"h0 ({lab.address(0)}) to h1" in problems["slow_link"]
    assert len(result["links"]) == 2 and result["disks"] == [0, 1]
    assert [host["interface"] for host in result["hosts"]] == ["eth0", "eth0"]


def test_doctor_reports_a_wrong_interface(lab):
    _, problems = diagnose(lab, 1, "--quick", GLOO_SOCKET_IFNAME="lo")
    assert "connect to h1" in problems["interface"] and "the interface lo" in problems["interface"]


@pytest.mark.usefixtures("nft")
def test_doctor_reports_a_blocked_port(lab):
    run_on_second_host(lab, "nft", FIREWALL.replace("drop", "reject"))
    _, problems = diagnose(lab, 1, "--quick")
    assert re.search(rf"connect to h1 .* at {lab.address(1)}:\d+", problems["blocked"])


@pytest.mark.usefixtures("nft")
def test_doctor_reports_nat(lab):
    private = "192.168.77.2"
    run_on_second_host(lab, "ip", "address", "add", f"{private}/32", "dev", "eth0")
    run_on_second_host(lab, "ip", "route", "add", lab.address(0), "dev", "eth0", "src", private)
    chain = f"type nat hook postrouting priority 100; snat to {lab.address(1)};"
    run_on_second_host(lab, "nft", f"table ip t {{ chain c {{ {chain} }}; }}")
    _, problems = diagnose(lab, 1, "--quick")
    assert f"at {private}:" in problems["nat"] and f"arrive from {lab.address(1)}" in problems["nat"]


@pytest.mark.usefixtures("nft")
def test_a_launch_behind_a_firewall_fails_with_one_error_per_host(lab):
    run_on_second_host(lab, "nft", FIREWALL)
    recipe = Path(__file__).parents[1] / "trainer" / "tiny.toml"
    codes, outputs = run_both(lab, ["train", str(recipe), "--hosts", "2", "--trusted-network"], ["join"])
    assert codes == [1, 1], outputs
    for output in outputs:
        assert len(re.findall(rf"connect to h1 .* at {lab.address(1)}:\d+ \(timed out\)", output)) == 1, output
        assert "Traceback" not in output and "Starting 2 workers" not in output
