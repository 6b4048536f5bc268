"""Admit hosts to a run (`train --hosts` and `join`), before any worker starts or while an elastic run is training.

The coordinator is the host that was started with `--hosts`. Every other launcher keeps one TCP connection to it:

    host -> coordinator    hello     the host's name and version
    coordinator -> host    offer     the version and, if both versions are equal, the recipe
    host -> coordinator    loading   how its software differs, if it does
    host -> coordinator    ready     the model and data are loaded; or `failed`, after which the host may join again
    coordinator -> host    start     all hosts are ready, and the connection passes to a `HostGroup`

A connection that does not begin with a hello is closed without an answer. By default there is no deadline: a host
may need an hour to download the model. Both sides print whom they are waiting for. `trainingkit doctor` and
`trainingkit launch` use the same protocol, with offers of their own.

While an elastic run is training, every host sends the offer through a `JoinServer`, so any host can be joined.
An invited host whose workers have failed sends `crashed` there instead of a hello, with its last lines.
`loading` also takes a connection of its own there, as does `stop`, with which an invited host stops the run.

`preview` replaces the hello of a host that only looks at the run. The offer that answers it includes the run's pace.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
import math
import queue
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from trainingkit.cluster.channel import CLOSED, MAX_LINE_BYTES, Channel, Message, encode, parse_body, printable
from trainingkit.cluster.interface import host_addresses
from trainingkit.cluster.network import Address, ThreadedServer, bound_address, connect, listen
from trainingkit.cluster.tunnel.local import agent_for
from trainingkit.core import command_state, outcome
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.logging import print_detail, print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_seconds
from trainingkit.core.version import __version__
from trainingkit.launch import console
from trainingkit.launch.hosts.host_group import HostGroup
from trainingkit.launch.hosts.last_lines import lines_to_send, quote
from trainingkit.launch.hosts.pace import read_pace

VERSION = f"{__version__} (protocol 7)"
"""What hosts compare. Raise the number when hosts of the same package version can no longer train together."""
POLL_S = 0.1
RETRY_S = 1.0
CONNECT_S = 10.0
ANSWER_S = 10.0
REMINDER_S = 60.0
MAX_STRANGERS = 64
"""The limit on connections that have not sent a hello yet. The oldest ones are closed first."""
MAX_HELLO_BYTES = 1024
MAX_DIFFERENCES_CHARS = 800
MAX_CRASH_BYTES = 1 << 17
DOCTOR = "doctor"
"""The command that diagnoses hosts, and its offer in place of a recipe."""
LAUNCH = "launch"
JOIN_COMMANDS = {"train": "join", DOCTOR: DOCTOR, LAUNCH: "launch --join"}
"""The commands of a first host, and the command that joins each."""
_TASKS = {"train": "load the model and data", DOCTOR: "answer", LAUNCH: "get ready"}
NAT_ADVICE = "If either machine is behind NAT or in a container, remove --trusted-network on the first machine."

Notify = Callable[[str], None]


class LobbyClosed(ClusterError):
    """Raised when the connection to the first host closes before training starts. A retry may succeed."""


class Lobby:
    """The server on a run's first host, which accepts other hosts until enough of them are ready.

    Args:
        address: An empty host selects the address of the default route.
        invited: Whether the hosts connect through a tunnel, whose addresses mean nothing to the user.

    Raises:
        ConfigError: If the address cannot be used.
    """

    def __init__(self, address: Address, notify: Notify, *, invited: bool = False) -> None:
        self._listener = _listen(address)
        self._listener.setblocking(False)
        self.address = bound_address(self._listener)
        self._notify = notify
        self._inbox: queue.Queue[Message] = queue.Queue()
        self._invited = invited
        self._channels: set[Channel] = set()
        self._strangers: dict[Channel, float] = {}
        self._names: dict[Channel, str] = {}
        self._ready: list[Channel] = []

    def wait_for_hosts(
        self,
        hosts: int,
        offer: Any,
        *,
        timeout_s: float = math.inf,
        min_hosts: int = 0,
        last_call_s: float = 0.0,
        check: Callable[[], None] = lambda: None,
        may_start: Callable[[], bool] = lambda: True,
    ) -> HostGroup:
        """Send `offer` to each host that connects, until `hosts` are ready, this one included.

        Args:
            min_hosts: If given, this many ready hosts are enough once no other has connected for `last_call_s`.
            check: Called regularly. It may raise an error to give up.
            may_start: Called whenever enough hosts are ready, until it returns True.

        Raises:
            ClusterError: If they are not ready within `timeout_s`.
        """
        console.detach()
        shown = ""
        shown_at = 0.0
        deadline = time.monotonic() + timeout_s
        active_at = time.monotonic()
        while len(self._ready) < hosts - 1 or not may_start():
            check()
            is_enough = 0 < min_hosts <= len(self._ready) + 1 and len(self._ready) == len(self._names)
            if not is_enough:
                active_at = time.monotonic()
            elif time.monotonic() - active_at >= last_call_s and may_start():
                break
            are_loading = _command_of(offer) != DOCTOR and len(self._names) >= hosts - 1
            if time.monotonic() > deadline and not are_loading:
                raise self._timeout_error(hosts)
            status = self._waiting_message(hosts, _TASKS[_command_of(offer)], is_limit=0 < min_hosts < hosts)
            if is_enough:
                status += f" Training starts without them after {format_seconds(last_call_s)}; they can join later."
            if len(self._ready) < hosts - 1 and (status != shown or time.monotonic() - shown_at > REMINDER_S):
                command_state.note("waiting", status)
                self._notify(status)
                shown = status
                shown_at = time.monotonic()
            with contextlib.suppress(queue.Empty):
                has_accepted = self._accept()  # If so, more connections may be waiting, so do not block.
                message = self._inbox.get(timeout=0 if has_accepted else POLL_S)
                self._handle_message(message, offer)
        command_state.note("starting")
        self._listener.close()
        del self._ready[hosts - 1 :]
        for channel in list(self._strangers):
            self._drop_host(channel, "")
        for channel in self._channels - set(self._ready):
            channel.send("refused", f"The run has started with {hosts} other hosts.")
        names = [self._name(socket.gethostname(), self.address.host), *(self._names[each] for each in self._ready)]
        if self._invited and len(set(names)) < len(names):
            names = [f"{name} (host {number})" for number, name in enumerate(names, start=1)]
        for index, channel in enumerate(self._ready, start=1):
            channel.send("start", [index, names])
        return HostGroup(0, names, self._ready, self._inbox, self.address.host)

    def refuse_all(self, reason: str) -> None:
        """Tell the waiting hosts that there will be no start, so that they do not try again."""
        for channel in self._names:
            channel.send("refused", reason)

    def close(self) -> None:
        """Stop listening and close all connections, including those of the `HostGroup`."""
        self._listener.close()
        for channel in self._channels:
            channel.close()

    def _accept(self) -> bool:
        """Close the connections that stay silent, accept one more, and return whether there was one."""
        if not self._inbox.empty():  # a hello may be among the messages
            return False
        for channel, accepted_at in list(self._strangers.items()):
            if len(self._strangers) >= MAX_STRANGERS or time.monotonic() - accepted_at > ANSWER_S:
                self._drop_host(channel, "")
        try:
            connection, peer = self._listener.accept()
        except OSError:
            return False
        channel = Channel(connection, peer[0], self._inbox, first_line_bytes=MAX_HELLO_BYTES)
        self._channels.add(channel)
        self._strangers[channel] = time.monotonic()
        return True

    def _name(self, host_name: str, ip: str) -> str:
        return _printable_name(host_name) if self._invited else f"{_printable_name(host_name)} ({ip})"

    def _timeout_error(self, hosts: int) -> ClusterError:
        count = f"Only {len(self._ready) + 1} of {hosts} hosts"
        start = "Start the command on the other hosts"
        if self._invited:
            return ClusterError(f"{count} connected in time.", next_step=f"{start}, and check --public.")
        return ClusterError(
            f"{count} connected to {self.address} in time.",
            next_step=f"{start}, and allow TCP port {self.address.port} here. {NAT_ADVICE}",
        )

    def _handle_message(self, message: Message, offer: Any) -> None:
        match message:
            case (sender, "hello", [str(name), str(version)]) if sender in self._strangers:
                del self._strangers[sender]
                self._names[sender] = self._name(name, sender.peer_ip)
                sender.send("offer", _offer_for(version, offer))
                if version != VERSION:
                    reason = f"it runs TrainingKit {_printable_name(version)}, and this host runs {VERSION}."
                    self._drop_host(sender, f"could not join: {reason}")
            case (sender, "preview", [str(), str(version)]) if sender in self._strangers:
                sender.send("offer", _offer_for(version, offer))
            case (sender, "loading", [_, str(differences)]) if sender in self._names:
                if differences:
                    self._notify(describe_differences(self._names[sender], differences))
            case (sender, "ready", _) if sender in self._names and sender not in self._ready:
                self._ready.append(sender)
                self._notify(f"{self._names[sender]} is ready.")
            case (sender, "failed", str(reason)):
                self._drop_host(sender, f"could not join: {printable(reason[:MAX_HELLO_BYTES])}")
            case (sender, _, _):
                self._drop_host(sender, "disconnected.")

    def _drop_host(self, channel: Channel, reason: str) -> None:
        channel.close()
        self._channels.discard(channel)
        self._strangers.pop(channel, None)
        if channel in self._ready:
            self._ready.remove(channel)
        if channel in self._names:
            self._notify(f"{self._names.pop(channel)} {reason}")

    def _waiting_message(self, hosts: int, task: str, *, is_limit: bool) -> str:
        awaited = [f"{name} to {task}" for each, name in self._names.items() if each not in self._ready]
        missing = hosts - 1 - len(self._names)
        if missing == 1:
            awaited.append("1 more host to join")
        elif missing > 1:
            awaited.append(f"{'up to ' if is_limit else ''}{missing} more hosts to join")
        return f"Waiting for {', and for '.join(awaited)}."


class LobbyClient:
    """A joining host's connection to the first host (the coordinator). The constructor retries until it connects.

    Args:
        command: The command that the coordinator should be running.
        timeout_s: How long to wait for the coordinator and the other hosts before raising `ClusterError`.
        dial_s: How long to wait for the coordinator alone.
        tunneled: A connection to `address` through a tunnel, whose addresses mean nothing to the user.
        is_preview: Whether this host only looks at the run, which then neither announces it nor waits for it.

    Attributes:
        peer: The other host, for messages.
        host_name: Its name, once its offer has arrived.
    """

    def __init__(
        self,
        address: Address,
        notify: Notify,
        *,
        command: str = "train",
        timeout_s: float = math.inf,
        dial_s: float = math.inf,
        tunneled: socket.socket | None = None,
        is_preview: bool = False,
    ) -> None:
        self.host_name = ""
        self.address = address
        self.peer = "the inviting host" if tunneled else str(address)
        self._invited = tunneled is not None
        self._command = command
        self._deadline = time.monotonic() + timeout_s
        self._notify = notify
        self._inbox: queue.Queue[Message] = queue.Queue()
        connection = tunneled or _connect(address, notify, command, min(self._deadline, time.monotonic() + dial_s))
        self._channel = Channel(connection, connection.getpeername()[0], self._inbox)
        self._channel.send("preview" if is_preview else "hello", [socket.gethostname(), VERSION])

    @property
    def local_ip(self) -> str:
        """This host's address on the route to the other host."""
        return self._channel.local_ip

    def receive_offer(self) -> Any:
        """Wait for the first host's offer. Raise `ConfigError` if that host runs another version or command."""
        body = self._wait_for("offer", f"Waiting for {self.peer} to answer.")
        name, version, offer = parse_body(tuple[str, str, Any], body)
        if version != VERSION:
            raise _version_mismatch(name if self._invited else f"{name} ({self._channel.peer_ip})", version)
        self.host_name = _printable_name(name)
        running = _command_of(offer)
        sends_script = self._invited and isinstance(offer, dict) and offer.get("script") is not None
        if running != self._command and not (self._command == "train" and sends_script):
            wanted = f"{JOIN_COMMANDS[running]} {'INVITE' if self._invited else self.address}"
            raise ConfigError(
                f"The command on {self.peer} is `trainingkit {running}`.",
                next_step=f"Run `trainingkit {wanted}` here, or restart that host's command.",
            )
        return offer

    def report_loading(self, differences: str, *, is_training: bool) -> None:
        """Tell the other host that this one prepares to join, and how its software differs."""
        body = [socket.gethostname(), differences[:MAX_DIFFERENCES_CHARS]]
        if is_training:
            _tell_join_server(self.address, "loading", body)
        else:
            self._channel.send("loading", body)

    def report_failure(self, reason: str) -> None:
        """Tell the coordinator why this host cannot join."""
        self._channel.send("failed", reason)

    def wait_for_start(self) -> HostGroup:
        """Report that this host is ready, and wait until all others are."""
        self._channel.send("ready")
        command_state.note("waiting", "Waiting for the other hosts.")
        console.detach()
        index, names = parse_body(tuple[int, list[str]], self._wait_for("start", "Waiting for the other hosts."))
        command_state.note("starting")
        return HostGroup(index, [printable(name) for name in names], [self._channel], self._inbox)

    def close(self) -> None:
        """Close the connection, which the `HostGroup` also uses."""
        self._channel.close()

    def _wait_for(self, kind: str, waiting_message: str) -> Any:
        message = None
        wait_s = RETRY_S
        while message is None:
            try:
                message = self._inbox.get(timeout=wait_s)
            except queue.Empty:
                wait_s = min(REMINDER_S, self._deadline - time.monotonic())
                if wait_s <= 0:
                    raise ClusterError(
                        f"The hosts that joined {self.peer} were not ready in time.",
                        next_step="Check the address and the first host's output, or raise --wait.",
                    ) from None
                self._notify(waiting_message)
        if message.kind == kind:
            return message.body
        next_step = "Check the address and the first host's output, then join again."
        if message.kind == "refused":
            raise ConfigError(printable(str(message.body)), next_step=next_step)
        if message.kind == CLOSED and (self._invited or kind != "offer"):  # otherwise it may be another program
            raise LobbyClosed(f"The connection to {self.peer} ended before the run started.", next_step="Join again.")
        raise ClusterError(
            f"The connection to {self.peer} ended before the run started.",
            field="ADDRESS",
            found="a disconnect or unreadable data" if message.kind == CLOSED else "an unexpected message",
            expected=f"messages of at most {MAX_LINE_BYTES >> 20} MiB from `trainingkit {self._command} --hosts N`",
            next_step=f"{next_step} Unless that host has --trusted-network, pass its invitation, not its address.",
        )


