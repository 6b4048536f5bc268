"""The launchers of a running job, and the check that their hosts can reach each other.

Launchers keep their connections to the coordinator (see `lobby`), and send three kinds of messages in both directions:

    gather    worker counts before each launch, outcomes after it
    abort     a host's workers have failed
    report    under `launch`, each host's progress, which also shows that it is alive

Workers do not use these connections; they communicate through torch.distributed. Before they start, `require_reachable`
checks that every host can connect to every other on the interface that its workers will use, and explains failures.
"""

from __future__ import annotations

import collections
import contextlib
import ipaddress
import math
import os
import queue
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from typing import Any

from trainingkit.cluster.channel import CLOSED, Channel, Message, parse_body
from trainingkit.cluster.interface import GLOO_VARIABLE, LOOPBACK, interface_address
from trainingkit.cluster.network import Address
from trainingkit.cluster.probe.tcp import LinkServer, translated_address
from trainingkit.cluster.tunnel.local import agent_for
from trainingkit.core.errors import ClusterError
from trainingkit.core.logging import print_line
from trainingkit.core.units import format_plural

GATHER_S = 60.0
"""How long a launcher waits for the other launchers before and after a launch."""
ABORT_DELAY_S = 10.0
"""Time that workers get to report a failure on another host themselves, before their launcher kills them."""
MAX_UNANSWERED_REPORTS = 20
"""Sending more to a silent host could fill the connection's buffers, and block."""


