"""Create a lab's hosts, switches and links. This runs in the holder process, as root of the parent namespace.

`ip` and `tc` are started once for each host and once for the parent, in their batch modes.

A token bucket filter (tbf) shapes a device's outgoing traffic, so a link needs one at each end. It has two parameters
besides the rate:

- **burst** is 2 ms of the rate and at least 70 kB, which fits one 64 kB TCP segment. With less, the kernel would
  split each segment into frames on the hosts' CPUs, work that a real network card offloads.
- **limit** is the queue size. A switch port holds 50 ms of the rate plus the round trip, and at least 100 full frames.
  A host's device holds at least 1000, the Linux default. TCP queues at most two segments per stream there, so it
  sees back-pressure instead of loss.

The bucket counts Ethernet frames (1514 bytes for 1448 of payload), so TCP reaches 0.956 of the stated rate.

A NAT router is one more network namespace, which holds its nftables rules. It also holds the upload's queue, as a
home's router does, so the host's TCP sees delay and loss there instead of back-pressure.
"""

from __future__ import annotations

import contextlib
import ipaddress
import mmap
import os
import random
import signal
import socket
import subprocess
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.errors import ClusterError
from trainingkit_lab.netlab import linux
from trainingkit_lab.netlab.disks import HostDisk, mount_lab_memory
from trainingkit_lab.netlab.relay import FRAME_BYTES, MEMORY_BYTES, SEGMENT_BYTES, TUN_DEVICE, Relay, open_tap
from trainingkit_lab.netlab.spec import (
    CONGESTION_CONTROL,
    DEVICE,
    PREFIX_LENGTH,
    PRIVATE_ADDRESS,
    ROUTER_ADDRESS,
    LabLink,
    LabSpec,
    host_address,
    host_name,
    plan_links,
    plan_switches,
)

ETHERNET_FRAME_BYTES = 1514
BURST_S = 0.002
MIN_BURST_BYTES = 70_000
QUEUE_S = 0.050
SWITCH_FRAMES = 100
HOST_FRAMES = 1000
HOME_NETWORK_BPS = 250_000_000
"""The rate from a host to its router, or twice the upload's if that is more."""
NETEM_FRAMES = 100_000
"""The length of netem's queue, large enough that it never overflows."""
NETEM_PARENT = "parent 1:1"
"""The parent of the token bucket when netem is the root."""

PUBLIC_DEVICE = "wan"
"""A NAT router's device toward the switch."""

RELAY_NICE = -15
"""Relays get a high priority if permitted, because scheduling latency adds to their delay."""


@dataclass(frozen=True)
class HostNamespaces:
    """Open files of one host's network and UTS namespaces."""

    net: int
    uts: int

    def enter(self) -> None:
        """Move this process into the emulated host's namespaces."""
        os.setns(self.net)
        os.setns(self.uts)


@dataclass(frozen=True)
class RelayProcess:
    """A running relay's process ID and shared counters."""

    pid: int
    memory: mmap.mmap


@dataclass(frozen=True)
class Network:
    """The hosts, links and relays of a running lab.

    Args:
        netem: Whether the kernel adds delay and loss. Otherwise `relays`, keyed by link index, do.
        routers: The NAT routers, keyed by their hosts.
    """

    spec: LabSpec
    links: tuple[LabLink, ...]
    hosts: tuple[HostNamespaces, ...]
    netem: bool
    relays: dict[int, RelayProcess]
    routers: dict[int, HostNamespaces]

    def round_trip_s(self) -> float:
        """Return the longest emulated round-trip delay between two hosts."""
        return 2 * (self.spec.delay_s + self.spec.between_delay_s)


def build_network(spec: LabSpec) -> Network:
    """Create the network, or raise `ClusterError` if the kernel or iproute2 refuses."""
    if spec.disks is not None:
        mount_lab_memory()
    links = plan_links(spec)
    hosts = tuple(_make_namespaces(host_name(host)) for host in range(spec.hosts))
    routers = {host: _make_namespaces(f"router{host}") for host in set(spec.nat)}
    netem = any(not link.is_unimpaired for link in links) and has_netem()
    relayed = [index for index, link in enumerate(links) if not (link.is_unimpaired or netem)]
    taps = {index: _open_taps(links[index], hosts, routers) for index in relayed}
    for host, link in enumerate(links[: spec.hosts]):
        _run_batch("ip", _host_commands(link, routers.get(host), has_tap=host in taps), hosts[host])
        if host in routers:
            _set_up_router(spec, link, routers[host])
    _run_batch("ip", _parent_commands(spec, links, taps=taps), None)
    network = Network(spec, links, hosts, netem, {}, routers)
    for link in links:
        shape_link(network, link, link.rate_bps, link.upload_bps, first=True)
    for index, files in taps.items():
        network.relays[index] = _start_relay(links[index], files, seed=spec.seed + index)
    return network


