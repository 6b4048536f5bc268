"""Exchange statuses between the launchers of an open run, and serve snapshots to the hosts that need them.

Each launcher announces a `JoinServer` for as long as it runs. Its offer identifies the run, and names a second port
that answers every connection with one short line of JSON. Hosts that train together do not ask each other, and a
host with workers asks only a few of the others at a time, so that these messages grow linearly with the hosts.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import socket
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter

from trainingkit.cluster.membership.states import HostStatus, State
from trainingkit.cluster.network import Address, ThreadedServer, connect, listen
from trainingkit.core import exitcodes, outcome
from trainingkit.core.background import in_background
from trainingkit.core.errors import ClusterError, TrainingKitError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ShowStatus, Status
from trainingkit.launch.hosts.access import InvitedAccess
from trainingkit.launch.hosts.lobby import JoinServer
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.sharing.run_copies import RunCopy, list_served, list_served_files, served_step, stored_step
from trainingkit.launch.sharing.shared_data import DataServer, SharedData

ANSWER_S = 10.0
PROGRESS_S = 15.0
MAX_REPLY_BYTES = 1 << 20
MAX_ALWAYS_ASKED = 3
"""Up to this many other hosts are all asked in every poll."""


class Reply(NamedTuple):
    """A launcher's status, and where it serves its result or a snapshot for spares (see `run_copies`)."""

    status: HostStatus
    result: SharedData | None = None


_REPLY = TypeAdapter(Reply)


def choose_hosts_to_ask(lobbies: Sequence[Address], last: Mapping[Address, HostStatus], turn: int) -> list[Address]:
    """Return one host of each branch that is training or has ended, and one of the others, which take turns.

    Args:
        last: The status that each host reported when it was last asked.
        turn: The number of this poll.
    """
    if len(lobbies) <= MAX_ALWAYS_ASKED:
        return list(lobbies)
    by_branch: dict[str, Address] = {}
    for lobby in (each for each in lobbies if each in last):
        if last[lobby].state.is_member or last[lobby].state in (State.STOPPED, State.FINISHED):
            by_branch.setdefault(last[lobby].branch, lobby)
    representatives = list(by_branch.values())[:MAX_ALWAYS_ASKED]
    others = [each for each in lobbies if each not in representatives]
    return [*representatives, others[turn % len(others)]]


