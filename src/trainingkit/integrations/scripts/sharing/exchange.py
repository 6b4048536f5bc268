"""Send changes to the shared paths between the launchers of a job. The first host puts all of them in one order.

    worker -> launcher   start                Catch up with the first host before the script runs.
                         broadcast, barrier   Return once all hosts have this host's changes.
                         prepare              The script is about to read, overwrite, replace, move or delete a path.
    joiner -> first      join                 Send me the manifest, and all later changes.
                         sync                 Ask me for my changes.
                         passed               I have sent all changes before this clock.
                         collect              Fetch what only I have, without delay.
    first -> joiner      propose              Send your changes.
                         changes, manifest    Apply these versions. A manifest lists all of them.
                         digest, delivered    Hash this file, or note that I have fetched it.
    either way           fetch                Send a range of this file.

A rank enters a collective only after its changes have arrived. Without changes, nothing crosses the network.
"""

from __future__ import annotations

import abc
import contextlib
import errno
import json
import math
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from trainingkit.cluster.channel import printable
from trainingkit.cluster.network import Address, ThreadedServer, listen
from trainingkit.cluster.tunnel.local import agent_for
from trainingkit.core.logging import print_line
from trainingkit.core.units import format_bytes, format_names
from trainingkit.integrations.scripts.sharing.connection import TEXT, Connection
from trainingkit.integrations.scripts.sharing.first_copy import FirstCopy
from trainingkit.integrations.scripts.sharing.joined_copy import JoinedCopy
from trainingkit.integrations.scripts.sharing.local_copy import NATIVELY_READ, LocalCopy, Moment, in_order
from trainingkit.integrations.scripts.sharing.opening import EXCHANGE_VARIABLE, ExchangeOffer
from trainingkit.integrations.scripts.sharing.same_program import MARKERS_VARIABLE
from trainingkit.integrations.scripts.sharing.script_files import digest_file
from trainingkit.launch.sharing.versions import SMALL_BYTES, Change, Stamp, Stored

BACKGROUND_S = 0.5
PIECE_BYTES = 1 << 20
"""The first piece of a background copy. Later ones follow the link's rate."""
PIECE_S = 0.4
SHARED_PIECE_S = 0.04
"""How long a piece may occupy a link that training uses. A step's message waits for at most one piece."""
MAX_OVERHEAD = 1.1
"""If a host sends more than this per byte of a piece, training is using the link too."""
YIELD_FACTOR = 4
"""After a piece that has shared the link with training, a background copy pauses this many times as long."""
MAX_START_BYTES = 16 << 20
"""How much of earlier jobs' small outputs a host receives before the script starts."""
FETCH_ATTEMPTS = 3
"""A file may change while it is sent."""
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_REQUEST = TypeAdapter(tuple[str, list[Any]])
_CHANGE: TypeAdapter[Change | None] = TypeAdapter(Change | None)
_NAME: TypeAdapter[str | None] = TypeAdapter(str | None)
_PIECE = TypeAdapter(tuple[Stamp, int])

Actions = dict[str, Callable[..., None]]