def shape_link(
    network: Network, link: LabLink, rate_bps: int | None, upload_bps: int | None, *, first: bool = False
) -> None:
    """Set the rates of both directions of a link. Pass `first` if its devices have no queueing discipline yet."""
    namespaces = None if link.host is None else network.hosts[link.host]
    netem = network.netem and not link.is_unimpaired
    near = impair_commands(link.near, delay_s=link.delay_s, loss=link.loss) if netem and first else []
    parent = NETEM_PARENT if netem else "root"
    trip_s = network.round_trip_s()
    router = None if link.host is None else network.routers.get(link.host)
    if router is not None and upload_bps is not None:
        queue_s = network.spec.queue_s
        upload = shape_commands(PUBLIC_DEVICE, upload_bps, round_trip_s=trip_s, frames=SWITCH_FRAMES, queue_s=queue_s)
        _run_batch("tc", upload, router)
        upload_bps = max(HOME_NETWORK_BPS, 2 * upload_bps)
    elif router is not None and not first:
        _run_batch("tc", unshape_commands(PUBLIC_DEVICE), router)
    if upload_bps is not None:
        frames = SWITCH_FRAMES if link.host is None else HOST_FRAMES
        near += shape_commands(link.near, upload_bps, round_trip_s=trip_s, frames=frames, parent=parent)
    elif not first:
        near = unshape_commands(link.near, parent=parent)
    if rate_bps is not None:
        far = shape_commands(link.far, rate_bps, round_trip_s=trip_s, frames=SWITCH_FRAMES)
    else:
        far = [] if first else unshape_commands(link.far)
    _run_batch("tc", near, namespaces)
    _run_batch("tc", far, router)


def connect_link(link: LabLink, *, connected: bool) -> None:
    """Attach a link to its switch, or detach it."""
    _run_batch("ip", [f"link set {link.far} " + (f"master {link.far_switch}" if connected else "nomaster")], None)


def has_netem() -> bool:
    """Test for netem support on the parent namespace's loopback device."""
    lines = ["qdisc add dev lo root netem delay 1ms", "qdisc del dev lo root"]
    return _try_batch("tc", lines, None).returncode == 0


def enter_host(network: Network, host: int) -> None:
    """Move this process into a host's namespaces, and mount its /etc/hosts and its disk."""
    network.hosts[host].enter()
    os.unshare(os.CLONE_NEWNS)
    write_hosts_file(network.spec, host)
    if network.spec.disks is not None:
        HostDisk(Path(network.spec.disks, host_name(host))).mount()


def write_hosts_file(spec: LabSpec, own: int) -> None:
    """Mount a private /etc/hosts that lists the lab's hosts. The machine's own file is unchanged.

    The host's own name maps to 127.0.1.1, as on Debian and Ubuntu, so that programs face the same problem here.
    The machine's name servers are hidden. No host can reach them, and behind NAT a lookup could wait for its timeout.
    """
    if not Path("/etc/hosts").exists():
        return
    lines = ["127.0.0.1 localhost", "::1 localhost ip6-localhost", f"127.0.1.1 {host_name(own)}"]
    lines += [f"{host_address(host)} {host_name(host)}" for host in range(spec.hosts) if host != own]
    linux.mount("tmpfs", "/tmp", "tmpfs")
    Path("/tmp/hosts").write_text("\n".join(lines) + "\n")
    Path("/tmp/hosts").chmod(0o644)
    linux.mount("/tmp/hosts", "/etc/hosts", flags=linux.MS_BIND)
    if Path("/etc/resolv.conf").exists():
        Path("/tmp/resolv.conf").touch()
        linux.mount("/tmp/resolv.conf", "/etc/resolv.conf", flags=linux.MS_BIND)
    linux.unmount("/tmp", linux.MNT_DETACH)


def _make_namespaces(name: str) -> HostNamespaces:
    home_net, home_uts = linux.open_namespace("net"), linux.open_namespace("uts")
    try:
        os.unshare(os.CLONE_NEWNET | os.CLONE_NEWUTS)
        socket.sethostname(name)
        return HostNamespaces(linux.open_namespace("net"), linux.open_namespace("uts"))
    finally:
        os.setns(home_net)
        os.setns(home_uts)
        os.close(home_net)
        os.close(home_uts)


