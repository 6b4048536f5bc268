"""Send changes to the shared paths between the launchers of a job. All of them pass through the first host.

    worker -> launcher   start                Catch up with the first host before the script runs.
                         broadcast, barrier   Return once all hosts have this host's changes.
                         read, overwrite      Fetch or remove the placeholder at a path. Reading a folder fetches all.
                         delete               The script is about to delete the placeholders at a path.
                         spawn                It is about to start a program that may copy any placeholder.
    joiner -> first      join                 Send me the outputs so far, and all later changes.
                         collect              My ranks have ended, so fetch what only I have.
    first -> joiner      outputs              These are the outputs so far.
    either way           changes, fetch       Apply these changes, or send these contents.

A rank enters a collective only after its changes have arrived. Without changes, nothing crosses the network.
"""

from __future__ import annotations

import contextlib
import json
import math
import socket
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

from pydantic import TypeAdapter

from trainingkit.cluster.channel import printable
from trainingkit.cluster.network import Address, ThreadedServer, listen
from trainingkit.core.gate import Gate
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes, format_names
from trainingkit.launch.sharing.connection import FLAG, Connection
from trainingkit.launch.sharing.local_copy import MAX_SENT_BYTES, NATIVELY_READ, LocalCopy, Moment
from trainingkit.launch.sharing.opening import EXCHANGE_VARIABLE, ExchangeOffer
from trainingkit.launch.sharing.placeholders import Placeholder
from trainingkit.launch.sharing.same_program import MARKERS_VARIABLE
from trainingkit.launch.sharing.script_files import digest_file
from trainingkit.launch.sharing.versions import Change, Stamp

FETCH_ATTEMPTS = 3
"""A file may change while it is sent."""
_REQUEST = TypeAdapter(tuple[str, str])
_CHANGE: TypeAdapter[Change | None] = TypeAdapter(Change | None)
_WANTED: TypeAdapter[tuple[str, str] | None] = TypeAdapter(tuple[str, str] | None)


