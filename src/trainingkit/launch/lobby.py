"""Admit hosts to a run (`train --hosts` and `join`), before any worker starts or while an elastic run is training.

The coordinator is the host that was started with `--hosts`. Every other launcher keeps one TCP connection to it:

    coordinator -> host    offer     the version and the recipe
    host -> coordinator    hello     the host's name and version
    host -> coordinator    ready     the model and data are loaded; or `failed`, after which the host may join again
    coordinator -> host    start     all hosts are ready, and the connection passes to a `HostGroup`

By default there is no deadline: a host may need an hour to download the model. Both sides print whom they are waiting
for. `trainingkit doctor` uses the same protocol, with the offer "doctor" in place of a recipe.

While an elastic run is training, every host sends the offer through a `JoinServer`, so any host can be joined.
"""

from __future__ import annotations

import contextlib
import ipaddress
import math
import queue
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

from trainingkit.cluster.channel import CLOSED, MAX_LINE_BYTES, Channel, Message, encode, parse_body, printable
from trainingkit.cluster.interface import host_addresses
from trainingkit.cluster.network import Address, ThreadedServer, bound_address, connect, listen
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.units import format_seconds
from trainingkit.core.version import __version__
from trainingkit.launch.host_group import HostGroup

POLL_S = 0.1
RETRY_S = 1.0
CONNECT_S = 10.0
ANSWER_S = 10.0
REMINDER_S = 60.0
DOCTOR = "doctor"
"""The command that diagnoses hosts, and its offer in place of a recipe."""

Notify = Callable[[str], None]


class Lobby:
    """The server on a run's first host, which accepts other hosts until enough of them are ready.

    Args:
        address: An empty host selects the address of the default route.

    Raises:
        ConfigError: If the address cannot be used.
    """

    def __init__(self, address: Address, notify: Notify) -> None:
        self._listener = _listen(address)
        self._listener.setblocking(False)
        self.address = bound_address(self._listener)
        self._notify = notify
        self._inbox: queue.Queue[Message] = queue.Queue()
        self._channels: set[Channel] = set()
        self._names: dict[Channel, str] = {}
        self._ready: list[Channel] = []

    def wait_for_hosts(
        self, hosts: int, offer: Any, *, timeout_s: float = math.inf, min_hosts: int = 0, last_call_s: float = 0.0
    ) -> HostGroup:
        """Send `offer` to each host that connects, until `hosts` are ready, this one included.

        Args:
            min_hosts: If given, this many ready hosts are enough once no other has connected for `last_call_s`.

        Raises:
            ConfigError: If a host runs another version.
            ClusterError: If they are not ready within `timeout_s`.
        """
        shown, shown_at, deadline = "", 0.0, time.monotonic() + timeout_s
        active_at = time.monotonic()
        while len(self._ready) < hosts - 1:
            is_enough = 0 < min_hosts <= len(self._ready) + 1 and len(self._ready) == len(self._names)
            if not is_enough:
                active_at = time.monotonic()
            elif time.monotonic() - active_at >= last_call_s:
                break
            if time.monotonic() > deadline:
                raise ClusterError(
                    f"Only {len(self._ready) + 1} of {hosts} hosts connected to {self.address} in time.",
                    next_step=f"Start the command on the other hosts, and allow TCP port {self.address.port} here.",
                )
            status = self._waiting_message(hosts, "answer" if offer == DOCTOR else "load the model and data")
            if is_enough:
                status += f" Training starts without them after {format_seconds(last_call_s)}; they can join later."
            if status != shown or time.monotonic() - shown_at > REMINDER_S:
                self._notify(status)
                shown, shown_at = status, time.monotonic()
            with contextlib.suppress(BlockingIOError, ConnectionError):
                connection, peer = self._listener.accept()
                channel = Channel(connection, peer[0], self._inbox)
                self._channels.add(channel)
                channel.send("offer", [socket.gethostname(), __version__, offer])
            with contextlib.suppress(queue.Empty):
                self._handle_message(self._inbox.get(timeout=POLL_S))
        self._listener.close()
        for channel in self._channels - set(self._ready):
            channel.send("refused", f"The run has started with {hosts} other hosts.")
        names = [f"{socket.gethostname()} ({self.address.host})", *(self._names[each] for each in self._ready)]
        for index, channel in enumerate(self._ready, start=1):
            channel.send("start", [index, names])
        return HostGroup(0, names, self._ready, self._inbox, self.address.host)

    def close(self) -> None:
        """Stop listening and close all connections, including those of the `HostGroup`."""
        self._listener.close()
        for channel in self._channels:
            channel.close()

    def _handle_message(self, message: Message) -> None:
        match message:
            case (sender, "hello", [str(name), str(version)]):
                self._names[sender] = printable(f"{name} ({sender.peer_ip})")
                if version != __version__:
                    error = _version_mismatch(self._names[sender], version)
                    for channel in self._channels:
                        channel.send("refused", f"{error.problem} Found {error.found}.")
                    raise error
            case (sender, "ready", _) if sender in self._names and sender not in self._ready:
                self._ready.append(sender)
                self._notify(f"{self._names[sender]} is ready.")
            case (sender, "failed", str(reason)):
                self._drop_host(sender, f"could not join: {printable(reason)}")
            case (sender, _, _):
                self._drop_host(sender, "disconnected.")

    def _drop_host(self, channel: Channel, reason: str) -> None:
        channel.close()
        self._channels.discard(channel)
        if channel in self._ready:
            self._ready.remove(channel)
        if channel in self._names:
            self._notify(f"{self._names.pop(channel)} {reason}")

    def _waiting_message(self, hosts: int, task: str) -> str:
        awaited = [f"{name} to {task}" for each, name in self._names.items() if each not in self._ready]
        missing = hosts - 1 - len(self._names)
        if missing > 0:
            awaited.append(f"{missing} more {'host' if missing == 1 else 'hosts'} to join")
        return f"Waiting for {', and for '.join(awaited)}."