class HostGroup:
    """Exchanges JSON values between launchers through the coordinator. Use it from one thread at a time.

    Args:
        index: This host's position in `names`. The coordinator is 0.
        names: The name and IP address of each host, for messages.
        channels: On the coordinator, the channels to hosts 1, 2, ...; elsewhere, the one to the coordinator.
        local_ip: This host's address, if it is the only host and has no channels.
    """

    def __init__(
        self,
        index: int,
        names: Sequence[str],
        channels: Sequence[Channel],
        inbox: queue.Queue[Message],
        local_ip: str = "",
    ) -> None:
        self.index = index
        self.names = tuple(names)
        self.local_ip = channels[0].local_ip if channels else local_ip
        self.coordinator_ip = channels[0].peer_ip if index else self.local_ip
        self.peer_ips = [channel.peer_ip for channel in channels]
        self._channels = tuple(channels)
        self._inbox = inbox
        self._values: dict[Channel, Any] = {}
        self._disconnected_at: dict[Channel, float] = {}
        self._silent_since: dict[Channel, float] = {}
        self._aborted_at = math.inf
        self._reports: dict[Channel, Any] = {}
        self._reported_at: dict[Channel, float] = {}
        self._unanswered: collections.Counter[Channel] = collections.Counter()

    @staticmethod
    def alone(ip: str = LOOPBACK) -> HostGroup:
        """Return a group that contains only this host. Its host name is left out of messages."""
        return HostGroup(0, [""], [], queue.Queue(), ip)

    def announce_ranks(self, host_of_rank: Sequence[int]) -> None:
        """Print how many workers each host starts."""
        counts = collections.Counter(host_of_rank)
        layout = ", ".join(f"{count} on {self.names[host] or 'this host'}" for host, count in counts.items())
        print_line(f"Starting {format_plural(len(host_of_rank), 'worker')}: {layout}.")

    def all_gather(self, value: Any, *, timeout_s: float) -> list[Any]:
        """Return every host's value, with None for hosts that disconnected or did not answer in time."""
        if self.index == 0:
            values = [value, *self._collect_values(timeout_s)]
            self._send("gather", values)
        else:
            self._send("gather", value)
            (answer,) = self._collect_values(2 * timeout_s)  # the coordinator may itself be waiting for a lost host
            only_own = [value if index == self.index else None for index in range(len(self.names))]
            values = parse_body(list[Any], answer or only_own)
        self._aborted_at = math.inf
        return values

    def gather_from_all(
        self, value: Any, *, among: Sequence[int] | None = None, timeout_s: float = GATHER_S
    ) -> list[Any]:
        """Return every host's value. Raise `ClusterError` if a host in `among` (default: all) does not answer."""
        values = self.all_gather(value, timeout_s=timeout_s)
        if among is not None and self.index == 0:  # hosts that a restart leaves out no longer count as disconnected
            for host in set(range(1, len(values))) - set(among):
                self._disconnected_at[self._channels[host - 1]] = math.inf
        required = among or range(len(values))
        lost = [host for host in required if values[host] is None]
        if lost:
            raise ClusterError(
                f"Lost the connection to {self.names[min(lost)]}.",
                next_step="Check that host's output and the network, then start again on all hosts.",
            )
        return values

    def publish(self, report: Any) -> list[tuple[Any, float]]:
        """Send this host's report without waiting. Return each host's latest one or None, and its age in seconds.

        The age is infinite if the host has disconnected or was dropped.
        """
        while self._receive(0.0):
            pass
        now = time.monotonic()
        ages_s = {each: now - self._reported_at.setdefault(each, now) for each in self._channels}
        ages_s |= dict.fromkeys(self._disconnected_at, math.inf)
        if self.index == 0:
            table = [(report, 0.0), *((self._reports.get(each), age_s) for each, age_s in ages_s.items())]
            self._send_report(table)
            return table
        self._send_report(report)
        (coordinator,) = self._channels
        table = parse_body(list[tuple[Any, float]], self._reports.get(coordinator, [(None, 0.0)] * len(self.names)))
        coordinator_report, _ = table[0]
        table[0] = (coordinator_report, ages_s[coordinator])
        table[self.index] = (report, 0.0)
        return table

    def peer_ip(self, host: int) -> str | None:
        """Return another host's address, or None if this host hears of it only through the coordinator."""
        channel = self._channel_to(host)
        return channel.peer_ip if channel else None

    def is_connected(self, host: int) -> bool:
        """Return whether this host has its own connection to another one, and that is still open."""
        channel = self._channel_to(host)
        return channel is not None and channel not in self._disconnected_at

    def drop(self, host: int) -> None:
        """Disconnect from another host."""
        if channel := self._channel_to(host):
            self._disconnected_at.setdefault(channel, time.monotonic())
            channel.close()

    def abort(self) -> None:
        """Tell all hosts that the current launch has failed, so that their workers do not wait for a timeout."""
        if self._aborted_at == math.inf:
            self._aborted_at = time.monotonic()
            self._send("abort", None)

    def should_kill_workers(self, grace_s: float) -> bool:
        """Return whether this host's workers should be killed because another host has failed.

        Args:
            grace_s: Time to wait after a launcher disconnects. Its workers may still be saving a snapshot.
        """
        while self._receive(0.0):
            pass
        disconnected_at = min(self._disconnected_at.values(), default=math.inf)
        return time.monotonic() > min(self._aborted_at + ABORT_DELAY_S, disconnected_at + grace_s)

    def drop_silent(self, heard_ips: Collection[str], grace_s: float) -> None:
        """Disconnect from the hosts that have not been heard for `grace_s`, and have the workers killed at once."""
        now = time.monotonic()
        silent = (each for each in self._channels if each.peer_ip not in heard_ips)
        self._silent_since = {each: self._silent_since.get(each, now) for each in silent}
        for channel, since in self._silent_since.items():
            if now - since > grace_s:
                self._disconnected_at[channel] = -math.inf
                channel.close()

    def _channel_to(self, host: int) -> Channel | None:
        if self.index == 0:
            return self._channels[host - 1]
        return self._channels[0] if host == 0 else None

    def _send_report(self, body: Any) -> None:
        for channel in self._channels:
            if self._unanswered[channel] < MAX_UNANSWERED_REPORTS:
                self._unanswered[channel] += 1
                channel.send("report", body)

    def _send(self, kind: str, body: Any) -> None:
        for channel in self._channels:
            channel.send(kind, body)

    def _collect_values(self, timeout_s: float) -> list[Any]:
        deadline = time.monotonic() + timeout_s
        while set(self._channels) - self._values.keys() - self._disconnected_at.keys():
            if not self._receive(max(0.0, deadline - time.monotonic())):
                break
        return [self._values.pop(channel, None) for channel in self._channels]

    def _receive(self, timeout_s: float) -> bool:
        """Handle one message. Return False if none arrived in time."""
        try:
            sender, kind, body = self._inbox.get(timeout=timeout_s)
        except queue.Empty:
            return False
        if sender not in self._channels:
            return True
        if kind == "gather":
            self._values[sender] = body
        elif kind == "report":
            self._reports[sender] = body
            self._reported_at[sender] = time.monotonic()
            self._unanswered[sender] = 0
        elif kind == "abort":
            self._aborted_at = min(self._aborted_at, time.monotonic())
            if self.index == 0:
                self._send("abort", None)
        elif kind == CLOSED:
            self._disconnected_at.setdefault(sender, time.monotonic())
        return True


