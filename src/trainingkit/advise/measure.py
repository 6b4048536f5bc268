"""Measure the step time without communication, each level's codec time, and the link.

All ranks run this together and get the same result. Besides the link's rate, they measure how efficiently a step's
sequence of collectives uses it, compared with one large all-reduce: the link is partly idle when ranks in a ring wait
for each other, or when all-to-all messages queue at one host.
"""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist

from trainingkit.advise.codec_time import CodecBenchmark, RecipeCodec
from trainingkit.advise.facts import ForecastInputs
from trainingkit.advise.link_rate import STATED, measure_link
from trainingkit.advise.step_time import CombinedStepTimings, RankStepTimings, StepTimer
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.codec import Codec
from trainingkit.core.ring import ring_bytes
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.parts import Layout, Part, Residuals, Values
from trainingkit.exchange.queue import OrderedQueue
from trainingkit.exchange.registry import EXCHANGES, Round
from trainingkit.exchange.timing import StageClock
from trainingkit.sync.auto.advice import JobProfile
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link
from trainingkit.sync.auto.levels import PLAIN, START_CODEC, Level
from trainingkit.sync.gradients.buckets import BucketShape
from trainingkit.sync.parameters import compressed_names, matrix_shapes
from trainingkit.sync.section import NO_ISLANDS
from trainingkit.sync.transport import set_up_exchange

PROBE_CODEC = "all|int8(block=64)"
MAX_PROBE_S = 4.0
"""Limits the data of one trial to what the link can send in this time."""
TRIAL_BUDGET_S = 0.5
MAX_TRIALS = 5
MAX_PROBE_BYTES = 64 << 20
MIN_ELEMENTS = 1 << 10
TIMEOUT_S = 300.0
STEP_BUDGET_S = 6.0
"""The time for which steps are measured."""
MIN_STEPS, MAX_STEPS = 3, 20

ReportProgress = Callable[[str, float], None]
"""A progress callback that takes the name of the phase and the fraction completed."""


def exchange_stretch(group: dist.ProcessGroup, link: Link, *, sent_bytes: float, buckets: int) -> float:
    """Return an exchange's duration divided by its ideal transfer time, at least 1. All ranks must call this.

    Args:
        sent_bytes: Bytes per rank and step. The measurement sends fewer if this would take too long.
    """
    transport = set_up_exchange(group, NO_ISLANDS, timeout_s=TIMEOUT_S, meter=None)
    role = EXCHANGES.get(transport.exchange).role(transport.communicators)
    elements = max(MIN_ELEMENTS, int(_limit_probe_bytes(sent_bytes, link) * role.shards / role.copies / buckets))
    rounds = [_build_probe_round(transport.exchange, transport.communicators, elements) for _ in range(buckets)]
    queue = OrderedQueue("stretch", stages=max(len(round_.stages) for round_ in rounds))
    before = sum(each.sent_bytes for each in transport.communicators)
    _run_rounds(queue, rounds)
    sent = sum(each.sent_bytes for each in transport.communicators) - before
    seconds = _median_seconds(group, lambda: _run_rounds(queue, rounds))
    queue.close()
    for communicator in transport.communicators:
        dist.destroy_process_group(communicator.group)
    return _slowdown_factor(seconds - role.trips * link.latency_s, sent, link)


def ring_stretch(group: dist.ProcessGroup, link: Link, *, elements: Sequence[int]) -> float:
    """Return the ratio of actual to ideal time for DDP's consecutive fp32 all-reduces.

    Args:
        elements: The bucket sizes. The first two are always measured, and more if they fit the time limit.
    """
    ranks = dist.get_world_size(group)
    buckets, sent = list[torch.Tensor](), 0.0
    for count in elements:
        bucket_bytes = ring_bytes(4 * count, ranks)
        if len(buckets) >= 2 and sent + bucket_bytes > _limit_probe_bytes(sent + bucket_bytes, link):
            break
        buckets.append(torch.zeros(count))
        sent += bucket_bytes

    def reduce() -> None:
        works = [dist.all_reduce(values, group=group, async_op=True) for values in buckets]
        for work in works:
            assert work is not None
            work.wait()

    return _slowdown_factor(_median_seconds(group, reduce) - link.latency_s, sent, link)