class JoinServer:
    """Sends the run's current `Offer` to each host that sends a hello during training, from a background thread.

    Args:
        address: Where to listen. If the port is in use, a free one is taken.
        offer: Returns the offer for an IP address, or None while there are no members to join yet.
        on_offer: Called with the IP address of each host that has been sent the offer.
        run: The folder from which previews are answered, and in which a request to stop is placed.
        has_ended: Returns whether this host has no more workers to stop. A stop file would then stop its next launch.
    """

    def __init__(
        self,
        address: Address,
        offer: Callable[[str], Any],
        on_offer: Callable[[str], None],
        run: RunFolder | None = None,
        has_ended: Callable[[], bool] = lambda: False,
    ) -> None:
        self._run = run
        self._has_ended = has_ended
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
        connection.settimeout(ANSWER_S)
        is_invited = agent_for(peer_ip) is not None
        match _read_message(connection, MAX_CRASH_BYTES if is_invited else MAX_HELLO_BYTES):
            case ["hello", [str(), str(version)]]:
                self._send_offer(connection, peer_ip, version)
            case ["preview", [str(), str(version)]]:
                self._send_offer(connection, peer_ip, version, is_preview=True)
            case ["stop", str(name)] if is_invited and self._run is not None:
                if not self._has_ended():
                    outcome.request_stop(self._run, _printable_name(name))
                connection.sendall(encode("stopping", socket.gethostname()))
            case ["loading", [str(name), str(differences)]] if is_invited:
                print_detail(f"{_printable_name(name)} has connected. It trains once it has loaded the model and data.")
                if differences:
                    print_line(describe_differences(_printable_name(name), differences))
            case ["crashed", [str(name), str(lines)]] if is_invited:
                print_line(f"The command on {_printable_name(name)} has failed. It ended with:\n{quote(lines)}")

    def _send_offer(self, connection: socket.socket, peer_ip: str, version: str, *, is_preview: bool = False) -> None:
        while (offer := self._offer(peer_ip)) is None:
            if self._closing.wait(POLL_S):
                return
        if is_preview and self._run is not None:
            offer = offer | {"pace": asdict(read_pace(self._run))}
        connection.sendall(encode("offer", _offer_for(version, offer)))
        if version == VERSION and not is_preview:
            self._on_offer(peer_ip)


