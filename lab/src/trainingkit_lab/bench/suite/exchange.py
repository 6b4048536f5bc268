"""Measure what a gradient exchange costs with more ranks, and its speed between groups of hosts.

Measures bytes sent and RAM per rank with 2, 4 and 8 real ranks and 4 to 64 simulated ones. Then times the flat and
the hierarchical exchange between islands (groups of hosts) that share a slow link. No model is trained. The hosts
are network namespaces of this machine, which needs root or user namespaces. About five minutes.

Examples:
  trainingkit bench exchange --json exchange.json
  trainingkit bench exchange --no-footprints --islands 3+3 --between 50mbit
  trainingkit bench exchange --no-lab --codec "topk(density=0.05, chunk=4096)|int4" --bucket 16MiB --size 32MiB
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from pydantic import Field

from trainingkit.cluster.islands import Islands
from trainingkit.codec import Codec, parse
from trainingkit.codec.size import granule, is_low_rank
from trainingkit.core.errors import ConfigError
from trainingkit.core.ring import ring_bytes
from trainingkit.core.section import Section, check
from trainingkit.core.status import Status
from trainingkit.core.units import format_seconds, parse_bytes
from trainingkit_lab.bench import paired
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings
from trainingkit_lab.bench.paired import Plan, Turns
from trainingkit_lab.bench.result import Result, finite_or_none, interval_columns, make_check, make_result
from trainingkit_lab.bench.stats import median_interval
from trainingkit_lab.bench.workers import TimeLimit, Worker, run_here, run_in_lab
from trainingkit_lab.netlab import Lab, LabSpec, parse_rate
from trainingkit_lab.netlab.spec import parse_sizes

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

    from trainingkit.exchange.communicator import Communicator
    from trainingkit.exchange.queue import OrderedQueue
    from trainingkit.exchange.registry import Round

DEFAULT_CODEC = "all|int4(block=64)"
BYTES_PER_VALUE = 4
REAL, SIMULATED = "real", "simulated"
FEW_RANKS, MANY_RANKS = 4, 64
"""The numbers of simulated ranks between which the cost per rank should not grow."""
UNCHECKED_RANKS = {REAL: (2, 4, 8), SIMULATED: (16, 32)}
"""The rank counts whose footprint is measured once, for the table."""
FOOTPRINT_STEPS = 3
FLAT, TWIN, HIERARCHICAL = "sharded", "sharded again", "hierarchical"
LAB_SHARE = 0.5
"""The fraction of the time limit given to the trials between islands."""
START_S = 15.0
"""Time reserved for starting and stopping the workers."""
LEAD_S = 0.05
"""How far ahead the ranks schedule the start of a trial."""
DEADLINE_S = 600.0
NOTES = [
    "Simulated ranks run in one process. They send the same bytes and allocate the same buffers as real ranks, "
    "except for the process group's own buffers. They are not timed.",
    "RAM is the memory that the exchange needs beyond the gradients: double-buffered residuals (8 bytes per value), "
    "messages and sums.",
    "`of ring` is the bytes sent per rank relative to an fp32 ring all-reduce across the same number of ranks.",
]


class ExchangeSettings(Settings):
    """The options of `bench exchange`."""

    codec: str | None = None
    """Gradient codec. Default: that of `trainingkit train`."""
    size: str = "16MiB"
    """Size of the fp32 gradient."""
    bucket: str = "2MiB"
    """Size of one fp32 bucket."""
    islands: str = "2+2"
    """Hosts per island, equal for all islands, for example 2+2 or 3+3."""
    link: str = "1gbit"
    """Rate of each host's link."""
    between: str = "20mbit"
    """Rate of each island's uplink."""
    rounds: int = Field(default=15, ge=1)
    """Minimum trials per exchange. More are added until the A/A noise test is within 1.00 +- 0.02."""
    repeats: int = 5
    """Number of memory measurements at 4 and at 64 ranks."""
    minutes: float = Field(default=5.0, gt=0)
    """Total time limit. Measurements that do not fit are skipped."""
    footprints: bool = True
    """Measure bytes sent and RAM per rank."""
    lab: bool = True
    """Time the exchange between islands."""

    def workload(self) -> Workload:
        """Parse the sizes and the codec. Raise ConfigError if they are invalid."""
        codec = DEFAULT_CODEC if self.codec is None else self.codec
        if is_low_rank(parse(codec, field="--codec")):
            raise ConfigError(
                "This benchmark cannot measure lowrank codecs, because it exchanges flat tensors.",
                field="--codec",
                found=codec,
                expected="a codec that starts with all or topk",
                next_step="Measure lowrank with trainingkit bench network.",
            )
        elements = parse_bytes(self.size, field="--size") // BYTES_PER_VALUE
        bucket_elements = parse_bytes(self.bucket, field="--bucket") // BYTES_PER_VALUE
        return check(Workload, {"codec": codec, "elements": elements, "bucket_elements": bucket_elements})

    def island_sizes(self) -> tuple[int, ...]:
        """Return the number of hosts per island, or () with `--no-lab`. Raise ConfigError for invalid options."""
        parse_rate(self.link, field="--link")
        parse_rate(self.between, field="--between")
        sizes = parse_sizes(self.islands) if self.lab else ()
        if sizes and (len(set(sizes)) > 1 or len(sizes) == 1 or sizes[0] < 2):
            raise ConfigError(
                "These islands leave nothing to compare.",
                field="--islands",
                found="+".join(map(str, sizes)),
                expected="two or more equal islands of at least two hosts, for example 2+2",
                next_step="Change the sizes, or leave the option out.",
            )
        return sizes