class FileExchange:
    """One launcher's part in the exchange, for one start of the job.

    Args:
        roots: The local path of the project and of each other `--share` path, by name.
        first: The first host's `offer`, or None on that host.
        tracked: The files that git tracks, which no joining host may replace.
        max_bytes: The largest file that this host accepts.
    """

    def __init__(
        self,
        run: RunFolder,
        ip: str,
        roots: Mapping[str, Path],
        gate: Gate,
        *,
        first: ExchangeOffer | None = None,
        tracked: Collection[Path] = (),
        max_bytes: float = math.inf,
    ) -> None:
        self._first = first
        self._gate = gate
        self._max_bytes = max_bytes
        with run.written():
            self._copy = LocalCopy(run, roots, gate, None if first else tracked)
        self._addresses = {first.address.host: first.address} if first else {}
        self._peers: dict[str, Connection] = {}
        self._connections: set[Connection] = set()
        self._sending = threading.Lock()  # All hosts must see changes in the same order.
        self._fetching = threading.Lock()
        self._server = ThreadedServer(listen(Address(ip, 0)), self._serve, name="trainingkit-file-exchange")
        self.offer = ExchangeOffer(self._server.address, {name: str(path) for name, path in roots.items()})

    @property
    def warnings(self) -> list[str]:
        """What the users of all hosts should know, such as conflicts."""
        return list(self._copy.warnings)

    def find_wrong_read(self) -> str:
        """Describe a read that got zeros instead of a file's contents, or return "" if there was none."""
        with self._copy.lock:
            return self._copy.placeholders.find_wrong_read()

    def variables(self) -> dict[str, str]:
        """Return the environment variables of this host's workers."""
        offers = json.dumps([self.offer, self._first or self.offer])
        return {EXCHANGE_VARIABLE: offers, MARKERS_VARIABLE: str(self._copy.scratch)}

    def deliver(self) -> None:
        """Give the first host all that this host has written. Raise OSError if that fails."""
        if self._first is not None and self._peers:
            self._publish("end")
            with self._sending:
                self._peers[self._first.address.host].request("collect")

    def close(self) -> None:
        """End all transfers, and name the outputs that the first host lacks."""
        self._server.close()
        for connection in (*self._peers.values(), *self._connections):
            connection.close()
        missing = sorted(self._copy.placeholders.by_name)
        if missing and self._first is None:
            names = format_names(list(map(repr, missing)), 5)
            print_line(f"Note: These outputs are still on the hosts that wrote them: {names}.")
        self._copy.close()

    def _serve(self, accepted: socket.socket, ip: str) -> None:
        connection = Connection(accepted)
        self._connections.add(connection)
        try:
            while True:
                self._answer(connection, ip, *connection.read(_REQUEST))
                connection.write("")
        except (OSError, ValueError, LookupError) as error:
            connection.write(printable(f"{socket.gethostname()}: {error}")[:1000])
        finally:
            self._connections.discard(connection)
            connection.close()

    def _answer(self, connection: Connection, ip: str, kind: str, argument: str) -> None:
        actions: dict[str, Callable[[], None]] = {
            "changes": partial(self._receive_changes, connection, ip),
            "fetch": partial(self._send_wanted, connection),
        }
        if self._first is None:
            actions["join"] = lambda: self._admit(Address(ip, int(argument)))
            actions["collect"] = partial(self._collect_from, ip)
        else:
            actions["outputs"] = partial(self._receive_outputs, connection, ip)
        if ip == self.offer.address.host:
            actions |= {
                "start": self._join,
                "broadcast": partial(self._publish, "broadcast"),
                "barrier": partial(self._publish, "barrier"),
                "read": partial(self._fetch_path, Path(argument)),
                "overwrite": partial(self._prepare_overwrite, Path(argument)),
                "delete": partial(self._expect_deletion, Path(argument)),
                "spawn": self._expect_copies,
            }
        actions[kind]()

    def _join(self) -> None:
        with self._sending:
            if self._first is None or self._peers:
                return
            connection = Connection.to(self._first.address)
            self._peers[self._first.address.host] = connection
            connection.request("join", str(self.offer.address.port))
            self._fetch_names([name for name in list(self._copy.placeholders.by_name) if name.endswith(NATIVELY_READ)])

    def _admit(self, address: Address) -> None:
        connection = Connection.to(address)
        with self._sending:
            self._addresses[address.host] = address
            self._peers[address.host] = connection
            with self._copy.lock:
                outputs = self._copy.list_outputs()
            connection.write(["outputs", ""], *outputs, None)
            connection.await_answer()

    def _receive_outputs(self, connection: Connection, ip: str) -> None:
        outputs = list(connection.read_list(_CHANGE))
        with self._copy.lock:
            self._copy.reconcile(outputs, ip)

    def _publish(self, moment: Moment) -> None:
        with self._sending:
            self._fetch_moved()
            with self._copy.lock:
                changes = self._copy.collect(moment)
            self._send_changes(changes, list(self._peers.values()))

    def _fetch_moved(self) -> None:
        """Fetch the files that the script has moved or copied, before their holder deletes the old names."""
        with self._copy.lock:
            moved = self._copy.find_moved()
        for placeholder, names in moved.items():
            if self._download(placeholder.holder, {placeholder: names}):
                raise _unavailable(placeholder.change.name)

    def _send_changes(self, changes: Sequence[Change], peers: Sequence[Connection]) -> None:
        if not changes:
            return
        for peer in peers:
            peer.write(["changes", ""])
            for change in changes:
                peer.write(change)
                if change.has_contents:
                    peer.send_contents(self._prepare_sending(change.name), self._gate)
            peer.write(None)
        for peer in peers:
            peer.await_answer()

    def _prepare_sending(self, name: str) -> Path | None:
        with self._copy.lock:
            return self._copy.prepare_sending(name)

    def _receive_changes(self, connection: Connection, ip: str) -> None:
        if self._first is not None:
            self._apply_changes(connection, ip)
            return
        with self._sending:
            applied = self._apply_changes(connection, ip)
            self._send_changes(applied, [peer for host, peer in self._peers.items() if host != ip])

    def _apply_changes(self, connection: Connection, ip: str) -> list[Change]:
        applied = []
        for change in connection.read_list(_CHANGE):
            arrival = contextlib.nullcontext()
            if change.has_contents:
                arrival = connection.receiving_contents(self._copy.scratch, self._max_bytes)
            with arrival as contents, self._copy.lock:
                if self._copy.apply(change, contents, ip):
                    applied.append(change)
        return applied

    def _prepare_overwrite(self, path: Path) -> None:
        self._fetch_moved()
        with self._copy.lock:
            if placeholder := self._copy.placeholders.find(path):
                self._copy.prepare_overwrite(placeholder)

    def _expect_deletion(self, path: Path) -> None:
        with self._copy.lock:
            self._copy.placeholders.expect_deletion(path)

    def _expect_copies(self) -> None:
        with self._copy.lock:
            self._copy.placeholders.expect_copies()

    def _fetch_path(self, path: Path) -> None:
        self._fetch_moved()
        with self._copy.lock:
            names = self._copy.placeholders.names_at(path)
        self._fetch_names(names)

    def _collect_from(self, ip: str) -> None:
        self._fetch_moved()
        with self._copy.lock:
            placeholders = self._copy.placeholders.by_name
            names = [name for name, placeholder in placeholders.items() if placeholder.holder == ip]
        self._fetch_names(names)

    def _find_placeholders(self, names: Sequence[str]) -> dict[str, Placeholder]:
        copy = self._copy
        with copy.lock:
            known = {name: copy.placeholders.by_name[name] for name in names if name in copy.placeholders.by_name}
            return {name: known[name] for name in known if copy.placeholders.find(copy.paths.path(name))}

    def _fetch_names(self, names: Sequence[str]) -> None:
        """Replace any placeholders among these names with their contents."""
        for _ in range(FETCH_ATTEMPTS):
            if not self._find_placeholders(names):
                return
            with self._fetching:
                wanted = self._find_placeholders(names)
                for holder in {placeholder.holder for placeholder in wanted.values()}:
                    self._download(holder, {wanted[name]: [name] for name in wanted if wanted[name].holder == holder})
        for name in self._find_placeholders(names):
            raise _unavailable(name)

    def _download(self, holder: str, wanted: Mapping[Placeholder, Sequence[str]]) -> list[str]:
        """Fetch files to their present names, and return the names of those that were unavailable."""
        n_bytes = sum(placeholder.change.stamp.n_bytes for placeholder in wanted)
        if n_bytes > MAX_SENT_BYTES:
            names = format_names([repr(names[0]) for names in wanted.values()], 3)
            print_line(f"Fetching {names} ({format_bytes(n_bytes)}) from another host.")
        digests = {placeholder.change.name: self._digest_older(placeholder) for placeholder in wanted}
        unavailable = []
        with contextlib.closing(Connection.to(self._addresses[holder])) as connection:
            connection.write(["fetch", ""], *digests.items(), None)
            connection.await_answer()
            for placeholder, names in wanted.items():
                is_equal = connection.read(FLAG) and bool(digests[placeholder.change.name])
                with connection.receiving_contents(self._copy.scratch, self._max_bytes) as contents, self._copy.lock:
                    if is_equal or contents is not None:
                        self._copy.fill(placeholder, names, contents)
                    else:
                        unavailable.extend(names)
            connection.await_answer()
        return unavailable

    def _digest_older(self, placeholder: Placeholder) -> str:
        """Return the digest of this host's version if it may be equal, as when each host has downloaded a dataset."""
        path = self._copy.paths.path(placeholder.change.name)
        if placeholder.stand_in != path or Stamp.of(path).n_bytes != placeholder.change.stamp.n_bytes:
            return ""
        with self._copy.lock:
            if not self._copy.may_compare(placeholder.change.name):
                return ""
            self._copy.allow_reading(placeholder)
        return digest_file(path)

    def _send_wanted(self, connection: Connection) -> None:
        wanted = list(connection.read_list(_WANTED))
        if self._first is None:
            self._fetch_moved()
            self._fetch_names([name for name, _ in wanted])
        connection.write("")
        for name, digest in wanted:
            path = self._prepare_sending(name)
            is_equal = bool(digest) and path is not None and digest_file(path) == digest
            connection.write(is_equal)
            connection.send_contents(None if is_equal else path, self._gate)


def _unavailable(name: str) -> OSError:
    return OSError(f"{name!r} cannot be fetched, because the host that wrote it has removed it or keeps changing it.")
