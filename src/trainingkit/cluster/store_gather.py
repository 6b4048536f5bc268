"""Gather one text from every rank through the job's store, before or beside the process groups."""

from __future__ import annotations

import datetime
import json
import zlib
from typing import Any

from trainingkit.cluster import network
from trainingkit.compat.distributed import Store


def gather_in_store(
    store: Store, key: str, value: str, rank: int, ranks: int, *, timeout: datetime.timedelta | None = None
) -> list[str]:
    """Return every rank's `value` in rank order. All ranks must call this, with a key that is new in this store.

    If every rank of a large job read all keys, the store would serve the square of their number. Rank 0 therefore reads
    them and publishes one compressed list, at the cost of one more round trip.

    Args:
        timeout: How long to wait for the other ranks. By default, it is the store's timeout.
    """

    def read(keys: list[str]) -> list[bytes]:
        if timeout is not None:
            store.wait(keys, timeout)
        return store.multi_get(keys)

    store.set(f"{key}/{rank}", value)
    is_large = ranks > network.MAX_SMALL_GROUP
    if is_large and rank != 0:
        return json.loads(zlib.decompress(read([f"{key}/all"])[0]))
    values = [each.decode() for each in read([f"{key}/{each}" for each in range(ranks)])]
    if is_large:
        packed: Any = zlib.compress(json.dumps(values).encode())
        store.set(f"{key}/all", packed)
    return values