class FileExchange[Copy: LocalCopy](abc.ABC):
    """One launcher's part in the exchange, for one start of the job.

    Args:
        first: The first host's `offer`, or None on that host.
        max_bytes: The largest file that this host accepts.
    """

    def __init__(self, copy: Copy, ip: str, first: ExchangeOffer | None, max_bytes: float = math.inf) -> None:
        self._copy = copy
        self._max_bytes = max_bytes
        self._connections: set[Connection] = set()
        self._publishing = threading.Lock()
        self._fetching = threading.Lock()
        self._waiting = threading.Lock()
        self._urgent = threading.Event()
        self._closing = threading.Event()
        self._server = ThreadedServer(listen(Address(ip, 0)), self._serve, name="trainingkit-file-exchange")
        roots = {name: str(path) for name, path in copy.paths.roots.items()}
        self.offer = ExchangeOffer(self._server.address, roots, uuid.uuid4().hex, copy.manifest.last_start)
        self._first = first or self.offer
        threading.Thread(target=self._keep_copying, name="trainingkit-file-copies", daemon=True).start()

    @property
    def warnings(self) -> list[str]:
        """What the users of all hosts should know, such as conflicts."""
        return list(self._copy.warnings)

    @property
    def unfetched(self) -> list[str]:
        """The names of this host's placeholders."""
        return sorted(self._copy.remote)

    def variables(self) -> dict[str, str]:
        """Return the environment variables of this host's workers."""
        return {EXCHANGE_VARIABLE: json.dumps([self.offer, self._first]), MARKERS_VARIABLE: str(self._copy.scratch)}

    @abc.abstractmethod
    def copy_in_background(self) -> None:
        """Move the joining hosts' outputs toward the first host. A thread calls this regularly."""

    def close(self) -> None:
        """End all transfers."""
        self._closing.set()
        self._urgent.set()
        self._server.close()
        for connection in list(self._connections):
            connection.close()
        self._copy.close()

    @abc.abstractmethod
    def _host_actions(self, connection: Connection, ip: str) -> Actions: ...

    @abc.abstractmethod
    def _start(self) -> None: ...

    @abc.abstractmethod
    def _publish(self, moment: Moment) -> None: ...

    @abc.abstractmethod
    def _prepare_change(self, action: str, names: list[str], clock: int) -> None: ...

    def _keep_copying(self) -> None:
        pause_s = BACKGROUND_S
        while not self._closing.wait(pause_s):
            pause_s = min(2 * pause_s, 60.0)
            with contextlib.suppress(OSError, ValueError):  # A barrier or the delivery reports persistent errors.
                self.copy_in_background()
                pause_s = BACKGROUND_S

    @contextlib.contextmanager
    def _locked(self) -> Iterator[Copy]:
        with self._copy.lock:
            if self._closing.is_set():
                raise ConnectionError("the job has ended")
            yield self._copy

    def _connect(self, address: Address) -> Connection:
        connection = Connection.to(address)
        self._connections.add(connection)
        return connection

    @contextlib.contextmanager
    def _using(self, connection: Connection) -> Iterator[Connection]:
        self._connections.add(connection)
        try:
            yield connection
        finally:
            self._connections.discard(connection)
            connection.close()

    def _serve(self, accepted: socket.socket, ip: str) -> None:
        with self._using(Connection(accepted)) as connection:
            actions = self._host_actions(connection, ip) | {"fetch": partial(self._send_piece, connection)}
            if ip == self.offer.address.host:
                actions |= {moment: partial(self._publish, moment) for moment in ("broadcast", "barrier")}
                actions |= {"start": self._start, "prepare": self._prepare}
            try:
                while True:
                    kind, arguments = connection.read(_REQUEST)
                    actions[kind](*arguments)
                    connection.write("")
            except (OSError, ValueError, LookupError, TypeError) as error:
                connection.write(printable(f"{socket.gethostname()}: {error}")[:1000])

    def _prepare(self, action: str, path: str, clock: int, target: str = "") -> None:
        self._fetch_moved()
        if action == "read":
            with self._locked() as copy:
                copy.identify_written()
            if not copy.remote:
                return
        names = self._copy.names_at(Path(path))
        if action in ("read", "move"):
            self._fetch(names)
        if action == "move":
            with self._locked() as copy:
                copy.claim_moved(names, Path(path), Path(target), clock)
        if action != "read":
            self._prepare_change(action, names, clock)

    def _send_changes(self, connection: Connection, changes: Iterable[Change]) -> None:
        copy = self._copy
        for change in changes:
            connection.write(change)
            if change.offset is not None:
                span = (change.offset, change.stamp.n_bytes)
                is_intact = partial(copy.holds, change.name, change)
                connection.send_contents(copy.plain_path(change.name), span, copy.gate, is_intact)
        connection.write(None)

    def _receive_changes(self, connection: Connection) -> Iterator[tuple[Change, Path | None]]:
        """Yield each change with its contents, unless those were not sent, have changed, or do not fit on the disk."""
        for change in connection.read_list(_CHANGE):
            if change.offset is None:
                yield change, None
                continue
            with self._arriving(change.stamp) as contents:
                is_intact = False
                try:
                    is_intact = connection.receive_contents(contents, change.stamp.n_bytes - change.offset)
                except OSError as error:
                    if error.errno not in _NO_SPACE:
                        raise
                    contents.unlink(missing_ok=True)
                    if change.offset or change.mode == "append":
                        raise
                yield change, contents if is_intact and change.stamp.kind == "file" else None

    @contextlib.contextmanager
    def _arriving(self, stamp: Stamp) -> Iterator[Path]:
        self._check_size(stamp)
        path = self._copy.scratch / f".{uuid.uuid4().hex}.partial"
        try:
            yield path
        finally:
            path.unlink(missing_ok=True)

    def _check_size(self, stamp: Stamp) -> None:
        if stamp.n_bytes > self._max_bytes:
            raise OSError(f"A file of {format_bytes(stamp.n_bytes)} exceeds --max-data")

    def _fetch_moved(self) -> None:
        """Fetch the files whose placeholders another program has moved, before their holder deletes the old names."""
        if not self._copy.remote:
            return
        with self._locked() as copy:
            names = set(copy.find_moved().values())
        self._fetch(names)

    def _fetch(self, names: Iterable[str]) -> None:
        """Replace any placeholders among these names with their contents, at the link's full rate."""
        names = [name for name in names if name in self._copy.remote]
        if not names:
            return
        n_bytes = sum(self._copy.manifest[name].stamp.n_bytes for name in names)
        if n_bytes > SMALL_BYTES:
            print_line(
                f"Fetching {format_names(list(map(repr, names)), 3)} ({format_bytes(n_bytes)}) from another host."
            )
        with self._waiting, contextlib.ExitStack() as stack:
            self._urgent.set()
            stack.callback(self._urgent.clear)
            for name in names:
                if not any(self._download(name, takes_newer=True) for _ in range(FETCH_ATTEMPTS)):
                    raise OSError(f"{name!r} cannot be fetched. It was removed, keeps changing, or holds a credential.")

    def _download(self, name: str, *, takes_newer: bool) -> bool:
        """Fetch one file, and return whether its placeholder is gone."""
        with self._fetching:
            with self._locked() as copy:
                holder = copy.remote.get(name)
                wanted = copy.manifest[name]
            if holder is None:
                return True
            with self._using(Connection.to(holder)) as connection, self._arriving(wanted.stamp) as contents:
                stamp = self._receive_pieces(connection, name, contents, None if takes_newer else wanted.stamp)
                with self._locked() as copy:
                    if stamp is None or name not in copy.remote or copy.manifest[name] != wanted:
                        return name not in copy.remote
                    copy.fill(name, contents, stamp)
                if holder != self._first.address:
                    connection.request("delivered", name, wanted.version)
        return True

    def _receive_pieces(self, connection: Connection, name: str, contents: Path, wanted: Stamp | None) -> Stamp | None:
        """Receive a file, and return its stamp unless it has changed. While nobody waits for it, yield to training."""
        offset = 0
        expected_bytes = math.inf
        piece_bytes = PIECE_BYTES
        piece_s = PIECE_S
        while True:
            limit = sys.maxsize if self._urgent.is_set() else offset + piece_bytes
            connection.request("fetch", name, offset, limit)
            stamp, sent_bytes = connection.read(_PIECE)
            began_at = time.monotonic()
            self._check_size(stamp)
            if stamp.kind != "file" or wanted not in (None, stamp):
                return None
            if not connection.receive_contents(contents, min(limit, stamp.n_bytes) - offset):
                return None
            connection.await_answer()
            if limit >= stamp.n_bytes:
                return stamp
            elapsed_s = time.monotonic() - began_at
            if sent_bytes > expected_bytes:
                piece_s = SHARED_PIECE_S
                self._urgent.wait(YIELD_FACTOR * elapsed_s)
            wanted = stamp
            offset = limit
            expected_bytes = sent_bytes + MAX_OVERHEAD * piece_bytes
            growth = piece_s / max(elapsed_s, piece_s / 2)
            piece_bytes = max(PIECE_BYTES // 16, int(growth * piece_bytes))

    def _send_piece(self, connection: Connection, name: str, offset: int, limit: int) -> None:
        if self._first is self.offer:
            self._fetch([name])
        with self._locked() as copy:
            stored = copy.manifest[name]
            path = copy.plain_path(name) if stored.stamp.kind == "file" else None
            if path is None or not copy.holds(name, stored):
                stored = Stored(Stamp.of(path) if path else Stamp())
        agent = agent_for(self.offer.address.host)
        connection.write("", [stored.stamp, agent.state(timeout_s=60.0).sent_bytes if agent else 0])
        span = (offset, min(limit, stored.stamp.n_bytes))
        connection.send_contents(path, span, copy.gate, partial(copy.holds, name, stored))


@dataclass
class _Peer:
    """A joining host, the versions that it was sent, and the clock before which it has sent all changes."""

    connection: Connection
    known: dict[str, Change] = field(default_factory=dict)
    passed: int = 0


class FirstExchange(FileExchange[FirstCopy]):
    """The first host's part."""

    def __init__(self, copy: FirstCopy, ip: str) -> None:
        self._peers: dict[Address, _Peer] = {}
        self._ordering = threading.Lock()
        self._expected_hosts = 0
        self._started: set[Address] = set()
        self._have_all_started = threading.Event()
        super().__init__(copy, ip, None)

    def copy_in_background(self) -> None:
        """Fetch the joining hosts' files, and delete the checkpoints that they supersede."""
        with self._ordering:  # Their writers have then heard the answers.
            names = list(self._copy.remote)
        for name in names:
            self._release()
            self._download(name, takes_newer=False)
        self._release()

    def expect_hosts(self, count: int) -> None:
        """Let this host's script start only when this many others have its files, and it has theirs."""
        self._expected_hosts = count

    def finish(self) -> None:
        """Note that all ranks have finished, so that no part of a checkpoint is still to be written."""
        with self._locked() as copy, contextlib.suppress(OSError):
            copy.collect("end")
            copy.history.release(math.inf)

    def close(self) -> None:
        """End all transfers, and name the outputs that this host lacks."""
        if self.unfetched:
            names = format_names(list(map(repr, self.unfetched)), 5)
            print_line(f"Note: These outputs are still on the hosts that wrote them: {names}.")
        super().close()
        self._have_all_started.set()

    def _release(self) -> None:
        with self._locked() as copy:
            clock = copy.claims.clock
            copy.collect("background")
            if clock:
                copy.history.limit_writers(1 + len(self._peers))
            copy.history.release(min([clock, *(peer.passed for peer in self._peers.values())]))

    def _host_actions(self, connection: Connection, ip: str) -> Actions:
        return {
            "join": lambda port: self._admit(Address(ip, port)),
            "sync": lambda port, moment: self._sync(Address(ip, port), moment),
            "passed": lambda port, clock: self._note_clock(Address(ip, port), int(clock)),
            "collect": lambda port: self._collect_from(Address(ip, port)),
        }

    def _note_clock(self, address: Address, clock: int) -> None:
        self._peers[address].passed = clock
        self._started.add(address)
        if len(self._started) >= self._expected_hosts:
            self._have_all_started.set()

    def _collect_from(self, address: Address) -> None:
        self._fetch_moved()
        with self._locked() as copy:
            copy.collect("background")
            names = [name for name, holder in copy.remote.items() if holder == address]
        self._fetch(names)

    def _start(self) -> None:
        if self._expected_hosts:
            self._have_all_started.wait()
        self._publish("barrier")

    def _admit(self, address: Address) -> None:
        peer = _Peer(self._connect(address))
        with self._ordering:
            with self._locked() as copy:
                self._peers[address] = peer
                copy.manifest.record_start(self.offer.start)
                copy.collect("barrier")
                names = [name for name, stored in copy.manifest.items() if stored.version and copy.paths.admits(name)]
                changes = {name: copy.current(name) for name in names}
            listed = [change._replace(offset=None, bases=()) for change in changes.values()]
            lacking = [changes[name] for name in self._push(peer, listed, "manifest") if changes[name].offset == 0]
            budget = MAX_START_BYTES
            sent = []
            for change in sorted(lacking, key=lambda change: change.stamp.n_bytes):
                budget -= change.stamp.n_bytes
                if budget >= 0 or change.name.endswith(NATIVELY_READ):
                    sent.append(change)
            self._push(peer, sent)

    def _publish(self, moment: Moment) -> None:
        with self._publishing:
            self._fetch_moved()
            with self._locked() as copy:
                copy.collect(moment)
                names = list(copy.unsent)
            if names:
                with self._ordering:
                    self._spread(names)

    def _spread(self, names: Sequence[str]) -> None:
        """Send the current versions of these names to the hosts that lack them."""
        with self._locked() as copy:
            unsent = {name: copy.unsent[name] for name in names if name in copy.unsent}
        for peer in list(self._peers.values()):
            with self._locked() as copy:
                changes = [copy.current(name, peer.known.get(name)) for name in unsent]
            self._push(peer, [change for change in changes if change.differs_from(peer.known.get(change.name))])
        with self._locked() as copy:
            copy.mark_sent(unsent)

    def _push(self, peer: _Peer, changes: list[Change], kind: str = "changes") -> list[str]:
        """Send changes, and return the names for which the host now has placeholders."""
        if not changes and kind == "changes":
            return []
        peer.connection.write([kind, []])
        self._send_changes(peer.connection, in_order(changes))
        peer.connection.await_answer()
        lacking = list(peer.connection.read_list(_NAME))
        peer.connection.await_answer()
        peer.known.update((change.name, change) for change in changes if change.answer != "deferred")
        return lacking

    def _sync(self, address: Address, moment: Moment) -> None:
        peer = self._peers[address]
        with self._ordering:
            peer.connection.write(["propose", []])
            judged = []
            for change, contents in self._receive_changes(peer.connection):
                with self._locked() as copy:
                    judged.append((change, copy.resolve_proposal(change, contents, address, moment)))
            peer.connection.await_answer()
            answers = [self._accept_if_equal(peer, change, answer) for change, answer in judged]
            self._push(peer, answers)
            self._fetch(list(self._copy.held))
            if moment != "end":
                self._spread([answer.name for answer in answers if answer.answer != "deferred"])

    def _accept_if_equal(self, peer: _Peer, change: Change, answer: Change) -> Change:
        """Spare the transfer of a large file that both hosts have, as when each has downloaded a dataset."""
        path = self._copy.plain_path(change.name)
        if answer.answer != "refused" or path is None or not change.digest or change.digest != answer.digest:
            return answer
        peer.connection.write(["digest", [change.name]])
        is_equal = digest_file(path) == peer.connection.read(TEXT)
        peer.connection.await_answer()
        return answer._replace(answer="taken", offset=None, needs_backup=False) if is_equal else answer

    def _prepare_change(self, action: str, names: list[str], clock: int) -> None:
        if action == "delete":  # Otherwise a slow link might never complete a checkpoint.
            with contextlib.suppress(OSError):
                self._fetch(names)
        with self._locked() as copy:
            copy.prepare(action, names, clock)


class JoinedExchange(FileExchange[JoinedCopy]):
    """A joining host's part."""

    def __init__(self, copy: JoinedCopy, ip: str, first: ExchangeOffer, max_bytes: float = math.inf) -> None:
        self._requests: Connection | None = None
        self._clock_reports: Connection | None = None
        self._passed = 0
        self._failure: OSError | None = None
        super().__init__(copy, ip, first, max_bytes)

    def copy_in_background(self) -> None:
        """Propose the closed files. Before the ranks have met, each host may still be preparing its own data."""
        with self._locked() as copy:
            clock = copy.find_passed()
        if clock:
            self._publish("background")
        if clock > self._passed:
            self._clock_reports = self._clock_reports or self._connect(self._first.address)
            self._clock_reports.request("passed", self.offer.address.port, clock)
            self._passed = clock

    def deliver(self, moment: Moment = "end") -> None:
        """Give the first host all that this host has written. Raise OSError if that fails."""
        if self._requests is None:
            return
        try:
            self._publish(moment)
        finally:
            with self._using(Connection.to(self._first.address)) as connection:
                connection.request("collect", self.offer.address.port)

    def _host_actions(self, connection: Connection, ip: str) -> Actions:
        if ip != self._first.address.host:
            return {}
        return {
            "propose": partial(self._propose, connection),
            "changes": partial(self._apply, connection, is_manifest=False),
            "manifest": partial(self._apply, connection, is_manifest=True),
            "digest": lambda name: connection.write(digest_file(self._copy.plain_path(name) or "")),
            "delivered": self._confirm_delivery,
        }

    def _start(self) -> None:
        with self._publishing:
            if self._requests is None:
                self._requests = self._connect(self._first.address)
                self._requests.request("join", self.offer.address.port)
                self._copy.manifest.record_start(self._first.start)
        self._publish("barrier")
        with self._publishing:
            self._requests.request("passed", self.offer.address.port, self._passed)

    def _publish(self, moment: Moment) -> None:
        with self._publishing:
            if self._failure is not None:
                raise self._failure
            self._fetch_moved()
            with self._locked() as copy:
                has_changes = copy.collect(moment)
            if has_changes and self._requests is not None:
                try:
                    self._requests.request("sync", self.offer.address.port, moment)
                except OSError as error:
                    self._failure = error  # The hosts' files may differ from now on.
                    self._copy.warnings.append(f"This host's outputs are no longer copied: {error}")
                    raise

    def _propose(self, connection: Connection) -> None:
        with self._locked() as copy:
            changes = copy.propose()
        self._send_changes(connection, changes)

    def _apply(self, connection: Connection, *, is_manifest: bool) -> None:
        names = set()
        for change, contents in self._receive_changes(connection):
            names.add(change.name)
            with self._locked() as copy:
                copy.apply(change, contents, self._first.address)
        self._fetch(list(self._copy.held))
        with self._locked() as copy:
            if is_manifest:
                copy.drop_unlisted(names, self._first.address)
            lacking = names & copy.remote.keys()
        connection.write("", *lacking, None)

    def _confirm_delivery(self, name: str, version: str) -> None:
        with self._locked() as copy:
            copy.confirm_delivery(name, version)

    def _prepare_change(self, action: str, names: list[str], clock: int) -> None:
        with self._locked() as copy:
            copy.poll()
            needed = [name for name in names if copy.is_needed(name, clock)]
        if needed:
            print_line(f"Waiting until the first host has {needed[0]!r}. To avoid this pause, save less often.")
            with contextlib.suppress(OSError):
                self.deliver("background")
        with self._locked() as copy:
            for name in names:
                copy.expect_change(name, action)