class Peers:
    """Serves this launcher's status from background threads, and polls the other launchers for theirs.

    Args:
        run: The run folder, if this host maintains it. It gets the number of hosts that are still loading.

    Attributes:
        status: The status that this host reports.
        unknown: How many connected hosts did not answer the last `ask`, for example while they download the model.
    """

    def __init__(self, access: InvitedAccess, offer: Offer, status: HostStatus, run: RunFolder | None = None) -> None:
        self._arrivals = run.arrivals if run else None
        self._arriving: int | None = None
        self.status = status
        self.unknown = 0
        self._access = access
        self._offer = offer
        self._result: DataServer | None = None
        self._status_ports: dict[Address, int] = {}
        self._last: dict[Address, HostStatus] = {}
        self._turns = itertools.count()
        self._status_server = ThreadedServer(listen(Address(access.ip, 0)), self._answer, name="trainingkit-status")
        table = dataclasses.asdict(dataclasses.replace(offer, status_port=self._status_server.address.port))
        self._join_server = JoinServer(Address(access.ip, 0), lambda _ip: table, lambda _ip: None, run, self._has_ended)
        access.announce(self._join_server.address.port)

    def ask(self, *, except_ips: Collection[str] = (), only_some: bool = False) -> list[Reply]:
        """Return the replies of the reachable hosts that have the same run, with the same settings and inputs.

        Args:
            only_some: Ask only those of `choose_hosts_to_ask`, because this poll is repeated all through the run.
        """
        lobbies = [each for each in self._access.reachable_hosts() if each.host not in except_ips]
        chosen = [each for each in lobbies if each.port]
        if only_some:
            chosen = choose_hosts_to_ask(chosen, self._last, next(self._turns))
        asked = {each: in_background(functools.partial(self._request_status, each), name="status") for each in chosen}
        results = {lobby: request.result() for lobby, request in asked.items()}
        answers = {lobby: reply for lobby, reply in results.items() if reply}
        unasked = {lobby: self._last[lobby] for lobby in lobbies if lobby in self._last and lobby not in asked}
        self._last = unasked | {lobby: each.status for lobby, each in answers.items()}
        replies = list(answers.values())
        self.unknown = sum(self._status_ports.get(each) != 0 for each in lobbies) - len(replies)
        joining = sum(status.state in (State.SEARCHING, State.JOINING) for status in self._last.values())
        self._record_arriving(joining + sum(not lobby.port for lobby in lobbies))
        return replies

    def _has_ended(self) -> bool:
        return self.status.state.has_ended

    def _record_arriving(self, count: int) -> None:
        if self._arrivals is None or count == self._arriving:
            return
        self._arriving = count
        with contextlib.suppress(OSError):
            if count:
                self._arrivals.write_text(str(count), encoding="ascii")
            else:
                self._arrivals.unlink()

    def serve_result(self, run: RunFolder) -> None:
        """Let other hosts download the last and the best snapshot, and the records. Damaged files are not offered."""
        self._serve(run, is_result=True)

    def serve_spares(self, run: RunFolder) -> None:
        """Offer the newest snapshot for as long as a spare asks for it. An offer stays until all have copied it."""
        steps = [each.step for each in self._last.values() if each.wants_snapshot]
        if self._result is not None and not any(step < served_step(self._result.shared) for step in steps):
            self._result.close()
            self._result = None
        if self._result is None and steps and min(steps) < stored_step(run):
            self._serve(run, is_result=False)

    def _serve(self, run: RunFolder, *, is_result: bool) -> None:
        with contextlib.suppress(TrainingKitError, OSError, IndexError):
            before = self._result
            served = list_served(run, is_result=is_result)
            self._result = DataServer(self._access.ip, served, copy=False, list_files=list_served_files)
            if before is not None:
                before.close()

    def close(self) -> None:
        """Stop answering."""
        self._record_arriving(0)
        for server in filter(None, (self._join_server, self._status_server, self._result)):
            server.close()

    def _answer(self, connection: socket.socket, _peer_ip: str) -> None:
        connection.settimeout(ANSWER_S)
        status = self.status  # It is read first, because a result is served before it is announced.
        server = self._result
        connection.sendall(_REPLY.dump_json(Reply(status, server and server.shared)) + b"\n")

    def _request_status(self, lobby: Address) -> Reply | None:
        with contextlib.suppress(OSError, ValueError, TrainingKitError):
            if lobby not in self._status_ports:
                self._status_ports[lobby] = self._find_status_port(lobby)
            if port := self._status_ports[lobby]:
                with connect(Address(lobby.host, port), timeout_s=ANSWER_S) as link, link.makefile("rb") as file:
                    return _REPLY.validate_json(file.readline(MAX_REPLY_BYTES))
        return None

    def _find_status_port(self, lobby: Address) -> int:
        """Return a host's status port, or 0 if it trains another run with the same relay or invitation file."""
        offer = self._access.offer_at(lobby, ANSWER_S)
        own = self._offer
        if (offer.launch_id, offer.fingerprint) == (own.launch_id, own.fingerprint):
            return offer.status_port
        what = "this run with other settings or inputs" if offer.launch_id == own.launch_id else "another run"
        print_line(
            f"Note: A host with this invitation trains {what}, so the hosts stay separate. To train together, "
            "stop one side with `trainingkit stop RUN`, and run `trainingkit join` there."
        )
        return 0


def fetch_result(reply: Reply, run: RunFolder) -> Path | None:
    """Download a finished run into this host's folder. Return the backup of this host's diverged steps, if any.

    Raises:
        TrainingKitError: If the download fails, which leaves the folder unchanged, or the folder cannot be written.
    """
    if reply.result is None or served_step(reply.result) != reply.status.step:
        raise ClusterError("The other host has no complete result.", next_step="Finish the run on this host.")
    copy = RunCopy(reply.result, run, show=_make_progress_printer())
    failpoint("result.copy")
    aside = copy.install()
    with run.written():
        outcome.clear(run)
        for rank in range(copy.world_size):
            outcome.Outcome(rank, "done", exitcodes.DONE, copy.step, pid=0).write(run)  # No process here has trained.
    return aside


def _make_progress_printer() -> ShowStatus:
    printed_at = time.monotonic()

    def show(status: Status) -> None:
        nonlocal printed_at
        if status.text and time.monotonic() > printed_at + PROGRESS_S:
            printed_at = time.monotonic()
            print_line(f"Downloading the result: {status.text}.")

    return show
