"""Connect several Gloo backends at once, so that together they take two round trips.

Gloo publishes a backend's address in a store, reads the other ranks' addresses with two round trips each, and then
connects to one rank after another. Here each backend is constructed on a thread of its own, with a store that lives in
this process. Once all of them have published their addresses, the ranks exchange these in a single message.
"""

from __future__ import annotations

import base64
import hashlib
import json
import threading
import zlib
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial

from torch.distributed import ProcessGroup

from trainingkit.cluster.network import connect_detached_group, open_sockets
from trainingkit.compat.distributed import Store
from trainingkit.core.background import in_background

MAX_ADDRESS_BYTES = 1 << 20

AllGather = Callable[[str], Sequence[str]]
"""Takes this rank's text, and returns the texts of all ranks."""


class GlooBatch:
    """Starts connecting `count` Gloo backends of all ranks. Every rank must create one with the same count.

    Keep this object for as long as the backends, which may read from its stores later.

    Args:
        all_gather: Called from a background thread, equally often on all ranks.
        subgroups: The ranks of each further backend, which include `rank`. All of those ranks must list it.

    Attributes:
        backends: The future of each backend, in the same order on all ranks.
        members: The ranks of each backend.
        earlier_sockets: The sockets that this process had before.
    """

    def __init__(
        self,
        count: int,
        rank: int,
        ranks: int,
        all_gather: AllGather,
        *,
        timeout_s: float,
        subgroups: Sequence[Sequence[int]] = (),
    ) -> None:
        self.earlier_sockets = open_sockets()
        self.members = [tuple(range(ranks))] * count + [tuple(group) for group in subgroups]
        table = _AddressTable(len(self.members), all_gather)
        self._stores = [_AddressStore(table, name) for name in _name_backends(self.members)]

        def connect(store: Store, members: tuple[int, ...]) -> ProcessGroup:
            try:
                own = members.index(rank)
                return connect_detached_group(store, own, len(members), connect_s=timeout_s, timeout_s=timeout_s)
            except threading.BrokenBarrierError:
                raise RuntimeError("Another process group of the batch could not be connected") from table.error
            except BaseException as error:
                table.fail(error)
                raise

        self.backends: list[Future[ProcessGroup]] = [
            in_background(partial(connect, store, members), name="gloo-connect")
            for store, members in zip(self._stores, self.members, strict=True)
        ]


def _name_backends(members: Sequence[tuple[int, ...]]) -> list[str]:
    """Return a short name for each backend, which is the same on all of its ranks."""
    names = []
    for number, ranks in enumerate(members):
        digest = hashlib.sha256(str(ranks).encode()).hexdigest()[:12]
        names.append(f"{digest}-{members[:number].count(ranks)}")
    return names


class _AddressTable:
    """The addresses that the Gloo backends of all ranks have published, by store key."""

    def __init__(self, count: int, all_gather: AllGather) -> None:
        self.values: dict[str, str] = {}
        self.error: BaseException | None = None
        self._unsent: dict[str, str] = {}
        self._all_gather = all_gather
        self._barrier = threading.Barrier(max(1, count), action=self._exchange)

    def publish(self, key: str, value: bytes) -> None:
        """Wait until every backend of every rank has published its next value."""
        self._unsent[key] = base64.b64encode(value).decode()
        self._barrier.wait()

    def fail(self, error: BaseException) -> None:
        """Release the threads that wait for a backend which has failed."""
        self.error = self.error or error
        self._barrier.abort()

    def _exchange(self) -> None:
        own, self._unsent = self._unsent, {}
        for text in self._all_gather(base64.b64encode(zlib.compress(json.dumps(own).encode())).decode()):
            self.values |= json.loads(zlib.decompressobj().decompress(base64.b64decode(text), MAX_ADDRESS_BYTES))


class _AddressStore(Store):
    """One Gloo backend's store, backed by an `_AddressTable`. `set` is a collective, so reads never have to wait."""

    def __init__(self, table: _AddressTable, prefix: str) -> None:
        super().__init__()
        self._table = table
        self._prefix = prefix

    def set(self, key: str, value: str | bytes) -> None:
        self._table.publish(f"{self._prefix}/{key}", value.encode() if isinstance(value, str) else value)

    def get(self, key: str) -> bytes:
        if (value := self._table.values.get(f"{self._prefix}/{key}")) is None:
            raise RuntimeError(f"No rank has published the address {key}. Check that GLOO_SOCKET_IFNAME is the same.")
        return base64.b64decode(value)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        return [self.get(key) for key in keys]

    def wait(self, *_keys_and_timeout: object, **_settings: object) -> None:
        pass
