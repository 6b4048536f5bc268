"""`trainingkit doctor` on one machine, and the conclusions that it draws from measurements."""

import contextlib
import json
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch

from trainingkit.cli import main
from trainingkit.cli.doctor import print_diagnosis
from trainingkit.cluster.network import Address
from trainingkit.cluster.probe.tcp import LinkServer, translated_address
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.doctor import LinkSpeed, diagnose_alone, diagnose_group, diagnose_hosts, diagnose_speeds, inspect_host
from trainingkit.launch.hosts.lobby import DOCTOR, Lobby, LobbyClient


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)


@pytest.fixture
def host(tmp_path):
    """Describe this machine as a host with ample disk space and no GPU."""
    return replace(inspect_host(tmp_path), name="a", gpus=[], gpu_error="", free_disk_bytes=10**12, is_wsl=False)


@pytest.fixture
def lobby():
    with contextlib.closing(Lobby(Address("127.0.0.1", 0), print)) as lobby:
        yield lobby


def doctor(*words):
    """Run `trainingkit doctor` in this process, and return its exit code."""
    with pytest.raises(SystemExit) as ended:
        main(["doctor", *words])
    return ended.value.code


def test_doctor_describes_one_host_and_writes_only_the_json_file(tmp_path):
    assert doctor("--json", "out.json") == 0
    result = json.loads((tmp_path / "out.json").read_text())
    assert result["ok"] and result["hosts"][0]["name"] == socket.gethostname()
    assert torch.__version__.startswith(result["hosts"][0]["versions"]["torch"].partition("+")[0])
    assert [path.name for path in tmp_path.iterdir()] == ["out.json"]


def test_a_missing_interface_and_an_unwritable_folder_are_errors(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "missing0")
    (tmp_path / "runs").touch()
    assert doctor() == 1
    shown = capsys.readouterr().out
    assert "cannot listen on the interface missing0" in shown and "cannot write to" in shown


@pytest.mark.parametrize(
    "words", ["--hosts 0", "--hosts 65", "--hosts 2 127.0.0.1", "--listen 127.0.0.1", "--wait soon", "--json a/b.json"]
)
def test_bad_options_are_named(words, capsys):
    assert doctor(*words.split()) == 2
    assert f"field:     {words.split()[0]}" in capsys.readouterr().err


def test_doctor_timeout_error_names_the_address(lobby, capsys):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        for address in (Address(*closed.getsockname()), lobby.address):  # one refuses, and one stays silent
            assert doctor(str(address), "--wait", "1ms") == 1
            assert str(address) in capsys.readouterr().err
    with pytest.raises(ClusterError, match=f"Only 1 of 2 hosts connected to {lobby.address}"):
        lobby.wait_for_hosts(2, DOCTOR, timeout_s=0.001)


def test_all_hosts_get_the_same_result_and_shared_folders_are_found(lobby, host, tmp_path):
    (tmp_path / "other").mkdir()

    def diagnose_as_coordinator():
        return diagnose_group(lobby.wait_for_hosts(3, DOCTOR, timeout_s=100), host, quick=True, notify=print)

    def diagnose_as_joiner(folder):
        with contextlib.closing(LobbyClient(lobby.address, print, command=DOCTOR, timeout_s=100)) as client:
            client.receive_offer()
            return diagnose_group(client.wait_for_start(), replace(host, folder=str(folder)), quick=False, notify=print)

    with ThreadPoolExecutor(3) as pool:
        first = pool.submit(diagnose_as_coordinator)
        with contextlib.closing(LobbyClient(lobby.address, print)) as trainer, pytest.raises(ConfigError) as refused:
            trainer.receive_offer()
        others = list(pool.map(diagnose_as_joiner, [tmp_path / "other"] * 2))
    result = first.result()
    assert f"trainingkit doctor {lobby.address}" in str(refused.value)
    assert others == [result, result] and result.disks == [0, 1, 1]
    assert len(result.connections) == 6 and result.findings == result.links == []
    assert [path.name for path in tmp_path.rglob("*")] == ["other"]


def test_link_check_rejects_a_server_with_the_wrong_token():
    with contextlib.closing(LinkServer("127.0.0.1")) as server:
        assert translated_address(server.address, server.token) == ""
        with pytest.raises(ConnectionError, match="another program or machine"):
            translated_address(server.address, "another token")


def test_differences_between_hosts_are_named(host):
    versions = host.versions | {"torch": "1.0", "transformers": "1.0"}
    other = replace(host, name="b", gpus=["T4"], free_disk_bytes=10**9, versions=versions)
    found = {finding.kind: finding for finding in diagnose_hosts([host, other])}
    assert {kind: each.fatal for kind, each in found.items()} == {
        "disk_space": False,
        "old_version": False,
        "versions": False,
        "devices": True,
    }
    assert "1.0 on b" in found["versions"].problem and "none on a" in found["devices"].problem


@pytest.mark.parametrize(
    ("back", "expected"),
    [
        (LinkSpeed(1, 0, 8e8), []),
        (LinkSpeed(1, 0, 2.5e8), ["slow_link"]),
        (LinkSpeed(1, 0, error="timed out"), ["transfer"]),
    ],
)
def test_link_diagnosis_reports_only_the_faulty_direction(back, expected):
    findings = list(diagnose_speeds(["A", "B"], [LinkSpeed(0, 1, 9e8), back]))
    assert [finding.kind for finding in findings] == expected
    assert all("B to A" in finding.problem and "A to B" not in finding.problem for finding in findings)


def test_text_from_a_host_cannot_control_the_terminal(host, capsys):
    print_diagnosis(diagnose_alone(replace(host, cpu="\x1b[2J[bold]")))
    assert "\\x1b[2J[bold]" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("facts", "kinds"),
    [
        ({"is_wsl": True}, ["wsl"]),
        ({"gpus": ["a", "b"], "shared_memory_bytes": 64 << 20}, ["shared_memory"]),
        ({"gpus": ["a"], "shared_memory_bytes": 64 << 20}, []),
    ],
)
def test_wsl_and_a_small_shared_memory_are_warnings(host, facts, kinds):
    assert [each.kind for each in diagnose_hosts([replace(host, **facts)]) if not each.fatal] == kinds