def report_crash(address: Address, output: str) -> None:
    """Have the `JoinServer` at `address` show the end of this host's output. Nothing happens if it is gone."""
    _tell_join_server(address, "crashed", [socket.gethostname(), lines_to_send(output)])


def ask_to_stop(address: Address, requester: str) -> str:
    """Have the `JoinServer` at `address` stop its run, and return its host's name. Raise OSError if it does not."""
    with connect(address, timeout_s=CONNECT_S) as connection:
        connection.settimeout(ANSWER_S)
        connection.sendall(encode("stop", requester))
        match _read_message(connection, MAX_HELLO_BYTES):
            case ["stopping", str(name)]:
                return _printable_name(name)
    raise ConnectionError("the host has not confirmed the request")


def describe_differences(host: str, differences: str) -> str:
    """Return the warning about a host whose software differs from the run's."""
    differences = printable(differences[:MAX_DIFFERENCES_CHARS].replace("\n", " "))
    return f"Warning: {host} has {differences}. The hosts may train differently."


def _tell_join_server(address: Address, kind: str, body: Any) -> None:
    with contextlib.suppress(OSError), connect(address, timeout_s=CONNECT_S) as connection:
        connection.sendall(encode(kind, body))
        connection.recv(1)  # The server closes the connection once it has printed the lines.


