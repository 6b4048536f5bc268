"""The launchers of a running multi-host job."""

from __future__ import annotations

import math
import queue
import time
from collections.abc import Sequence
from typing import Any

from trainingkit.cluster.hosts.channel import CLOSED, Channel, Message, parse_body
from trainingkit.core.errors import ClusterError

ANSWER_S = 60.0
"""How long a launcher waits for the other launchers before and after a launch."""
ABORT_DELAY_S = 10.0
"""Time that workers get to report a failure on another host themselves, before their launcher kills them."""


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
        self._channels = tuple(channels)
        self._inbox = inbox
        self._values: dict[Channel, Any] = {}
        self._disconnected_at: dict[Channel, float] = {}
        self._aborted_at = math.inf

    def all_gather(self, value: Any, *, timeout_s: float) -> list[Any]:
        """Return every host's value, with None for hosts that disconnected or did not answer in time."""
        if self.index == 0:
            values = [value, *self._collect(timeout_s)]
            self._send("gather", values)
        else:
            self._send("gather", value)
            (answer,) = self._collect(2 * timeout_s)  # the coordinator may itself be waiting for a lost host
            alone = [value if index == self.index else None for index in range(len(self.names))]
            values = parse_body(list[Any], answer or alone)
        self._aborted_at = math.inf
        return values

    def gather_from_all(self, value: Any, *, among: Sequence[int] | None = None) -> list[Any]:
        """Return every host's value. Raise `ClusterError` if any host, or one `among` those given, does not answer."""
        values = self.all_gather(value, timeout_s=ANSWER_S)
        if among is not None and self.index == 0:  # hosts that a restart leaves out no longer count as disconnected
            for host in set(range(1, len(values))) - set(among):
                self._disconnected_at[self._channels[host - 1]] = math.inf
        if lost := [host for host in among or range(len(values)) if values[host] is None]:
            raise ClusterError(
                f"Lost the connection to {self.names[min(lost)]}.",
                next_step="Check that host's output and the network, then start again on all hosts.",
            )
        return values

    def abort(self) -> None:
        """Tell all hosts that the current launch has failed, so that their workers do not wait for a timeout."""
        if self._aborted_at == math.inf:
            self._aborted_at = time.monotonic()
            self._send("abort", None)

    def should_kill_workers(self, grace_s: float) -> bool:
        """Return whether this host's workers have outlived a failure on another host.

        Args:
            grace_s: Time to wait after a launcher disconnects. Its workers may still be saving a snapshot.
        """
        while self._receive(0.0):
            pass
        disconnected_at = min(self._disconnected_at.values(), default=math.inf)
        return time.monotonic() > min(self._aborted_at + ABORT_DELAY_S, disconnected_at + grace_s)

    def _send(self, kind: str, body: Any) -> None:
        for channel in self._channels:
            channel.send(kind, body)

    def _collect(self, timeout_s: float) -> list[Any]:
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
        elif kind == "abort":
            self._aborted_at = min(self._aborted_at, time.monotonic())
            if self.index == 0:
                self._send("abort", None)
        elif kind == CLOSED:
            self._disconnected_at.setdefault(sender, time.monotonic())
        return True