def _limit_probe_bytes(sent_bytes: float, link: Link) -> float:
    return min(sent_bytes, MAX_PROBE_BYTES, MAX_PROBE_S * link.bytes_per_s)


def _slowdown_factor(seconds: float, sent_bytes: float, link: Link) -> float:
    return max(1.0, seconds * link.bytes_per_s / sent_bytes)


def _median_seconds(group: dist.ProcessGroup, work: Callable[[], None]) -> float:
    """Return the median over several trials of the slowest rank's time."""
    trials: list[float] = []
    while not trials or (len(trials) < MAX_TRIALS and sum(trials) < TRIAL_BUDGET_S):
        dist.barrier(group=group)
        begin = time.perf_counter()
        work()
        trials += max_over_ranks(group, time.perf_counter() - begin)
    return statistics.median(trials)


def _build_probe_round(exchange: str, communicators: Sequence[Communicator], elements: int) -> Round:
    kind, codec = EXCHANGES.get(exchange), Codec(PROBE_CODEC)
    role = kind.role(communicators)
    layout = Layout(elements, role.shards, codec.granule, role.owned is not None)
    part = Part(codec, layout, Values.from_tensor(torch.zeros(layout.padded)), Residuals.zeros(layout))
    return kind([part], communicators, lambda: 1.0, StageClock())


def _run_rounds(queue: OrderedQueue, rounds: Sequence[Round]) -> None:
    """Put all exchange rounds into the queue at once, and wait for them. Raise the first error of any round."""
    finished = threading.Semaphore(0)
    errors: list[BaseException] = []

    def done(error: BaseException | None) -> None:
        if error is not None:
            errors.append(error)
        finished.release()

    for round_ in rounds:
        queue.put(round_.stages, done)
    for _ in rounds:
        finished.acquire()
    if errors:
        raise errors[0]


@dataclass(frozen=True)
class ExchangeCosts:
    """The codec and link costs, which are independent of the model's compute time.

    Args:
        loads: Each level's bytes and codec CPU time.
        byte_s: CPU seconds per byte sent.
        stated: Whether the user specified the link.
    """

    loads: tuple[ExchangeLoad, ...]
    link: Link
    byte_s: float
    stated: bool


def measure(
    timer: StepTimer,
    group: dist.ProcessGroup,
    levels: Sequence[Level],
    *,
    ranks: int,
    link: Link | None,
    report: ReportProgress,
    recipe_codec: RecipeCodec | None = None,
    embeddings: bool = False,
) -> ForecastInputs:
    """Measure the step time, the codec times and, unless it is given, the link. All ranks of `group` must call this.

    Args:
        timer: A timer whose warm-up steps have run.
        ranks: The world size to forecast for. It must be the size of `group` if the link is measured.
        link: The link, or None to measure it.
        recipe_codec: The recipe's codec, which is also measured if it is not among the `levels`.
        embeddings: Whether the `levels` compress embeddings and the output head.
    """
    report("computing", 0.0)
    steps = _time_steps(timer, lambda done: report("computing", done))
    model = timer.work.model
    compress_more = compressed_names(model, with_embeddings=embeddings) != compressed_names(model)
    own = None if recipe_codec is None else recipe_codec.index_in(levels, compress_more=compress_more)
    extra = recipe_codec if own is not None and own.added else None
    costs = measure_costs(
        timer, group, levels, ranks=ranks, link=link, report=report, extra=extra, embeddings=embeddings
    )
    facts = combine_measurements(timer, steps, costs, (*levels, *([extra.level] if extra else [])), ranks=ranks)
    return replace(facts, situation=replace(facts.situation, own=own))


def measure_costs(
    timer: StepTimer,
    group: dist.ProcessGroup,
    levels: Sequence[Level],
    *,
    ranks: int,
    link: Link | None,
    report: ReportProgress,
    extra: RecipeCodec | None = None,
    embeddings: bool = False,
) -> ExchangeCosts:
    """Measure the link and the codecs of `levels`, followed by `extra`. All ranks must call this."""
    compressed = compressed_names(timer.work.model, with_embeddings=embeddings)
    benches = [CodecBenchmark.from_levels(levels, compressed, ranks, shapes=matrix_shapes(timer.work.model))]
    benches += [extra.bench(timer.work.model, ranks)] if extra else []
    levels = [level for bench in benches for level in bench.levels]
    shapes, gradients = timer.gradients()
    code_s = _time_codecs(benches, shapes, gradients, group, report)
    report("link", 0.0)
    several = dist.get_world_size(group) > 1
    measured, byte_s = measure_link(group) if several else (link, 0.0)
    used_link = link or measured
    assert used_link is not None
    sent = [load for bench in benches for load in bench.exchange_loads(shapes)]
    loads = [replace(load, code_s=s) for load, s in zip(sent, code_s, strict=True)]
    if link is None:
        report("exchange", 0.0)
        loads = _add_link_efficiency(loads, levels, shapes, used_link, group)
    return ExchangeCosts(tuple(loads), used_link, byte_s, link is not None)


