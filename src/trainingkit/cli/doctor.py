"""`trainingkit doctor`: diagnose hosts and links, and format the diagnosis for the terminal or as JSON."""

from __future__ import annotations

import contextlib
import json as json_module
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from trainingkit.cli.host_options import (
    MAX_HOSTS,
    Invite,
    InviteFile,
    Public,
    TrustedNetwork,
    has_invitation,
    parse_host_options,
    parse_join_target,
)
from trainingkit.cli.options import Flag
from trainingkit.cli.output import print_text, write_json_file
from trainingkit.core.errors import ConfigError
from trainingkit.core.exitcodes import DONE, FAILED
from trainingkit.core.files import check_json_path
from trainingkit.core.units import format_bytes, format_seconds, parse_seconds

if TYPE_CHECKING:
    from trainingkit.doctor import Diagnosis
    from trainingkit.launch.hosts.host_group import HostGroup
    from trainingkit.launch.hosts.host_record import HostOptions

GOODBYE_S = 10.0
"""How long the first host keeps its tunnel open, so that the others receive the last results."""
FORMAT = 1
"""The version of the JSON file's format."""


def doctor(
    address: str | None = None,
    *,
    hosts: int = 1,
    invite: Invite = False,
    invite_file: InviteFile = None,
    public: Public = None,
    listen: str | None = None,
    trusted_network: TrustedNetwork = False,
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
      trainingkit doctor --hosts 3               (first machine; prints the next line)
      trainingkit doctor INVITE                  (each other machine)
      trainingkit doctor --hosts 3 --trusted-network --listen 192.168.1.10 --json doctor.json

    Exit codes: 0 ready to train, possibly with warnings; 1 a problem prevents training; 2 bad input, or different
    versions of TrainingKit.

    Parameters
    ----------
    address
        The invitation or the address that the first machine printed, or a file that holds the invitation.
    hosts
        On the first machine: the number of machines, including this one. At most 64.
    listen
        The [IP][:PORT] to listen on, as for `train` and `join`. Default on the first machine: port 29400.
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

    is_first = hosts > 1 or invite or invite_file is not None or trusted_network
    joins = address is not None or (has_invitation() and not is_first)
    _check_options(hosts, listen, is_first=is_first, joins=joins)
    options = None
    if not joins and (is_first or public):
        options = parse_host_options(
            hosts, listen, invite=invite, invite_file=invite_file, trusted_network=trusted_network, public=public
        )
    check_json_path(json)
    wait_s = parse_seconds(wait, field="--wait")
    host = inspect_host(folder)
    if options is None and not joins:
        diagnosis = diagnose_alone(host)
    else:
        with _await_hosts(options, wait_s) if options else _join_hosts(address, listen, public, wait_s) as group:
            diagnosis = diagnose_group(group, host, quick=quick, notify=print_text)
    print_diagnosis(diagnosis)
    if json is not None:
        table = {"format": FORMAT, "ok": diagnosis.ok, **asdict(diagnosis)}
        write_json_file(json, json_module.dumps(table, indent=1) + "\n")
    return DONE if diagnosis.ok else FAILED


def _check_options(hosts: int, listen: str | None, *, is_first: bool, joins: bool) -> None:
    usage = "Run `trainingkit doctor --hosts N` on the first machine. It prints the command for the others."
    if not 1 <= hosts <= MAX_HOSTS:
        raise ConfigError(
            "`--hosts` is out of range.", field="--hosts", found=hosts, expected=f"1 to {MAX_HOSTS}", next_step=usage
        )
    if joins and is_first:
        raise ConfigError("`--hosts` and `--invite` are only for the first machine.", field="--hosts", next_step=usage)
    if listen is not None and hosts == 1 and not joins:
        raise ConfigError("`--listen` requires `--hosts` of 2 or more.", field="--listen", next_step=usage)


@contextlib.contextmanager
def _await_hosts(options: HostOptions, wait_s: float) -> Iterator[HostGroup]:
    from trainingkit.launch.hosts.access import first_host
    from trainingkit.launch.hosts.lobby import DOCTOR

    with first_host(options, DOCTOR, timeout_s=wait_s) as access:
        group = access.wait_for_hosts(options.count, DOCTOR, timeout_s=wait_s)
        yield group
        group.all_gather(True, timeout_s=GOODBYE_S)


@contextlib.contextmanager
def _join_hosts(address: str | None, listen: str | None, public: str | None, wait_s: float) -> Iterator[HostGroup]:
    from trainingkit.launch.hosts.access import joining_host
    from trainingkit.launch.hosts.lobby import DOCTOR

    with (
        joining_host(parse_join_target(address, listen, public), DOCTOR, timeout_s=wait_s) as access,
        contextlib.closing(access.connect(timeout_s=wait_s)) as client,
    ):
        client.receive_offer()
        group = client.wait_for_start()
        yield group
        group.all_gather(True, timeout_s=GOODBYE_S)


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
