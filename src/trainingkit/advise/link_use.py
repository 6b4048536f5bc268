"""Measure how efficiently a step's sequence of collectives uses the link, compared with one large all-reduce.

The link is partly idle when ranks in a ring wait for each other, or when all-to-all messages queue at one host.
"""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist

from trainingkit.cluster.largest import largest
from trainingkit.codec import Codec
from trainingkit.core.ring import ring_bytes
from trainingkit.exchange.clock import StageClock
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.parts import Layout, Part, Residuals, Values
from trainingkit.exchange.queue import OrderedQueue
from trainingkit.exchange.registry import EXCHANGES, Round
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.exchange_setup import set_up_exchange
from trainingkit.sync.section import NO_ISLANDS

CODEC = "all|int8(block=64)"
LONGEST_S = 4.0
"""Limits the data of one trial to what the link can send in this time."""
ENOUGH_S = 0.5
MOST_TRIES = 5
MOST_BYTES = 64 << 20
LEAST_ELEMENTS = 1 << 10
TIMEOUT_S = 300.0


def exchange_stretch(group: dist.ProcessGroup, link: Link, *, sent_bytes: float, buckets: int) -> float:
    """Return an exchange's duration divided by its ideal transfer time, at least 1. All ranks must call this.

    Args:
        sent_bytes: Bytes per rank and step. The measurement sends fewer if this would take too long.
    """
    laid = set_up_exchange(group, NO_ISLANDS, timeout_s=TIMEOUT_S, meter=None)
    role = EXCHANGES.get(laid.exchange).role(laid.communicators)
    elements = max(LEAST_ELEMENTS, int(_limit_probe_bytes(sent_bytes, link) * role.shards / role.copies / buckets))
    rounds = [_round(laid.exchange, laid.communicators, elements) for _ in range(buckets)]
    queue = OrderedQueue("stretch", stages=max(len(round_.stages) for round_ in rounds))
    before = sum(each.sent_bytes for each in laid.communicators)
    _run(queue, rounds)
    sent = sum(each.sent_bytes for each in laid.communicators) - before
    seconds = _seconds(group, lambda: _run(queue, rounds))
    queue.close()
    for communicator in laid.communicators:
        dist.destroy_process_group(communicator.group)
    return _stretch(seconds - role.trips * link.latency_s, sent, link)


def ring_stretch(group: dist.ProcessGroup, link: Link, *, elements: Sequence[int]) -> float:
    """Return the ratio of actual to ideal time for DDP's consecutive fp32 all-reduces.

    Args:
        elements: The bucket sizes. The first two are always measured, and more if they fit the time limit.
    """
    ranks = dist.get_world_size(group)
    taken, sent = list[torch.Tensor](), 0.0
    for count in elements:
        one = ring_bytes(4 * count, ranks)
        if len(taken) >= 2 and sent + one > _limit_probe_bytes(sent + one, link):
            break
        taken.append(torch.zeros(count))
        sent += one

    def reduce() -> None:
        works = [dist.all_reduce(values, group=group, async_op=True) for values in taken]
        for work in works:
            assert work is not None
            work.wait()

    return _stretch(_seconds(group, reduce) - link.latency_s, sent, link)


def _limit_probe_bytes(sent_bytes: float, link: Link) -> float:
    return min(sent_bytes, MOST_BYTES, LONGEST_S * link.bytes_per_s)


def _stretch(seconds: float, sent_bytes: float, link: Link) -> float:
    return max(1.0, seconds * link.bytes_per_s / sent_bytes)


def _seconds(group: dist.ProcessGroup, work: Callable[[], None]) -> float:
    """Return the median over several trials of the slowest rank's time."""
    tries: list[float] = []
    while not tries or (len(tries) < MOST_TRIES and sum(tries) < ENOUGH_S):
        dist.barrier(group=group)
        begin = time.perf_counter()
        work()
        tries += largest(group, time.perf_counter() - begin)
    return statistics.median(tries)


def _round(exchange: str, communicators: Sequence[Communicator], elements: int) -> Round:
    kind, codec = EXCHANGES.get(exchange), Codec(CODEC)
    role = kind.role(communicators)
    layout = Layout(elements, role.shards, codec.granule, role.owned is not None)
    part = Part(codec, layout, Values.from_tensor(torch.zeros(layout.padded)), Residuals.zeros(layout))
    return kind([part], communicators, lambda: 1.0, StageClock())


def _run(queue: OrderedQueue, rounds: Sequence[Round]) -> None:
    """Put all rounds into the queue at once, and wait for them. Raises what a round raised."""
    left = threading.Semaphore(0)
    errors: list[BaseException] = []

    def done(error: BaseException | None) -> None:
        errors.extend([error] if error is not None else [])
        left.release()

    for round_ in rounds:
        queue.put(round_.stages, done)
    for _ in rounds:
        left.acquire()
    if errors:
        raise errors[0]