def _add_link_efficiency(
    loads: Sequence[ExchangeLoad],
    levels: Sequence[Level],
    shapes: Sequence[BucketShape],
    link: Link,
    group: dist.ProcessGroup,
) -> list[ExchangeLoad]:
    """Measure each compression level's actual / ideal transfer time. All codecs reuse the ratio of `START_CODEC`."""
    start = next(load for load, level in zip(loads, levels, strict=True) if level.codec == START_CODEC)
    ring = ring_stretch(group, link, elements=[sum(shape.sizes.values()) for shape in shapes])
    exchange = exchange_stretch(group, link, sent_bytes=start.sent_bytes, buckets=len(shapes))
    return [
        replace(load, stretch=ring if level.codec == PLAIN else exchange)
        for load, level in zip(loads, levels, strict=True)
    ]


def combine_measurements(
    timer: StepTimer, steps: Sequence[RankStepTimings], costs: ExchangeCosts, levels: Sequence[Level], *, ranks: int
) -> ForecastInputs:
    """Combine the measurements, scaling CPU times up if threads share cores. All ranks must call this."""
    timings = timer.combine_over_ranks(steps)
    loads = [replace(load, code_s=timings.crowding * load.code_s, ready=timings.ready) for load in costs.loads]
    window = ComputeWindow(timings.compute_s, timings.hide_s, 1.0, timings.crowding * costs.byte_s)
    situation = JobProfile(ranks, costs.link, window, timings.rest_s, tuple(loads), tuple(levels))
    return ForecastInputs(situation, _describe_setup(timer, timings, costs))


def _describe_setup(timer: StepTimer, timings: CombinedStepTimings, costs: ExchangeCosts) -> dict[str, Any]:
    ranks = dist.get_world_size(timer.group)
    return {
        "parameters": sum(p.numel() for p in timer.work.model.parameters()),
        "buckets": len(timings.ready),
        "threads": torch.get_num_threads(),
        "compute": timer.work.compute,
        "crowding": timings.crowding,
        "link": STATED if costs.stated else f"measured between {ranks} ranks",
        "measured_on": ranks,
    }


def _time_steps(timer: StepTimer, report: Callable[[float], None]) -> list[RankStepTimings]:
    """Time steps for about `STEP_BUDGET_S` seconds. All ranks run the same number of steps."""
    steps: list[RankStepTimings] = []
    spent_s = 0.0
    while len(steps) < MAX_STEPS and (len(steps) < MIN_STEPS or spent_s < STEP_BUDGET_S):
        begin = time.perf_counter()
        steps.append(timer.step())
        spent_s = max_over_ranks(timer.group, spent_s + time.perf_counter() - begin)[0]
        report(min(1.0, max(spent_s / STEP_BUDGET_S, len(steps) / MAX_STEPS)))
    return steps


def _time_codecs(
    benches: Sequence[CodecBenchmark],
    shapes: Sequence[BucketShape],
    gradients: Sequence[torch.Tensor],
    group: dist.ProcessGroup,
    report: ReportProgress,
) -> list[float]:
    """Time each compression level's codec on all ranks at once, and return the mean CPU seconds."""
    runs = [(bench, level) for bench in benches for level in bench.levels]
    local_s = []
    for number, (bench, level) in enumerate(runs):
        dist.barrier(group=group)
        report("codecs", number / len(runs))
        local_s.append(bench.code_s(level, shapes, gradients))
    seconds = torch.tensor(local_s, dtype=torch.float64)
    dist.all_reduce(seconds, group=group)
    return (seconds / dist.get_world_size(group)).tolist()