def rank_order(previous: Sequence[int | None]) -> list[int]:
    """Order the hosts so that each keeps its previous position. New hosts fill the gaps in order of arrival.

    >>> rank_order([1, 0]), rank_order([1, None]), rank_order([None, None]), rank_order([2, 0])
    ([1, 0], [1, 0], [0, 1], [1, 0])
    >>> rank_order([0, 2, None, 2])
    [0, 2, 1, 3]
    """
    returning = {position: previous.index(position) for position in range(len(previous)) if position in previous}
    others = (host for host in range(len(previous)) if host not in returning.values())
    return [returning[position] if position in returning else next(others) for position in range(len(previous))]


@dataclass(frozen=True)
class Finding:
    """A diagnosed problem.

    Args:
        kind: A stable identifier for scripts, such as "nat".
        fatal: Whether training cannot work. Other findings are warnings.
    """

    kind: str
    problem: str
    next_step: str
    fatal: bool = True


@dataclass(frozen=True)
class Endpoint:
    """The address at which a host accepts network tests from other hosts.

    Args:
        address: None if the host cannot listen on `forced_interface`.
        forced_interface: The interface in GLOO_SOCKET_IFNAME, if it is not the one over which the host joined.
        translated: The address that the launchers' own connection shows for this host, if NAT has changed it.
    """

    address: Address | None
    token: str = ""
    forced_interface: str = ""
    translated: str = ""


@dataclass(frozen=True)
class Connection:
    """The result of connecting from host `source` to host `target`.

    Args:
        error: Empty if the connection succeeded.
        translated: The source's address after NAT, if there is NAT.
    """

    source: int
    target: int
    error: str = ""
    translated: str = ""


def require_reachable(group: HostGroup) -> None:
    """Raise the same `ClusterError` on all hosts unless each can connect to all others. All hosts must call this."""
    if len(group.names) == 1:
        return
    with open_endpoints(group) as endpoints:
        findings = diagnose_connections(group.names, endpoints, connect_all(group, endpoints))
    if findings:
        option = "" if agent_for(group.local_ip) else " --trusted-network"
        raise ClusterError(
            "\n".join(finding.problem for finding in findings),
            next_step=" ".join(dict.fromkeys(finding.next_step for finding in findings))
            + f" Check the result with `trainingkit doctor --hosts {len(group.names)}{option}`.",
        )