def _read_message(connection: socket.socket, max_bytes: int) -> Any:
    """Return the peer's first message, or None if it is not JSON."""
    with contextlib.suppress(ValueError, RecursionError), connection.makefile("rb") as file:
        return json.loads(file.readline(max_bytes))
    return None


def _offer_for(version: str, offer: Any) -> list[Any]:
    """Return the answer to a hello. A host with another version only learns ours, so that it can report both."""
    return [socket.gethostname(), VERSION, offer if version == VERSION else None]


def _command_of(offer: Any) -> str:
    command = offer.get("command") if isinstance(offer, dict) else offer
    return command if command in (DOCTOR, LAUNCH) else "train"


def _printable_name(name: str) -> str:
    """Make a name that another host has chosen safe to print within one line."""
    return printable(name[:64].replace("\n", " "))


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
        next_step=f"Choose another address or port; --listen {Address(own[0], 0)} selects a free port. "
        "If a router or a provider maps a public port to this machine, use an invitation with --public HOST:PORT.",
    )


def _connect(address: Address, notify: Notify, command: str, deadline: float) -> socket.socket:
    remind_at = 0.0
    while True:
        try:
            return connect(address, timeout_s=CONNECT_S)
        except (OSError, UnicodeError) as error:
            if not isinstance(error, OSError) or (
                isinstance(error, socket.gaierror) and error.errno != socket.EAI_AGAIN
            ):
                raise ConfigError(
                    "The first host's name cannot be resolved.",
                    field="ADDRESS",
                    found=address.host,
                    next_step=f"Use the IP address that `trainingkit {command} --hosts N --trusted-network` printed.",
                ) from error
            target = f"{address} ({error.strerror or error})"
            advice = f"Start `trainingkit {command} --hosts N --trusted-network` there, "
            advice += "or check the address and the firewall. "
            advice += NAT_ADVICE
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
        found=f"{version} on {host}, {VERSION} on {socket.gethostname()}",
        next_step="Install the same version on all hosts, then start again.",
    )