class Workload(Section):
    """The codec, gradient size and bucket size that each rank uses in a step."""

    codec: str
    elements: int = Field(ge=1, description="size of the fp32 gradient")
    bucket_elements: int = Field(ge=1, description="size of a bucket")

    @property
    def buckets(self) -> list[int]:
        """The number of elements in each bucket."""
        whole, rest = divmod(self.elements, self.bucket_elements)
        return [self.bucket_elements] * whole + ([rest] if rest else [])


@dataclass(frozen=True)
class Footprint:
    """One rank's bytes sent per step, and the exchange's memory in addition to the gradients."""

    sent_bytes: int
    ram_bytes: int


@dataclass(frozen=True)
class IslandJob:
    """A request to time the exchange between groups of ranks at least `rounds` times, within `budget_s` seconds."""

    workload: Workload
    islands: list[list[int]]
    rounds: int
    budget_s: float


@dataclass(frozen=True)
class IslandTrials:
    """The times and traffic of each exchange between host groups, and the groups that the network probe detected."""

    turns: Turns
    sent_bytes: dict[str, int]
    detected: list[list[int]]
    reason: str
    probe_s: float


@dataclass
class Measurements:
    """The results of `bench exchange`. `footprints` is keyed by (`REAL` or `SIMULATED`, number of ranks)."""

    limit: TimeLimit
    footprints: dict[tuple[str, int], list[Footprint]] = field(default_factory=dict)
    trials: IslandTrials | None = None


def measure(settings: ExchangeSettings, context: Context) -> Measurements:
    """Measure traffic and memory per rank, then time the exchange between host groups, until the time limit."""
    workload, sizes = settings.workload(), settings.island_sizes()
    measured = Measurements(TimeLimit(settings.minutes))
    with measured.limit as limit:
        for how, ranks, repeat in _footprint_jobs(settings.repeats) if settings.footprints else ():
            if limit.has_left(LAB_SHARE if sizes else 0.0):
                context.show(Status(f"{ranks} {how} ranks{repeat}"))
                if how == REAL:
                    footprint = run_here(real_footprint, workload, workers=ranks)
                else:
                    footprint = run_here(simulated_footprint, (workload, ranks))
                measured.footprints.setdefault((how, ranks), []).append(footprint)
        if sizes:
            context.show(Status(f"islands {'+'.join(map(str, sizes))}, {settings.between} between them"))
            hosts = sum(sizes)
            islands = [list(range(first, first + sizes[0])) for first in range(0, hosts, sizes[0])]
            job = IslandJob(workload, islands, settings.rounds, budget_s=max(1.0, limit.left_s - START_S))
            with Lab(LabSpec(hosts=hosts, islands=sizes, link=settings.link, between=settings.between)) as lab:
                deadline_s, env = DEADLINE_S + job.budget_s, {"OMP_NUM_THREADS": "1"}
                measured.trials = run_in_lab(lab, time_islands, job, deadline_s=deadline_s, env=env)
    if isinstance(limit.partial, IslandTrials):
        measured.trials = limit.partial
    if limit.stopped and not measured.footprints and measured.trials is None:
        raise KeyboardInterrupt
    return measured