@contextlib.contextmanager
def open_endpoints(group: HostGroup) -> Iterator[list[Endpoint]]:
    """Start a server for network tests on this host, and yield the endpoints of all hosts."""
    forced = "" if agent_for(group.local_ip) else os.environ.get(GLOO_VARIABLE, "").partition(",")[0]
    ip = interface_address(forced) if forced else group.local_ip
    with contextlib.ExitStack() as stack:
        own = Endpoint(None, forced_interface=forced)
        if ip is not None:
            with contextlib.suppress(OSError):  # reported on all hosts, as an endpoint without an address
                server = stack.enter_context(contextlib.closing(LinkServer(ip)))
                own = Endpoint(server.address, server.token, "" if ip == group.local_ip else forced)
        peer_ips = parse_body(list[list[str]], group.gather_from_all(group.peer_ips))
        if group.index == 0:
            seen_by_first_joiner = peer_ips[1]  # It has one channel, which leads to this host.
            seen_as = seen_by_first_joiner[0]
        else:
            seen_by_coordinator = peer_ips[0]  # Its channels lead to hosts 1, 2, ...
            seen_as = seen_by_coordinator[group.index - 1]
        if seen_as != group.local_ip and not ipaddress.ip_address(group.local_ip).is_loopback:
            own = replace(own, translated=seen_as)
        yield parse_body(list[Endpoint], group.gather_from_all(asdict(own)))


def connect_all(group: HostGroup, endpoints: Sequence[Endpoint]) -> list[Connection]:
    """Connect to all other hosts at once, and return the results of all hosts."""

    def try_host(target: int) -> Connection:
        endpoint = endpoints[target]
        if endpoint.address is None:
            return Connection(group.index, target, error="not listening")
        try:
            return Connection(group.index, target, translated=translated_address(endpoint.address, endpoint.token))
        except OSError as error:
            return Connection(group.index, target, error=error.strerror or str(error))

    targets = [index for index in range(len(endpoints)) if index != group.index]
    with ThreadPoolExecutor(len(targets)) as pool:
        own = [asdict(connection) for connection in pool.map(try_host, targets)]
    return [each for row in parse_body(list[list[Connection]], group.gather_from_all(own)) for each in row]


def diagnose_connections(
    names: Sequence[str], endpoints: Sequence[Endpoint], connections: Sequence[Connection]
) -> list[Finding]:
    """Return one finding for each host that another host cannot reach."""
    findings = []
    for host, (name, endpoint) in enumerate(zip(names, endpoints, strict=True)):
        failed = [each for each in connections if each.target == host and each.error]
        if not failed:
            continue
        sources = ", ".join(names[each.source] for each in failed)
        translated = next((each.translated for each in connections if each.source == host and each.translated), "")
        if endpoint.address is not None and agent_for(endpoint.address.host):
            problem = f"{sources} cannot connect to {name} through the tunnel ({failed[0].error})."
            findings.append(Finding("tunnel", problem, "Check that host's output and its link, then start again."))
            continue
        failure = f"{sources} cannot connect to {name} at {endpoint.address} ({failed[0].error})."
        findings.append(_diagnose_failure(name, endpoint, failure, translated or endpoint.translated))
    return findings


def unusable_interface(host: str, interface: str) -> Finding:
    """Return the finding for an interface that is missing or has no address."""
    return Finding(
        "interface",
        f"{host} cannot listen on the interface {interface or 'over which it joined'}.",
        f"Unset {GLOO_VARIABLE} there, or set it to an active interface with an IP address.",
    )


def _diagnose_failure(host: str, endpoint: Endpoint, failure: str, translated: str) -> Finding:
    if endpoint.address is None:
        return unusable_interface(host, endpoint.forced_interface)
    if endpoint.forced_interface:
        return Finding(
            "interface",
            f"{failure} That address belongs to the interface {endpoint.forced_interface}, "
            f"which {GLOO_VARIABLE} selects.",
            f"Unset {GLOO_VARIABLE} on {host}, or set it to an interface that the other hosts can reach.",
        )
    if translated:
        return Finding(
            "nat",
            f"{failure} That host is behind NAT: its connections arrive from {translated}.",
            "Remove --trusted-network on the first host. It then needs only one port, which --public can name.",
        )
    return Finding(
        "blocked",
        f"{failure} A firewall blocks the port, or there is no route.",
        "Allow all TCP ports between the hosts, in both directions: Gloo and NCCL listen on random ports. "
        "Or remove --trusted-network on the first host, which then needs only one port.",
    )
