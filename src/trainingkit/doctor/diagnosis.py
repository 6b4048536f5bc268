"""Run all checks on one host or on a group of hosts."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from trainingkit.cluster.hosts.channel import parse_body
from trainingkit.cluster.hosts.group import HostGroup
from trainingkit.cluster.hosts.reachability import (
    Connection,
    Finding,
    connect_all,
    diagnose_connections,
    open_endpoints,
    unusable_interface,
)
from trainingkit.cluster.interface import interface_address
from trainingkit.doctor.host import HostFacts, diagnose_hosts, interface_in_use
from trainingkit.doctor.speed import LinkSpeed, diagnose_speeds, measure_links


@dataclass(frozen=True)
class Diagnosis:
    """The result of all checks, identical on every host. Numbers that identify a host are indices into `hosts`.

    Args:
        disks: For each host, the first host that sees the same folder.
    """

    hosts: list[HostFacts]
    findings: list[Finding]
    disks: list[int]
    connections: list[Connection] = field(default_factory=list)
    links: list[LinkSpeed] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        """Whether nothing was found that prevents training."""
        return not any(finding.fatal for finding in self.findings)


def diagnose_alone(host: HostFacts) -> Diagnosis:
    """Check this host without contacting any other."""
    unusable = [name for name in host.interface.split(",") if name and interface_address(name) is None]
    findings = [*(unusable_interface(host.name, name) for name in unusable), *diagnose_hosts([host])]
    return Diagnosis([host], findings, disks=[0])


def diagnose_group(group: HostGroup, host: HostFacts, *, quick: bool, notify: Callable[[str], None]) -> Diagnosis:
    """Check all hosts and the links between them. All hosts must call this.

    Args:
        quick: Skip measuring bandwidth and latency. It applies to all hosts if any host sets it.
    """
    host = replace(host, name=group.names[group.index], interface=interface_in_use(group.local_ip))
    hosts = parse_body(list[HostFacts], group.gather_from_all(asdict(host)))
    quick = any(group.gather_from_all(quick))
    disks = _find_shared_disks(group, Path(host.folder))
    notify("Connecting each host to every other.")
    with open_endpoints(group) as endpoints:
        connections = connect_all(group, endpoints)
        links = [] if quick else measure_links(group, endpoints, connections, notify)
    findings = [
        *diagnose_connections(group.names, endpoints, connections),
        *diagnose_hosts(hosts),
        *diagnose_speeds(group.names, links),
    ]
    return Diagnosis(hosts, findings, disks, connections, links)


def _find_shared_disks(group: HostGroup, folder: Path) -> list[int]:
    """Create a probe file on each host, and return for each host the first one whose file it sees."""
    with contextlib.ExitStack() as stack:
        probe_name = ""
        with contextlib.suppress(OSError):  # an unwritable folder is reported separately
            probe_name = Path(stack.enter_context(tempfile.NamedTemporaryFile(dir=folder, prefix=".probe-")).name).name
        names = parse_body(list[str], group.gather_from_all(probe_name))
        seen = (index for index, name in enumerate(names) if name and os.access(folder / Path(name).name, os.F_OK))
        return parse_body(list[int], group.gather_from_all(next(seen, group.index)))