def _footprint_jobs(repeats: int) -> Iterator[tuple[str, int, str]]:
    """Yield (`REAL` or `SIMULATED`, number of ranks, progress label) for each measurement, required ones first."""
    for number in range(repeats):
        yield from ((SIMULATED, ranks, f", {number + 1} of {repeats}") for ranks in (FEW_RANKS, MANY_RANKS))
    yield from ((how, ranks, "") for how, counts in UNCHECKED_RANKS.items() for ranks in counts)


class RankExchange:
    """One rank's seeded random gradients, and one sync round per bucket to exchange them."""

    def __init__(
        self, kind: str, communicators: Sequence[Communicator], codec: Codec, buckets: Sequence[int], rank: int
    ) -> None:
        import torch

        from trainingkit.exchange import EXCHANGES
        from trainingkit.exchange.parts import Layout

        torch.set_num_threads(1)
        self.communicators = communicators
        self.rounds: list[Round] = []
        self._exchange, self._codec, self._buckets = EXCHANGES.get(kind), codec, buckets
        role = self._exchange.role(communicators)
        self._layouts = [Layout(size, role.shards, codec.granule, role.owned is not None) for size in buckets]
        self._gradients = [torch.zeros(layout.padded) for layout in self._layouts]
        self._generator = torch.Generator().manual_seed(rank)

    @classmethod
    def connect(cls, kind: str, islands: Islands, workload: Workload, rank: int) -> RankExchange:
        """Create the exchange of a real rank, with process groups of its own. All ranks must call this."""
        from trainingkit.cluster.network import connect_group
        from trainingkit.exchange import EXCHANGES
        from trainingkit.exchange.communicator import Communicator

        communicators = []
        for grouping in EXCHANGES.get(kind).groups(islands):
            own = next(ranks for ranks in grouping if rank in ranks)
            communicators.append(Communicator(connect_group(own, backend="gloo", timeout_s=DEADLINE_S)))
        codec = Codec(workload.codec)
        codec.warm()
        return cls(kind, communicators, codec, workload.buckets, rank)

    @property
    def sent_bytes(self) -> int:
        """The total bytes that this rank has sent."""
        return sum(each.sent_bytes for each in self.communicators)

    def allocate(self) -> None:
        """Allocate each bucket's residuals and buffers. Unlike the gradients, they count toward measured memory."""
        from trainingkit.exchange.parts import Part, Piece, Residuals, Values
        from trainingkit.exchange.timing import StageClock

        clock = StageClock()
        for layout, values in zip(self._layouts, self._gradients, strict=True):
            part = Part(self._codec, layout, Values([Piece(0, values)]), Residuals.zeros(layout))
            self.rounds.append(self._exchange([part], self.communicators, lambda: 1.0, clock))

    def fill(self) -> None:
        """Fill the gradients with new random values."""
        for values, size in zip(self._gradients, self._buckets, strict=True):
            values[:size].normal_(generator=self._generator)

    def commit(self) -> None:
        """Commit the error-feedback residuals after a step."""
        for each in self.rounds:
            for part in each.parts:
                part.residuals.commit()


def real_footprint(workload: Workload, worker: Worker) -> Footprint:
    """Measure traffic and memory on real ranks, and return the maximum over the ranks."""
    from trainingkit.cluster.messages import max_over_ranks
    from trainingkit.exchange import pick_exchange

    ranks = worker.world_size
    with worker.joined() as joined:
        own = _mean_footprint([RankExchange.connect(pick_exchange(ranks), Islands.flat(ranks), workload, worker.rank)])
        return Footprint(*map(round, max_over_ranks(joined.group, own.sent_bytes, own.ram_bytes)))


def simulated_footprint(job: tuple[Workload, int], worker: Worker) -> Footprint:
    """Simulate several ranks sequentially in this process, and return their mean traffic and memory."""
    from trainingkit.exchange import pick_exchange
    from trainingkit_lab.in_process import memory_communicators

    workload, ranks = job
    kind, codec = pick_exchange(ranks), Codec(workload.codec)
    codec.warm()
    by_rank = enumerate(memory_communicators(kind, Islands.flat(ranks)))
    return _mean_footprint([RankExchange(kind, own, codec, workload.buckets, rank) for rank, own in by_rank])