def _host_commands(link: LabLink, router: HostNamespaces | None, *, has_tap: bool) -> list[str]:
    """Return the `ip` commands for a host's end of its link. With loss, netem must see individual frames."""
    assert link.host is not None
    far_namespace = os.getpid() if router is None else f"/proc/{os.getpid()}/fd/{router.net}"
    veth = [] if has_tap else [f"link add {DEVICE} type veth peer name {link.far} netns {far_namespace}"]
    if link.loss and not has_tap:
        veth.append(f"link set {DEVICE} gso_max_segs 1")
    address = host_address(link.host) if router is None else PRIVATE_ADDRESS
    subnet = ipaddress.ip_network((address, PREFIX_LENGTH), strict=False)
    tcp = f"congctl {CONGESTION_CONTROL}"  # A namespace's sysctl accepts only what the machine allows to all users.
    return [
        "link set lo up",
        *veth,
        *_link_up_commands(DEVICE),
        f"address add {address}/{PREFIX_LENGTH} dev {DEVICE}",
        f"route replace {subnet} dev {DEVICE} proto kernel scope link src {address} {tcp}",
        *([] if router is None else [f"route add default via {ROUTER_ADDRESS} {tcp}"]),
    ]


def _set_up_router(spec: LabSpec, link: LabLink, router: HostNamespaces) -> None:
    """Connect a host's router to the parent namespace, and load its NAT rules."""
    assert link.host is not None
    commands = [
        f"link add {PUBLIC_DEVICE} type veth peer name {link.far} netns {os.getpid()}",
        *_link_up_commands(PUBLIC_DEVICE),
        *_link_up_commands(link.far),
        f"address add {host_address(link.host)}/{PREFIX_LENGTH} dev {PUBLIC_DEVICE}",
        f"address add {ROUTER_ADDRESS}/{PREFIX_LENGTH} dev {link.far}",
    ]
    _run_batch("ip", commands, router)
    _run_batch("nft", nat_rules(spec, link.host), router)
    with linux.inside(router.net):
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


def nat_rules(spec: LabSpec, host: int) -> list[str]:
    """Return the nftables rules of a router that picks random public ports and drops unsolicited packets."""
    incoming = f'iifname "{PUBLIC_DEVICE}"'
    chains = {
        "outgoing": ("nat hook postrouting priority 100", [f'oifname "{PUBLIC_DEVICE}" masquerade fully-random']),
        "mapped": (
            "nat hook prerouting priority -100",
            [
                f"{incoming} tcp dport {public} dnat to {PRIVATE_ADDRESS}:{private}"
                for owner, public, private in spec.ports
                if owner == host
            ],
        ),
        "to_router": ("filter hook input priority 0", [f"{incoming} drop"]),
        "to_host": ("filter hook forward priority 0", ["ct status dnat accept", f"{incoming} ct state new drop"]),
    }
    lines = ["add table ip netlab"]
    for name, (kind, rules) in chains.items():
        lines.append(f"add chain ip netlab {name} {{ type {kind}; }}")
        lines += [f"add rule ip netlab {name} {rule}" for rule in rules]
    return lines


def _parent_commands(spec: LabSpec, links: Sequence[LabLink], *, taps: dict[int, tuple[int, int]]) -> list[str]:
    lines = ["link set lo up"]
    for switch in plan_switches(spec):
        lines += [f"link add {switch} type bridge forward_delay 0 mcast_snooping 0", *_link_up_commands(switch)]
    for index, link in enumerate(links):
        if link.host is None and index not in taps:
            lines.append(f"link add {link.near} type veth peer name {link.far}")
        if link.near_switch is not None:
            lines += [f"link set {link.near} master {link.near_switch}", *_link_up_commands(link.near)]
        lines += [f"link set {link.far} master {link.far_switch}", *_link_up_commands(link.far)]
    return lines


def _link_up_commands(device: str) -> tuple[str, str]:
    """Return the commands that bring a device up without IPv6 autoconfiguration, whose traffic would be counted."""
    return f"link set {device} addrgenmode none", f"link set {device} up"


def burst_bytes(rate_bps: int) -> int:
    """Return the token bucket's burst size, rounded to kB. It is constant for rates up to 280 Mbit/s."""
    return max(MIN_BURST_BYTES, 1000 * round(rate_bps * BURST_S / 8000))


def limit_bytes(rate_bps: int, round_trip_s: float, frames: int) -> int:
    """Return the token bucket's queue size in bytes, which holds at least `frames` full Ethernet frames."""
    return max(frames * ETHERNET_FRAME_BYTES, round(rate_bps * (QUEUE_S + round_trip_s) / 8)) + burst_bytes(rate_bps)


