"""Identify the live processes of a job in a store that may still hold the keys of dead ones.

An elastic launcher can keep its store across restarts, and its restart count differs between hosts (PyTorch issue
135712). Rank 0 therefore holds a roll call, in which each process has a unique token:

    rank r     Writes its token, answers any roll call that lists it, and waits until that call is complete.
    rank 0     Starts a new roll call whenever a token changes, and marks it complete once all ranks have answered.

A roll call that lists a dead process never completes. It is replaced when the new process writes its token.
"""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Callable, Iterator

from trainingkit.cluster.torchprivate import Store

POLL_S = (0.02, 0.5)
"""The initial and maximum interval between polls of the store."""

Missing = Callable[[list[int]], Exception]


def join_round(store: Store, rank: int, world_size: int, *, deadline_s: float, missing: Missing) -> str:
    """Wait for all ranks, and return a name that is unique to this round.

    Args:
        deadline_s: How long to wait.
        missing: Builds the exception to raise from the list of missing ranks.
    """
    token = uuid.uuid4().hex
    store.set(f"here/{rank}", token)
    looks = _poll_until_deadline(deadline_s)
    name = _lead(store, token, world_size, looks) if rank == 0 else _follow(store, token, rank, looks)
    if name is None:
        raise missing(_find_absent_ranks(store, world_size))
    return name


def _lead(store: Store, token: str, world_size: int, looks: Iterator[None]) -> str | None:
    keys = [f"here/{rank}" for rank in range(world_size)]
    called: list[str] = []
    name = ""
    for _ in looks:
        if not store.check(keys):
            continue
        tokens = [value.decode() for value in store.multi_get(keys)]
        if tokens != called:
            called, name = tokens, uuid.uuid4().hex
            store.set("roll", json.dumps({"name": name, "tokens": tokens}))
            store.set(f"{name}/answer/0", token)
        if store.check([f"{name}/answer/{rank}" for rank in range(world_size)]):
            store.set(f"{name}/complete", "1")
            return name
    return None


def _follow(store: Store, token: str, rank: int, looks: Iterator[None]) -> str | None:
    for _ in looks:
        if not store.check(["roll"]):
            continue
        roll = json.loads(store.get("roll"))
        if rank >= len(roll["tokens"]) or roll["tokens"][rank] != token:
            continue
        store.set(f"{roll['name']}/answer/{rank}", token)
        if store.check([f"{roll['name']}/complete"]):
            return roll["name"]
    return None


def _poll_until_deadline(deadline_s: float) -> Iterator[None]:
    end = time.monotonic() + deadline_s
    pause, longest = POLL_S
    yield
    while time.monotonic() < end:
        time.sleep(pause)
        pause = min(longest, 1.5 * pause)
        yield


def _find_absent_ranks(store: Store, world_size: int) -> list[int]:
    """Return the ranks that wrote no token or, if all did, those that did not answer the latest roll call."""
    ranks = range(world_size)
    silent = [rank for rank in ranks if not store.check([f"here/{rank}"])]
    if silent or not store.check(["roll"]):
        return silent or list(ranks)
    name = json.loads(store.get("roll"))["name"]
    return [rank for rank in ranks if not store.check([f"{name}/answer/{rank}"])] or list(ranks)
