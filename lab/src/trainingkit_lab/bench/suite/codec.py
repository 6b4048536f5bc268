"""Measure how fast gradients are compressed and decompressed, compared with copying them.

On the CPU, it times encoding (with error feedback) and decoding on one thread, in CPU time, to reduce the effect of
other processes. Per value, a copy moves 8 bytes, encoding about 16 (including the new residual) and decoding 4 to 8. It
also checks that every byte of a message is written and that the sparsest codec meets its size goal.

`trainingkit bench gpu --only bandwidth` measures the kernels of a GPU.

With --model, it instead reports the CPU seconds that one rank spends on a codec in each step, for all matrices of that
model and its embeddings. That covers error feedback, encoding, and averaging the messages of all ranks, on random
gradients. It downloads nothing, and takes about 40 seconds and 2 GB of memory.

Examples:
  trainingkit bench codec --model smollm2-135m --rounds 5
  trainingkit bench codec --model distilgpt2 --codecs "lowrank(16)|int4,all|int4" --ranks 2,8
  trainingkit bench codec --json codec.json
  trainingkit bench codec --size 8MiB --rounds 5
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import random
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from pydantic import PositiveInt

from trainingkit.cluster.machine import NUMERIC_PACKAGES, describe_versions
from trainingkit.codec import Codec, message_bytes, parse
from trainingkit.codec.cost import REFERENCE_FLOPS, cpu_seconds
from trainingkit.codec.packings import PACKINGS
from trainingkit.codec.quantizers import QUANTIZERS
from trainingkit.codec.size import is_low_rank
from trainingkit.core.status import Status
from trainingkit.core.units import parse_bytes
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.stats import CONFIDENCE, RESAMPLES, Interval

if TYPE_CHECKING:
    import torch

GOALS = {"encode_vs_copy": ">= 0.4", "decode_vs_copy": ">= 0.7", "bytes_written": ">= 1.0", "bits_per_value": "<= 0.16"}
SPARSEST = "topk(density=0.015625, chunk=4096)|int2(block=64)|elias_fano"
"""Sends 64 of 4096 values in 2 bits each. The smallest published format of this kind needs 0.219 bits per value."""
CHECKED_VALUES = 3 * 4096 + 1000
WARM_ROUNDS = 2
SEED = 0
COPY = ("copy", "")

MATRICES = {
    "smollm2-135m": [(49152, 576), *30 * [(576, 576), (192, 576), (1536, 576)] * 2, *30 * [(576, 1536)]],
    "distilgpt2": [(50257, 768), (1024, 768), *6 * [(768, 2304), (768, 768), (768, 3072), (3072, 768)]],
}
STEP_CODEC, STEP_RANKS = "lowrank(48)|int4", (2, 4)
STEP_GOAL_CASE, STEP_GOAL = ("smollm2-135m", STEP_CODEC, 2), "<= 1.0"
"""The goal is in seconds on a core whose matmuls reach `REFERENCE_FLOPS`."""
PEAK_SIZE, PEAK_TRIALS = 1024, 3

Key = tuple[str, str]
"""An operation ("copy", "encode" or "decode") and its codec."""
Operation = Callable[[], object]


class CodecSettings(Settings):
    """The options of `bench codec`."""

    size: str = "64MiB"
    """Size of the fp32 tensor."""
    rounds: int = 15
    """Trials per contender."""
    model: Literal["smollm2-135m", "distilgpt2"] | None = None
    """Time whole steps on the CPU for the matrices of this model, instead of one flat tensor."""
    codecs: tuple[str, ...] | None = None
    """The codecs to time with --model. Default: lowrank(48)|int4."""
    ranks: tuple[PositiveInt, ...] | None = None
    """The numbers of ranks to time with --model. Default: 2,4."""

    @property
    def size_bytes(self) -> int:
        """The size of the tensor in bytes."""
        return parse_bytes(self.size, field="--size")


@dataclass(frozen=True)
class Timings:
    """The encoding and decoding times of the codecs.

    Attributes:
        seconds: Each operation's duration in each repetition.
        written: The fraction of each codec's message that encoding overwrites.
    """

    seconds: dict[Key, list[float]]
    written: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class StepTimings:
    """The time that each codec needs to encode and decode all gradients of a training step.

    Attributes:
        seconds: For each codec and number of ranks, the CPU seconds of encoding and of decoding in each trial.
        flops_per_s: The speed of a large fp32 matmul on the same thread, timed between the trials.
    """

    seconds: dict[tuple[str, int], list[tuple[float, float]]]
    flops_per_s: float


def codecs() -> list[str]:
    """Return the codecs timed on the CPU: each dense quantizer, each top-k packing in 4 and 2 bits, and `SPARSEST`."""
    dense = [f"all|{name}" for name in QUANTIZERS.names()] + ["all|fp8(format=e5m2)"]
    sparse = [f"topk(0.05)|{quantizer}|{name}" for quantizer in ("int4", "int2") for name in PACKINGS.names()]
    return [str(parse(spec)) for spec in [*dense, *sparse, SPARSEST]]


def measure(settings: CodecSettings, context: Context) -> Timings | StepTimings:
    """Time whole steps of a model, or all codecs on a flat tensor."""
    if settings.model:
        settings.refuse_unused({"size": "has no effect with --model"})
        return time_steps(settings, MATRICES[settings.model], context)
    settings.refuse_unused(dict.fromkeys(("codecs", "ranks"), "has no effect without --model"))
    return time_on_cpu(settings)


@contextlib.contextmanager
def _one_thread() -> Iterator[None]:
    import torch

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


def time_steps(settings: CodecSettings, shapes: Sequence[tuple[int, int]], context: Context) -> StepTimings:
    """Time a step's encoding and decoding on one thread, simulating peers with copies of this rank's messages."""
    specs = {name: parse(name, field="--codecs") for name in settings.codecs or [STEP_CODEC]}
    import torch

    with _one_thread():
        generator = torch.Generator().manual_seed(SEED)
        noise = torch.randn(max(rows * columns for rows, columns in shapes), generator=generator)
        square = torch.randn(PEAK_SIZE, PEAK_SIZE, generator=generator)
        seconds, matmul_s = collections.defaultdict(list), []
        for (name, spec), ranks in itertools.product(specs.items(), settings.ranks or STEP_RANKS):
            context.show(Status(f"{name} on {ranks} ranks"))
            for trial in itertools.islice(_repeat_exchange(Codec(spec), shapes, ranks, noise), 1, 1 + settings.rounds):
                seconds[name, ranks].append(trial)
                matmul_s += [_thread_seconds(lambda: square @ square) for _ in range(PEAK_TRIALS)]
    return StepTimings(dict(seconds), 2 * PEAK_SIZE**3 / statistics.median(matmul_s))


def _repeat_exchange(
    codec: Codec, shapes: Sequence[tuple[int, int]], ranks: int, noise: torch.Tensor
) -> Iterator[tuple[float, float]]:
    """Repeat the gradient exchange forever, and yield the seconds of its sending stages and its receiving stage."""
    from trainingkit.codec.low_rank import matrix_codec
    from trainingkit.exchange.parts import Layout, Part, Piece, Residuals, Values
    from trainingkit.exchange.registry import EXCHANGES, pick_exchange
    from trainingkit.exchange.timing import StageClock
    from trainingkit_lab.loopback import Loopback

    kind, links = EXCHANGES.get(pick_exchange(ranks, low_rank=is_low_rank(codec.spec))), [Loopback(ranks)] * 2
    parts = []
    for shape in shapes:
        layout = Layout(shape[0] * shape[1], kind.role(links).shards, codec.granule)
        values = Values([Piece(0, noise.new_zeros(layout.padded))])
        parts.append(Part(matrix_codec(codec, shape), layout, values, Residuals.zeros(layout)))
    *sending, receiving = kind(parts, links, lambda: 1.0, StageClock()).stages
    while True:
        for part in parts:
            part.values.pieces[0].tensor[: part.layout.elements] = noise[: part.layout.elements]
        yield sum(map(_thread_seconds, sending)), _thread_seconds(receiving)
        for part in parts:
            part.residuals.commit()


def time_on_cpu(settings: CodecSettings, kernel: str = "auto") -> Timings:
    """Time all codecs in alternation on one thread. `kernel` selects their implementation, as for `Codec`."""
    n = settings.size_bytes // 4
    import torch

    with _one_thread():
        generator = torch.Generator().manual_seed(SEED)
        x, residual = torch.randn(n, generator=generator), torch.randn(n, generator=generator) * 0.3
        new_residual, out = torch.zeros(n), torch.zeros(n)
        operations: dict[Key, Operation] = {COPY: lambda: out.copy_(x)}
        for spec in codecs():
            codec = Codec(spec, kernel=kernel)
            message = torch.zeros(codec.message_bytes(n), dtype=torch.uint8)
            operations["encode", spec] = lambda c=codec, m=message: c.encode(x, residual, m, new_residual)
            operations["decode", spec] = lambda c=codec, m=message: c.decode(m, out)
        seconds = _time_interleaved(operations, settings.rounds)
    return Timings(seconds, {spec: _written_fraction(spec, kernel) for spec in codecs()})


def _time_interleaved(operations: Mapping[Key, Operation], rounds: int) -> dict[Key, list[float]]:
    """Time the operations in alternation, `rounds` times each, after a warm-up."""
    trials = [{key: _thread_seconds(run) for key, run in operations.items()} for _ in range(WARM_ROUNDS + rounds)]
    return {key: [trial[key] for trial in trials[WARM_ROUNDS:]] for key in operations}


def _thread_seconds(operation: Operation) -> float:
    began_s = time.thread_time()
    operation()
    return time.thread_time() - began_s


def _written_fraction(spec: str, kernel: str) -> float:
    """Return the fraction of message bytes that encoding overwrites, by comparing two differently prefilled buffers."""
    import torch

    x = torch.randn(CHECKED_VALUES, generator=torch.Generator().manual_seed(SEED))
    codec = Codec(spec, kernel=kernel)
    messages = torch.zeros(2, codec.message_bytes(x.numel()), dtype=torch.uint8)
    messages[1] = 0xFF
    for message in messages:
        codec.encode(x, None, message, None)
    return (messages[0] == messages[1]).double().mean().item()


def summarize(settings: CodecSettings, timings: Timings | StepTimings) -> Result:
    """Build one check and one row per codec and operation."""
    if isinstance(timings, StepTimings):
        return _summarize_steps(settings, timings)
    facts = {"size_bytes": settings.size_bytes, "rounds": settings.rounds}
    checks, rows = _summarize_cpu(timings, settings.size_bytes)
    versions = describe_versions((*NUMERIC_PACKAGES, "numba"))
    return make_result("codec", checks=checks, rows=rows, facts={"threads": 1, **facts}, versions=versions)


def _summarize_steps(settings: CodecSettings, timings: StepTimings) -> Result:
    assert settings.model is not None
    checks, rows = [], []
    for (spec, ranks), trials in timings.seconds.items():
        encode_s, decode_s = map(statistics.median, zip(*trials, strict=True))
        scaled = [sum(trial) * timings.flops_per_s / REFERENCE_FLOPS for trial in trials]
        if (settings.model, spec, ranks) == STEP_GOAL_CASE:
            checks.append(make_check(f"step_s_at_100_gflops {spec}", bootstrap_median(scaled), STEP_GOAL, unit="s"))
        row = {"codec": spec, "ranks": ranks, "encode_s": encode_s, "decode_s": decode_s}
        row |= {"step_s": statistics.median(map(sum, trials)), "at_100_gflops_s": statistics.median(scaled)}
        rows.append(row | {"predicted_s": cpu_seconds(spec, MATRICES[settings.model], ranks, timings.flops_per_s)})
    facts = {"model": settings.model, "threads": 1, "rounds": settings.rounds}
    facts["matmul_gflops"] = round(timings.flops_per_s / 1e9, 1)
    versions = describe_versions((*NUMERIC_PACKAGES, "numba"))
    return make_result("codec", checks=checks, rows=rows, facts=facts, versions=versions)


def _summarize_cpu(timings: Timings, size_bytes: int) -> tuple[list[Check], list[dict[str, Any]]]:
    def check(name: str, spec: str, value: Interval | float, unit: str = "ratio") -> Check:
        return make_check(f"{name} {spec}", value, GOALS[name], unit=unit)

    def bits_per_value(spec: str) -> float:
        return 8 * message_bytes(spec, size_bytes // 4) / (size_bytes // 4) if spec else 32.0

    checks, rows = [], []
    for (verb, spec), seconds in timings.seconds.items():
        if spec:
            ratios = [copy_s / own_s for copy_s, own_s in zip(timings.seconds[COPY], seconds, strict=True)]
            checks.append(check(f"{verb}_vs_copy", spec, bootstrap_median(ratios)))
        median_s = statistics.median(seconds)
        row = {"verb": verb, "codec": spec, "median_s": median_s, "fp32_gb_per_s": size_bytes / median_s / 1e9}
        rows.append(row | {"bits_per_value": bits_per_value(spec)})
    checks += [check("bytes_written", spec, fraction) for spec, fraction in timings.written.items()]
    return [*checks, check("bits_per_value", SPARSEST, bits_per_value(SPARSEST), "bits")], rows


def bootstrap_median(samples: list[float]) -> Interval:
    """Return the median with its bootstrap interval. Unlike `median_interval`, it has bounds for any sample size."""
    rng = random.Random(SEED)
    medians = sorted(statistics.median(rng.choices(samples, k=len(samples))) for _ in range(RESAMPLES))
    edge = round(RESAMPLES * (1 - CONFIDENCE) / 2)
    return Interval(statistics.median(samples), medians[edge], medians[-1 - edge])


BENCHMARK = Benchmark(CodecSettings, measure, summarize, smallest="--size 64KiB --rounds 1")