class LobbyClient:
    """A joining host's connection to the first host (the coordinator). The constructor retries until it connects.

    Args:
        command: The command that the coordinator should be running.
        timeout_s: How long to wait for the coordinator and the other hosts before raising `ClusterError`.
    """

    def __init__(
        self, address: Address, notify: Notify, *, command: str = "train", timeout_s: float = math.inf
    ) -> None:
        self._address = address
        self._command = command
        self._deadline = time.monotonic() + timeout_s
        self._notify = notify
        self._inbox: queue.Queue[Message] = queue.Queue()
        connection = _connect(address, notify, command, self._deadline)
        self._channel = Channel(connection, connection.getpeername()[0], self._inbox)
        self._channel.send("hello", [socket.gethostname(), __version__])

    @property
    def local_ip(self) -> str:
        """This host's address on the route to the other host."""
        return self._channel.local_ip

    def receive_offer(self) -> Any:
        """Wait for the first host's offer. Raise `ConfigError` if that host runs another version or command."""
        body = self._wait_for("offer", f"Waiting for {self._address} to answer.")
        name, version, offer = parse_body(tuple[str, str, Any], body)
        if version != __version__:
            raise _version_mismatch(f"{name} ({self._channel.peer_ip})", version)
        if (offer == DOCTOR) != (self._command == DOCTOR):
            running, wanted = (DOCTOR, DOCTOR) if offer == DOCTOR else ("train", "join")
            raise ConfigError(
                f"{self._address} is running `trainingkit {running}`.",
                next_step=f"Run `trainingkit {wanted} {self._address}` here, or restart that host's command.",
            )
        return offer

    def report_failure(self, reason: str) -> None:
        """Tell the coordinator why this host cannot join."""
        self._channel.send("failed", reason)

    def wait_for_start(self) -> HostGroup:
        """Report that this host is ready, and wait until all others are."""
        self._channel.send("ready")
        index, names = parse_body(tuple[int, list[str]], self._wait_for("start", "Waiting for the other hosts."))
        return HostGroup(index, [printable(name) for name in names], [self._channel], self._inbox)

    def close(self) -> None:
        """Close the connection, which the `HostGroup` also uses."""
        self._channel.close()

    def _wait_for(self, kind: str, waiting_message: str) -> Any:
        message, wait_s = None, RETRY_S
        while message is None:
            try:
                message = self._inbox.get(timeout=wait_s)
            except queue.Empty:
                wait_s = min(REMINDER_S, self._deadline - time.monotonic())
                if wait_s <= 0:
                    raise ClusterError(
                        f"The hosts at {self._address} were not ready in time.",
                        next_step="Check the address and the first host's output, or raise --wait.",
                    ) from None
                self._notify(waiting_message)
        if message.kind == kind:
            return message.body
        next_step = "Check the address and the first host's output, then join again."
        if message.kind == "refused":
            raise ConfigError(printable(str(message.body)), next_step=next_step)
        raise ClusterError(
            f"The connection to {self._address} ended before the run started.",
            field="ADDRESS",
            found="a disconnect or unreadable data" if message.kind == CLOSED else "an unexpected message",
            expected=f"messages of at most {MAX_LINE_BYTES >> 20} MiB from `trainingkit {self._command} --hosts N`",
            next_step=next_step,
        )