def shape_commands(
    device: str, rate_bps: int, *, round_trip_s: float, frames: int, parent: str = "root", queue_s: float = 0.0
) -> list[str]:
    """Return the commands that set or change a device's rate. `queue_s` replaces the usual size of its queue.

    The bucket's handle is its burst in kB. With an unchanged burst, the bucket is updated and keeps its queue.
    Otherwise it is replaced, because a queued segment larger than the new burst would block the queue forever.
    """
    burst = burst_bytes(rate_bps)
    limit = max(burst, round(rate_bps * queue_s / 8)) if queue_s else limit_bytes(rate_bps, round_trip_s, frames)
    limits = f"burst {burst} limit {limit}"
    return [f"qdisc replace dev {device} {parent} handle {burst // 1000:x}: tbf rate {rate_bps}bit {limits}"]


def unshape_commands(device: str, *, parent: str = "root") -> list[str]:
    """Return the commands that remove a device's rate limit."""
    return [f"qdisc replace dev {device} {parent} handle {'2' if parent == 'root' else '3'}: pfifo limit {HOST_FRAMES}"]


def impair_commands(device: str, *, delay_s: float, loss: float) -> list[str]:
    """Return the commands that add delay and loss with netem as the device's root queueing discipline."""
    drops = f" loss {loss * 100:.6g}%" if loss else ""
    return [f"qdisc replace dev {device} root handle 1: netem limit {NETEM_FRAMES} delay {delay_s * 1e6:.0f}us{drops}"]


def _run_batch(program: str, lines: Sequence[str], namespaces: HostNamespaces | None) -> None:
    """Run the commands in a host or in the parent namespace. Raise ClusterError with their stderr if they fail."""
    if not lines:
        return
    done = _try_batch(program, lines, namespaces)
    if done.returncode != 0:
        modules = "nf_tables nft_chain_nat nft_nat nft_masq nft_ct" if program == "nft" else "veth bridge sch_tbf"
        raise ClusterError(
            f"The kernel or `{program}` refused a part of the network lab.",
            field=program,
            found=done.stderr.decode(errors="replace").strip(),
            expected=f"a kernel with the modules {modules}",
            next_step=f"Load these modules, for example: modprobe -a {modules} ; in a container, on its host.",
        )


def _try_batch(
    program: str, lines: Sequence[str], namespaces: HostNamespaces | None
) -> subprocess.CompletedProcess[bytes]:
    package, option = ("nftables", "-f") if program == "nft" else ("iproute2", "-batch")
    try:
        return subprocess.run(
            [program, option, "-"],
            input=("\n".join(lines) + "\n").encode(),
            capture_output=True,
            check=False,
            preexec_fn=namespaces.enter if namespaces else None,
        )
    except FileNotFoundError as error:
        raise ClusterError(
            f"A network lab needs the program `{program}`.",
            field="PATH",
            found="no such program",
            expected=package,
            next_step=f"Install it, for example: apt install {package}",
        ) from error


def _open_taps(
    link: LabLink, hosts: Sequence[HostNamespaces], routers: Mapping[int, HostNamespaces]
) -> tuple[int, int]:
    segments = link.loss == 0
    try:
        if link.host is None:
            return open_tap(link.near, segments=segments), open_tap(link.far, segments=segments)
        with linux.inside(hosts[link.host].net):
            near = open_tap(link.near, segments=segments)
        with linux.inside(routers[link.host].net) if link.host in routers else contextlib.nullcontext():
            return near, open_tap(link.far, segments=segments)
    except OSError as error:
        raise ClusterError(
            "This kernel lacks netem, and the relay that replaces it cannot open a TAP device.",
            field="delay_s" if link.delay_s else "loss",
            found=f"{TUN_DEVICE}: {error.strerror}",
            expected="a TAP device that may be opened",
            next_step="Load the tun module, or create a lab without delay and loss.",
        ) from error


def _start_relay(link: LabLink, files: tuple[int, int], *, seed: int) -> RelayProcess:
    memory = mmap.mmap(-1, MEMORY_BYTES)
    pid = os.fork()
    if pid:
        for file in files:
            os.close(file)
        return RelayProcess(pid, memory)
    try:
        signal.set_wakeup_fd(-1)
        with contextlib.suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, 0, RELAY_NICE)
        frame_bytes = FRAME_BYTES if link.loss else SEGMENT_BYTES
        Relay(*files, link.delay_s, link.loss, random.Random(seed), frame_bytes).run(memory)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)
