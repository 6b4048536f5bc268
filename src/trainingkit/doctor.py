"""Diagnose hosts and the network between them before training, for `trainingkit doctor`.

Each host collects the facts about itself that affect training, and finds problems in them. A group of hosts also
measures the bandwidth and latency between each pair, and names the slow links.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from trainingkit.cluster.channel import parse_body
from trainingkit.cluster.interface import (
    GLOO_VARIABLE,
    LOOPBACK,
    host_addresses,
    interface_address,
    interface_variables,
)
from trainingkit.cluster.machine import (
    NUMERIC_PACKAGES,
    available_memory,
    cpu_name,
    describe_versions,
    is_wsl,
    usable_cores,
)
from trainingkit.cluster.probe.tcp import measure_download
from trainingkit.cluster.tunnel.local import agent_for
from trainingkit.compat.versions import NEWEST_TESTED, REQUIREMENTS, untested_notice
from trainingkit.core.units import format_bytes
from trainingkit.launch.hosts.host_group import (
    Connection,
    Endpoint,
    Finding,
    HostGroup,
    connect_all,
    diagnose_connections,
    open_endpoints,
    unusable_interface,
)

__all__ = ["Diagnosis", "HostFacts", "diagnose_alone", "diagnose_group", "inspect_host"]

LOW_DISK_BYTES = 5 * 10**9
"""About three snapshots of a 135M-parameter model with AdamW."""
LOW_SHARED_MEMORY_BYTES = 256 << 20
"""Docker's default of 64 MB is too small for NCCL's buffers."""
SHARED_MEMORY = Path("/dev/shm")
SLOW_BPS = 200e6
"""Below this rate, the fp32 gradients of a 135M-parameter model take over 20 s per step."""
OUTLIER_RATIO = 3.0
MAX_LISTED_LINKS = 4


@dataclass(frozen=True)
class HostFacts:
    """One host's software, devices, network interface and disk.

    Args:
        gpu_error: Why installed GPUs are unusable, if they are.
        name_resolves_to: The address of the host's own name, or "" if the name does not resolve.
        folder: The nearest existing folder at or above the one for runs.
        folder_error: Why `folder` is not writable, if it is not.
        gpu_advice: What to do about `gpu_error`.
        shared_memory_bytes: The free space in /dev/shm, or None if there is no such folder.
    """

    name: str
    versions: dict[str, str]
    cpu: str
    cores: int
    free_memory_bytes: int
    gpus: list[str]
    gpu_error: str
    interface: str
    name_resolves_to: str
    folder: str
    folder_error: str
    free_disk_bytes: int
    gpu_advice: str = "Check nvidia-smi."
    shared_memory_bytes: int | None = None
    is_wsl: bool = False


def inspect_host(folder: Path) -> HostFacts:
    """Describe this host and the disk that holds `folder`, which need not exist."""
    from trainingkit.device.gpus import driver_advice

    existing = next(each for each in (folder.absolute(), *folder.absolute().parents) if os.access(each, os.F_OK))
    gpus, gpu_error = _find_gpus()
    return HostFacts(
        name=socket.gethostname(),
        versions=describe_versions((*NUMERIC_PACKAGES, *NEWEST_TESTED, "numba", "triton")),
        cpu=cpu_name(),
        cores=usable_cores(),
        free_memory_bytes=available_memory(),
        gpus=gpus,
        gpu_error=gpu_error,
        interface=interface_in_use(next(iter(host_addresses()), LOOPBACK)),
        name_resolves_to=_resolve_host_name(socket.gethostname()),
        folder=str(existing),
        folder_error=_why_not_writable(existing),
        free_disk_bytes=shutil.disk_usage(existing).free,
        gpu_advice=driver_advice() if gpu_error else "",
        shared_memory_bytes=shutil.disk_usage(SHARED_MEMORY).free if SHARED_MEMORY.is_dir() else None,
        is_wsl=is_wsl(),
    )


def interface_in_use(local_ip: str) -> str:
    """Return the network interface that workers use when their host connects from `local_ip`."""
    if agent_for(local_ip):
        return "the tunnel"
    return os.environ.get(GLOO_VARIABLE) or interface_variables(local_ip).get(GLOO_VARIABLE, "")


def diagnose_hosts(hosts: Sequence[HostFacts]) -> Iterator[Finding]:
    """Yield the problems of each host, and the differences between hosts that matter."""
    for host in hosts:
        yield from _diagnose_host(host)
        yield from _diagnose_versions(host)
    for package in ("torch", "transformers", "peft"):
        versions = [host.versions.get(package, "") for host in hosts]
        if len({version.partition("+")[0] for version in versions}) > 1:
            listed = ", ".join(f"{version} on {host.name}" for host, version in zip(hosts, versions, strict=True))
            yield Finding(
                "versions",
                f"The hosts have different versions of {package}: {listed}.",
                "Install the same version on all hosts, so that replicas compute the same updates.",
                fatal=False,
            )
    without_gpu = [host.name for host in hosts if not host.gpus]
    if 0 < len(without_gpu) < len(hosts):
        yield Finding(
            "devices",
            f"Some hosts have a GPU, but there is none on {', '.join(without_gpu)}.",
            "Train without those hosts, or set run.device = 'cpu' on all hosts.",
        )


def _diagnose_versions(host: HostFacts) -> Iterator[Finding]:
    for requirement in REQUIREMENTS:
        version = host.versions.get(requirement.package, "")
        if requirement.rules_out(version):
            problem = f"{requirement.problem} {host.name} has {version}."
            yield Finding("old_version", problem, requirement.next_step, fatal=False)
    if notice := untested_notice(host.versions):
        advice = f"If training fails, install the tested version on {host.name}."
        yield Finding("untested_version", notice, advice, fatal=False)


def _diagnose_host(host: HostFacts) -> Iterator[Finding]:
    if host.gpu_error:
        yield Finding(
            "gpu",
            f"PyTorch cannot use the GPUs of {host.name}: {host.gpu_error}",
            host.gpu_advice,
            fatal=False,
        )
    shared_bytes = host.shared_memory_bytes
    if len(host.gpus) > 1 and shared_bytes is not None and shared_bytes < LOW_SHARED_MEMORY_BYTES:
        yield Finding(
            "shared_memory",
            f"{host.name} has only {format_bytes(shared_bytes)} free in /dev/shm, which NCCL uses between GPUs.",
            "Start the container with --shm-size=1g, or set NCCL_SHM_DISABLE=1.",
            fatal=False,
        )
    if host.is_wsl:
        yield Finding(
            "wsl",
            f"{host.name} runs in WSL2, whose own NAT hides its ports from other machines by default.",
            "Joining needs no change. To invite from it, set networkingMode=mirrored in .wslconfig, or use a relay.",
            fatal=False,
        )
    if host.folder_error:
        yield Finding(
            "folder",
            f"{host.name} cannot write to {host.folder}: {host.folder_error}.",
            "Keep runs in another folder, and check it with --folder.",
        )
    elif host.free_disk_bytes < LOW_DISK_BYTES:
        yield Finding(
            "disk_space",
            f"{host.name} has only {format_bytes(host.free_disk_bytes)} free in {host.folder}.",
            "Free some space. With AdamW, each snapshot takes at least 12 bytes per trained parameter.",
            fatal=False,
        )


def _find_gpus() -> tuple[list[str], str]:
    import torch

    from trainingkit.device.gpus import find_cuda, gpu_name

    cuda = find_cuda()
    try:
        return [gpu_name(torch.device("cuda", index)) for index in range(cuda.count)], cuda.problem
    except RuntimeError as error:
        return [], str(error).partition("\n")[0]


def _resolve_host_name(name: str) -> str:
    try:
        return socket.gethostbyname(name)
    except OSError, UnicodeError:
        return ""


def _why_not_writable(folder: Path) -> str:
    try:
        with tempfile.TemporaryFile(dir=folder):
            return ""
    except OSError as error:
        return error.strerror or str(error)


@dataclass(frozen=True)
class LinkSpeed:
    """One TCP stream from host `sender` to host `receiver`. If it failed, `error` says why and the figures are 0."""

    sender: int
    receiver: int
    bits_per_s: float = 0.0
    round_trip_s: float = 0.0
    error: str = ""

    @property
    def rate(self) -> str:
        """The bandwidth with its unit."""
        return f"{self.bits_per_s / 1e6:,.1f} Mbit/s"


def measure_links(
    group: HostGroup, endpoints: Sequence[Endpoint], connections: Sequence[Connection], notify: Callable[[str], None]
) -> list[LinkSpeed]:
    """Measure one link at a time, so that links through the same uplink do not compete. All hosts must call this."""
    pairs = sorted((each.target, each.source) for each in connections if not each.error)
    speeds = []
    for number, (sender, receiver) in enumerate(pairs, start=1):
        notify(f"Measuring link {number} of {len(pairs)}: {group.names[sender]} to {group.names[receiver]}.")
        speed, endpoint = LinkSpeed(sender, receiver), endpoints[sender]
        if receiver == group.index and endpoint.address is not None:
            try:
                rate_bps, round_trips_s = measure_download(endpoint.address, endpoint.token)
                speed = LinkSpeed(sender, receiver, rate_bps, min(round_trips_s))
            except OSError as error:
                speed = LinkSpeed(sender, receiver, error=error.strerror or str(error))
        speeds.append(parse_body(LinkSpeed, group.gather_from_all(asdict(speed))[receiver]))
    return speeds


def diagnose_speeds(names: Sequence[str], speeds: Sequence[LinkSpeed]) -> Iterator[Finding]:
    """Yield the transfers that failed, and one warning for links that are slow, or much slower than the fastest."""

    def label(link: LinkSpeed) -> str:
        return f"{names[link.sender]} to {names[link.receiver]}"

    for link in speeds:
        if link.error:
            yield Finding(
                "transfer",
                f"The link from {label(link)} accepts connections, but a transfer failed ({link.error}).",
                "Check the link for packet loss. In a tunnel, try a lower MTU, such as 1280.",
            )
    measured = sorted((link for link in speeds if not link.error), key=lambda link: link.bits_per_s)
    slow = [link for link in measured if link.bits_per_s < max(SLOW_BPS, measured[-1].bits_per_s / OUTLIER_RATIO)]
    if slow:
        listed = "; ".join(f"{label(link)} at {link.rate}" for link in slow[:MAX_LISTED_LINKS])
        more = f"; and {len(slow) - MAX_LISTED_LINKS} more" if slow[MAX_LISTED_LINKS:] else ""
        yield Finding(
            "slow_link",
            f"Slow links will limit training: {listed}{more}.",
            "Use compression, local steps or LoRA. `trainingkit advise` predicts the step time of each codec.",
            fatal=False,
        )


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
    """Create a probe file on each host. For each host, return the lowest index of a host whose file it can see."""
    with contextlib.ExitStack() as stack:
        probe_name = ""
        with contextlib.suppress(OSError):  # an unwritable folder is reported separately
            probe_name = Path(stack.enter_context(tempfile.NamedTemporaryFile(dir=folder, prefix=".probe-")).name).name
        names = parse_body(list[str], group.gather_from_all(probe_name))
        seen = (index for index, name in enumerate(names) if name and os.access(folder / Path(name).name, os.F_OK))
        return parse_body(list[int], group.gather_from_all(next(seen, group.index)))