class JoinServer:
    """Sends the run's current `Offer` to each host that connects during training, from a background thread.

    Args:
        address: Where to listen. If the port is in use, a free one is taken.
        offer: Returns the offer, or None while there are no members to join yet.
        on_offer: Called with the IP address of each host that has been sent the offer.
    """

    def __init__(self, address: Address, offer: Callable[[], Any], on_offer: Callable[[str], None]) -> None:
        self._offer = offer
        self._on_offer = on_offer
        self._closing = threading.Event()
        self._server = ThreadedServer(listen(address, or_free_port=True), self._answer, name="trainingkit-join-server")
        self.address = self._server.address

    def close(self) -> None:
        """Stop listening."""
        self._closing.set()
        self._server.close()

    def _answer(self, connection: socket.socket, peer_ip: str) -> None:
        while (offer := self._offer()) is None:
            if self._closing.wait(POLL_S):
                return
        connection.settimeout(ANSWER_S)
        connection.sendall(encode("offer", [socket.gethostname(), __version__, offer]))
        if connection.recv(4096):  # closing with the unread hello would reset the connection
            self._on_offer(peer_ip)


def _listen(address: Address) -> socket.socket:
    own = host_addresses() or ["127.0.0.1"]
    address = address._replace(host=address.host or own[0])
    try:
        if not ipaddress.ip_address(address.host).is_unspecified:
            return listen(address)
        reason = "a wildcard address, to which other hosts cannot connect"
    except (OSError, ValueError) as error:
        reason = str(error)
    raise ConfigError(
        f"Cannot listen on {address}.",
        field="--listen",
        found=reason,
        expected=f"a free port on an IP address of this host: {', '.join(own)}",
        next_step=f"Choose another address or port; --listen {Address(own[0], 0)} selects a free port.",
    )


def _connect(address: Address, notify: Notify, command: str, deadline: float) -> socket.socket:
    remind_at = 0.0
    while True:
        try:
            return connect(address, timeout_s=CONNECT_S)
        except (socket.gaierror, UnicodeError) as error:
            raise ConfigError(
                "The first host's name cannot be resolved.",
                field="ADDRESS",
                found=address.host,
                next_step=f"Use the IP address that `trainingkit {command} --hosts N` printed.",
            ) from error
        except OSError as error:
            target = f"{address} ({error.strerror or error})"
            advice = f"Start `trainingkit {command} --hosts N` there, or check the address and the firewall."
            if time.monotonic() >= deadline:
                raise ClusterError(f"Cannot connect to {target}.", next_step=advice) from error
            if time.monotonic() >= remind_at:
                remind_at = time.monotonic() + REMINDER_S
                notify(f"Waiting for {target}. {advice}")
            time.sleep(RETRY_S)


def _version_mismatch(host: str, version: str) -> ConfigError:
    return ConfigError(
        "The hosts run different versions of TrainingKit.",
        field="version",
        found=f"{version} on {host}, {__version__} on {socket.gethostname()}",
        next_step="Install the same version on all hosts, then start again.",
    )
