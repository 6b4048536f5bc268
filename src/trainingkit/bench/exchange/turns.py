"""Time two flat exchanges and a hierarchical one in a lab, each with its own communicators and residuals.

The lab's hosts share one clock, so a trial starts at an agreed time and ends when the last rank has its result.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from queue import SimpleQueue
from typing import Any

import torch.distributed as dist

from trainingkit.bench.exchange.footprint import Gradients, build, commit, layouts
from trainingkit.bench.exchange.spec import FLAT, HIERARCHICAL, TWIN, Task
from trainingkit.bench.paired import Plan, Turns, measure
from trainingkit.cluster.islands import Islands
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.cluster.probe.collectives import probe_islands
from trainingkit.codec import Codec
from trainingkit.exchange import EXCHANGES
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.queue import OrderedQueue

LEAD_S = 0.05


class Contender:
    """One exchange algorithm with its buffers on this rank."""

    def __init__(self, exchange: str, islands: Islands, task: Task, group: dist.ProcessGroup) -> None:
        self._group = group
        codec = Codec(task.codec)
        self._communicators = _communicators(exchange, islands, dist.get_rank(group))
        bucket_layouts = layouts(exchange, self._communicators, codec, task.buckets)
        self._gradients = Gradients(task.buckets, [each.padded for each in bucket_layouts], seed=dist.get_rank(group))
        self._rounds = build(exchange, self._communicators, codec, bucket_layouts, self._gradients)
        self._queue = OrderedQueue(exchange, stages=len(self._communicators) + 1)

    def turn(self) -> float:
        """Exchange all buckets once, and return the slowest rank's time."""
        self._gradients.fill()
        begin_s = max_over_ranks(self._group, time.monotonic() + LEAD_S)[0]
        time.sleep(max(0.0, begin_s - time.monotonic()))
        ended: SimpleQueue[BaseException | None] = SimpleQueue()
        for each in self._rounds:
            self._queue.put(each.stages, ended.put)
        for _ in self._rounds:
            error = ended.get()
            if error is not None:
                raise error
        seconds = max_over_ranks(self._group, time.monotonic())[0] - begin_s
        commit(self._rounds)
        return seconds

    def sent_bytes(self) -> int:
        """Return the total bytes that this rank has sent."""
        return sum(each.sent_bytes for each in self._communicators)

    def close(self) -> None:
        """Stop the exchange's threads."""
        self._queue.close()


def take_turns(task: Task, group: dist.ProcessGroup, keep: Callable[[dict[str, Any]], None]) -> dict[str, Any]:
    """Detect the islands, run all trials, and return both as JSON values. All ranks must call this.

    Args:
        keep: Receives the partial result after each round, in case the benchmark is interrupted.
    """
    before_s = time.monotonic()
    probed = probe_islands(group)
    probe_s = max_over_ranks(group, time.monotonic() - before_s)[0]
    islands = Islands.from_groups(task.islands)
    flat = Islands.flat(task.ranks)
    Codec(task.codec).warm()
    contenders = {
        FLAT: Contender(FLAT, flat, task, group),
        TWIN: Contender(FLAT, flat, task, group),
        HIERARCHICAL: Contender(HIERARCHICAL, islands, task, group),
    }
    for each in contenders.values():
        each.turn()
    warm = {name: each.sent_bytes() for name, each in contenders.items()}
    plan = Plan(FLAT, TWIN, (HIERARCHICAL,), rounds=task.rounds, budget_s=task.most_s, guest_turns=0)
    facts = {"found": [list(ranks) for ranks in probed.islands.groups], "reason": probed.reason, "probe_s": probe_s}

    def figures(turns: Turns) -> dict[str, Any]:
        return {"turns": asdict(turns), "sent_bytes": warm, **facts}

    def has_time(_: str) -> bool:
        return max_over_ranks(group, time.monotonic() - before_s)[0] < task.most_s

    turns = measure(
        plan,
        lambda name: contenders[name].turn(),
        after_round=lambda turns: keep(figures(turns)),
        has_time=has_time,
    )
    for each in contenders.values():
        each.close()
    return figures(turns)


def _communicators(exchange: str, islands: Islands, rank: int) -> list[Communicator]:
    return [Communicator(_own_group(grouping, rank)) for grouping in EXCHANGES.get(exchange).groups(islands)]


def _own_group(grouping: Sequence[Sequence[int]], rank: int) -> dist.ProcessGroup:
    groups = [dist.new_group(list(ranks), backend="gloo") for ranks in grouping]
    own = next(group for group, ranks in zip(groups, grouping, strict=True) if rank in ranks)
    assert isinstance(own, dist.ProcessGroup)
    return own
