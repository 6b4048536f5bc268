"""`trainingkit doctor`: diagnose hosts and links, and format the diagnosis for the terminal or as JSON."""

from __future__ import annotations

import contextlib
import json as json_module
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from trainingkit.cli.options import Flag
from trainingkit.cli.output import print_text, write_json_file
from trainingkit.core.errors import ConfigError
from trainingkit.core.exitcodes import DONE, FAILED
from trainingkit.core.files import check_json_path
from trainingkit.core.units import format_bytes, format_seconds, parse_seconds

if TYPE_CHECKING:
    from trainingkit.doctor import Diagnosis
    from trainingkit.launch.host_group import HostGroup

MAX_HOSTS = 64
FORMAT = 1
"""The version of the JSON file's format."""


def doctor(
    address: str | None = None,
    *,
    hosts: int = 1,
    listen: str | None = None,
    folder: Path = Path("runs"),
    quick: Flag = False,
    wait: str = "10min",
    json: Path | None = None,
) -> int:
    """Check this machine, or several machines and the network between them, before training.

    Shows versions, devices, the network interface, name resolution and free disk space. With several machines, it also
    finds shared disks, firewalls and NAT, and measures each link for 2.5 seconds per direction.

    Examples:
      trainingkit doctor
      trainingkit doctor --hosts 3 --json doctor.json     (first machine; prints the next line)
      trainingkit doctor 192.168.1.10:29400               (each other machine)

    Exit codes: 0 ready to train, possibly with warnings; 1 a problem prevents training; 2 bad input, or different
    versions of TrainingKit.

    Parameters
    ----------
    address
        The address that the first machine printed, as IP[:PORT].
    hosts
        On the first machine: the number of machines, including this one. At most 64.
    listen
        On the first machine: the IP[:PORT] to listen on. Default: the default route's address, port 29400.
    folder
        The folder in which this machine will keep its runs.
    quick
        Do not measure bandwidth and latency.
    wait
        How long to wait for the other machines to connect.
    json
        Also write the result to this JSON file.
    """
    from trainingkit.doctor import diagnose_alone, diagnose_group, inspect_host

    _check_options(address, hosts, listen)
    check_json_path(json)
    wait_s = parse_seconds(wait, field="--wait")
    host = inspect_host(folder)
    if address is None and hosts == 1:
        diagnosis = diagnose_alone(host)
    else:
        with _await_hosts(hosts, listen or "", wait_s) if address is None else _join_hosts(address, wait_s) as group:
            diagnosis = diagnose_group(group, host, quick=quick, notify=print_text)
    print_diagnosis(diagnosis)
    if json is not None:
        table = {"format": FORMAT, "ok": diagnosis.ok, **asdict(diagnosis)}
        write_json_file(json, json_module.dumps(table, indent=1) + "\n")
    return DONE if diagnosis.ok else FAILED


def _check_options(address: str | None, hosts: int, listen: str | None) -> None:
    usage = "Run `trainingkit doctor --hosts N` on the first machine, and `trainingkit doctor ADDRESS` on the others."
    if not 1 <= hosts <= MAX_HOSTS:
        raise ConfigError(
            "`--hosts` is out of range.", field="--hosts", found=hosts, expected=f"1 to {MAX_HOSTS}", next_step=usage
        )
    if address is not None and hosts > 1:
        raise ConfigError("`--hosts` cannot be combined with an address.", field="--hosts", next_step=usage)
    if listen is not None and hosts == 1:
        raise ConfigError("`--listen` requires `--hosts` of 2 or more.", field="--listen", next_step=usage)


@contextlib.contextmanager
def _await_hosts(hosts: int, listen: str, wait_s: float) -> Iterator[HostGroup]:
    from trainingkit.cluster.network import parse_address
    from trainingkit.launch.lobby import DOCTOR, Lobby

    with contextlib.closing(Lobby(parse_address(listen, field="--listen", listening=True), print_text)) as lobby:
        print_text(f"Run this on each other machine:\n  trainingkit doctor {lobby.address}")
        yield lobby.wait_for_hosts(hosts, DOCTOR, timeout_s=wait_s)


@contextlib.contextmanager
def _join_hosts(address: str, wait_s: float) -> Iterator[HostGroup]:
    from trainingkit.cluster.network import parse_address
    from trainingkit.launch.lobby import DOCTOR, LobbyClient

    client = LobbyClient(parse_address(address, field="ADDRESS"), print_text, command=DOCTOR, timeout_s=wait_s)
    with contextlib.closing(client):
        client.receive_offer()
        yield client.wait_for_start()


def print_diagnosis(diagnosis: Diagnosis) -> None:
    """Print the hosts, the links, the findings and a verdict."""
    sections = [_host_lines(diagnosis, index) for index in range(len(diagnosis.hosts))]
    for lines in (*sections, _network_lines(diagnosis), _verdict_lines(diagnosis)):
        print_text("\n" + "\n".join(lines))


def _host_lines(diagnosis: Diagnosis, index: int) -> Iterator[str]:
    host, disks = diagnosis.hosts[index], diagnosis.disks
    sharing = [other.name for at, other in enumerate(diagnosis.hosts) if at != index and disks[at] == disks[index]]
    shared = f", shared with {', '.join(sharing)}" if sharing else ", not shared" if len(disks) > 1 else ""
    resolution = f"resolves to {host.name_resolves_to}" if host.name_resolves_to else "does not resolve"
    if not host.name_resolves_to or host.name_resolves_to.startswith("127."):
        resolution += "; fine for --hosts and join, but torchrun across hosts needs --local-addr"
    yield host.name
    yield f"  versions   {', '.join(f'{name} {version}' for name, version in host.versions.items())}"
    yield f"  CPU        {host.cpu}, {host.cores} cores, {format_bytes(host.free_memory_bytes)} of memory free"
    yield f"  GPUs       {', '.join(host.gpus) or 'none'}"
    yield f"  interface  {host.interface or 'none'}"
    yield f"  host name  {resolution}"
    yield f"  disk       {format_bytes(host.free_disk_bytes)} free in {host.folder}{shared}"


def _network_lines(diagnosis: Diagnosis) -> Iterator[str]:
    if not diagnosis.connections:
        yield "To check the network between machines, run: trainingkit doctor --hosts N"
        return
    working = sum(not connection.error for connection in diagnosis.connections)
    yield f"{working} of {len(diagnosis.connections)} connections between hosts succeeded."
    for link in diagnosis.links:
        figures = link.error or f"{link.rate}, round trip {format_seconds(link.round_trip_s)}"
        yield f"  {diagnosis.hosts[link.sender].name} to {diagnosis.hosts[link.receiver].name}: {figures}"


def _verdict_lines(diagnosis: Diagnosis) -> Iterator[str]:
    for finding in diagnosis.findings:
        yield f"{'error' if finding.fatal else 'warning'}: {finding.problem}"
        yield f"  next step: {finding.next_step}"
    yield "Ready to train." if diagnosis.ok else "Fix the errors above before training."