def _mean_footprint(ranks: Sequence[RankExchange]) -> Footprint:
    """Run a few exchange steps on these ranks, and return their mean traffic and memory."""
    from trainingkit_lab.in_process import drive
    from trainingkit_lab.process_memory import PeakRam

    for rank in ranks:
        rank.fill()
    ram = PeakRam()
    for rank in ranks:
        rank.allocate()
    for _ in range(FOOTPRINT_STEPS):
        for bucket in zip(*(rank.rounds for rank in ranks), strict=True):
            drive(bucket)
        for rank in ranks:
            rank.commit()
    return Footprint(sum(rank.sent_bytes for rank in ranks) // (FOOTPRINT_STEPS * len(ranks)), ram.grown // len(ranks))


def time_islands(job: IslandJob, worker: Worker) -> IslandTrials:
    """Detect the islands, then time two flat exchanges and a hierarchical one in alternating trials."""
    from trainingkit.cluster.messages import max_over_ranks
    from trainingkit.cluster.probe.collectives import probe_islands
    from trainingkit.exchange.queue import OrderedQueue

    flat, islands = Islands.flat(worker.world_size), Islands.from_groups(job.islands)
    kinds = {FLAT: (FLAT, flat), TWIN: (FLAT, flat), HIERARCHICAL: (HIERARCHICAL, islands)}
    with worker.joined() as joined:
        began_s = time.monotonic()

        def elapsed_s() -> float:
            return max_over_ranks(joined.group, time.monotonic() - began_s)[0]

        probed, probe_s = probe_islands(joined.group), elapsed_s()
        contenders: dict[str, tuple[RankExchange, OrderedQueue]] = {}
        for name, (kind, grouping) in kinds.items():
            exchange = RankExchange.connect(kind, grouping, job.workload, worker.rank)
            exchange.allocate()
            contenders[name] = exchange, OrderedQueue(kind, stages=len(exchange.communicators) + 1)
            _time_trial(*contenders[name], joined.group)
        sent_bytes = {name: exchange.sent_bytes for name, (exchange, _) in contenders.items()}

        def trials(turns: Turns) -> IslandTrials:
            detected = [list(ranks) for ranks in probed.islands.groups]
            return IslandTrials(turns, sent_bytes, detected, probed.reason, probe_s)

        turns = paired.measure(
            Plan(FLAT, TWIN, (HIERARCHICAL,), rounds=job.rounds, budget_s=job.budget_s, guest_turns=0),
            lambda name: _time_trial(*contenders[name], joined.group),
            after_round=lambda turns: worker.save(trials(turns)),
            has_time=lambda name: elapsed_s() < job.budget_s,
        )
        for _, queue in contenders.values():
            queue.close()
        return trials(turns)


def _time_trial(exchange: RankExchange, queue: OrderedQueue, group: ProcessGroup) -> float:
    """Exchange all buckets once, and return the seconds until the last rank has its result.

    The hosts of a lab share one clock, so all ranks start at an agreed time.
    """
    from trainingkit.cluster.messages import max_over_ranks

    exchange.fill()
    begin_s = max_over_ranks(group, time.monotonic() + LEAD_S)[0]
    time.sleep(max(0.0, begin_s - time.monotonic()))
    errors: SimpleQueue[BaseException | None] = SimpleQueue()
    for each in exchange.rounds:
        queue.put(each.stages, errors.put)
    for _ in exchange.rounds:
        if (error := errors.get()) is not None:
            raise error
    seconds = max_over_ranks(group, time.monotonic())[0] - begin_s
    exchange.commit()
    return seconds


def summarize(settings: ExchangeSettings, measured: Measurements) -> Result:
    """Build a row for each rank count and each timed exchange, and the checks whose measurements exist."""
    workload, footprints = settings.workload(), measured.footprints
    rows = [_footprint_row(workload, how, ranks, repeats) for (how, ranks), repeats in sorted(footprints.items())]
    checks, facts, per_rank = [], workload.model_dump(), granule(workload.codec)
    padding = (
        f"With {MANY_RANKS} ranks, a bucket is padded to a multiple of {MANY_RANKS * per_rank} values ({per_rank} per "
        "rank), so buckets should be at least ten times that size."
    )
    notes = [*NOTES, padding]
    few, many = (footprints.get((SIMULATED, ranks), []) for ranks in (FEW_RANKS, MANY_RANKS))
    if growth := [footprint_growth(workload, *pair) for pair in zip(few, many, strict=False)]:
        checks.append(make_check("flatness", median_interval(growth), "<= 1.1"))
    if sizes := settings.island_sizes():
        facts |= {"islands": "+".join(map(str, sizes)), "link": settings.link, "between": settings.between}
    if (trials := measured.trials) is not None:
        checks.append(make_check("hierarchical_vs_flat", median_interval(speedups(trials.turns)), ">= 1.5"))
        rows += [_trial_row(name, trials) for name in (FLAT, TWIN, HIERARCHICAL)]
        notes += _trial_notes(trials)
    result = make_result("exchange", checks=checks, rows=rows, facts=facts, notes=notes)
    return measured.limit.annotate(result, "memory measurements and trials")


def footprint_growth(workload: Workload, few: Footprint, many: Footprint) -> float:
    """Return the larger of the growth factors of memory and of traffic per rank, from `FEW_RANKS` to `MANY_RANKS`.

    Traffic is relative to a ring all-reduce, because even a ring sends 2 (N-1)/N of the values per rank, which grows
    from 1.5 to 1.97.
    """
    traffic = ratio_to_ring(workload, MANY_RANKS, many.sent_bytes) / ratio_to_ring(workload, FEW_RANKS, few.sent_bytes)
    return max(many.ram_bytes / few.ram_bytes, traffic)


def ratio_to_ring(workload: Workload, ranks: int, sent_bytes: int) -> float:
    """Return a rank's traffic relative to an fp32 ring all-reduce."""
    return sent_bytes / ring_bytes(BYTES_PER_VALUE * workload.elements, ranks)


def speedups(turns: Turns) -> list[float]:
    """Return the hierarchical exchange's speedup over the faster of two flat exchanges, for each repetition."""
    flat, twin, hierarchical = (turns.seconds.get(name, {}) for name in (FLAT, TWIN, HIERARCHICAL))
    complete = flat.keys() & twin.keys() & hierarchical.keys()  # The time limit may cut the last round short.
    return [min(flat[number], twin[number]) / hierarchical[number] for number in sorted(complete)]


def _footprint_row(workload: Workload, rank_kind: str, ranks: int, repeats: Sequence[Footprint]) -> dict[str, Any]:
    sent = statistics.median(each.sent_bytes for each in repeats)
    ram = statistics.median(each.ram_bytes for each in repeats)
    return {
        "ranks": ranks,
        "how": rank_kind,
        "sent_mb": sent / 1e6,
        "of_ring": ratio_to_ring(workload, ranks, round(sent)),
        "ram_mb": ram / 1e6,
        "ram_bytes_per_value": ram / workload.elements,
        "times": len(repeats),
    }


def _trial_row(name: str, trials: IslandTrials) -> dict[str, Any]:
    return {
        "exchange": name,
        "exchange_s": finite_or_none(trials.turns.median_s(name)),
        **interval_columns(trials.turns.kept_share(name, FLAT), "speed_up", "low", "high"),
        "sent_mb": trials.sent_bytes[name] / 1e6,
        "times": len(trials.turns.seconds.get(name, {})),
    }


def _trial_notes(trials: IslandTrials) -> list[str]:
    noise = trials.turns.ratio(TWIN, FLAT)
    return [
        "A trial exchanges all buckets once, using random gradients and error feedback, without a model.",
        f"The flat exchange against itself shows {noise.value:.3f} ({noise.low:.3f} to {noise.high:.3f}), because "
        "times vary on a shared slow link. This benchmark therefore has no A/A gate; it counts the faster of the "
        "flat exchange's two trials in each round.",
        f"Measured in the lab within {format_seconds(trials.probe_s)}: {trials.reason}; islands found: "
        f"{trials.detected}.",
    ]


BENCHMARK = Benchmark(
    ExchangeSettings, measure, summarize, smallest="--no-footprints --size 64KiB --minutes 1 --rounds 1"
)
