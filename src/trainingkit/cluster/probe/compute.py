"""Measure how fast a worker computes.

`measure_host` times matmuls and copies, each as the best of a few short trials. An n x n matmul counts as 2 n^3
operations, and a copy counts only the bytes that it reads.

`measure_training` times a transformer block, an AdamW update, and the overhead of FSDP2 and tensor parallelism. All
workers measure concurrently, because they may share cores. A single-threaded worker measures CPU time, which excludes
waiting for a core. A block's time for t tokens is modeled as `start_s + t / tokens_per_s` and fitted from two batch
sizes. The parallelism overheads are fitted in the same way.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from statistics import median

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from trainingkit.cluster.machine import cpu_name, cpu_quota, has_fast_bf16, total_memory, usable_cores
from trainingkit.cluster.messages import max_over_ranks

GEMM_SIDE = 768
COPY_BYTES = 64 << 20
HOST_TRIAL_S = 0.15

WIDTHS = (128, 512)
TOKENS = (32, 256)
HEAD_DIM = 64
SEQ = 32
"""The sequence length. It is short because the cost of attention is estimated from matmul speed instead."""
TRAINING_TRIAL_S = 0.5
MESSAGE_BYTES = (64 << 10, 4 << 20)
MESSAGES = 7
"""The number of messages timed per size."""
MIN_RUNS = 5
"""The minimum number of runs per measurement. The median is used."""


@dataclass(frozen=True)
class HostRates:
    """The hardware and measured speed of one rank's host.

    Args:
        threads: The number of threads used for the measurements.
        ram_bytes: The host's memory, or the container's limit if that is smaller.
        gemm_fp32_gflops, gemm_bf16_gflops: Matmul speed in GFLOP/s.
        copy_gb_per_s: Memory bandwidth in GB read per second.
    """

    rank: int
    name: str
    cpu: str
    cores: int
    threads: int
    ram_bytes: int
    gemm_fp32_gflops: float
    gemm_bf16_gflops: float
    copy_gb_per_s: float


def measure_host(
    rank: int, *, side: int = GEMM_SIDE, copy_bytes: int = COPY_BYTES, try_s: float = HOST_TRIAL_S
) -> HostRates:
    """Measure this host with torch's current thread count. Takes about 4 * `try_s` seconds."""
    source, target = torch.ones(copy_bytes // 4), torch.zeros(copy_bytes // 4)
    copy_s = fastest(lambda: target.copy_(source), try_s)
    return HostRates(
        rank=rank,
        name=socket.gethostname(),
        cpu=cpu_name(),
        cores=usable_cores(),
        threads=torch.get_num_threads(),
        ram_bytes=total_memory(),
        gemm_fp32_gflops=gemm_gflops(torch.float32, side, try_s),
        # Emulated bf16 would take seconds at the full size.
        gemm_bf16_gflops=gemm_gflops(torch.bfloat16, side if has_fast_bf16() else side // 3, try_s),
        copy_gb_per_s=copy_bytes / copy_s / 1e9,
    )


def gemm_gflops(dtype: torch.dtype, side: int, try_s: float) -> float:
    """Measure the speed of a square matmul in GFLOP/s."""
    generator = torch.Generator().manual_seed(0)
    left, right = (torch.randn(side, side, generator=generator).to(dtype) for _ in range(2))
    return 2 * side**3 / fastest(lambda: left @ right, try_s) / 1e9


def fastest(work: Callable[[], object], try_s: float) -> float:
    """Call `work` once to warm up, then for `try_s` seconds (at least twice), and return its shortest time."""
    work()
    return min(_time_runs(work, 2, try_s))


def _time_runs(
    work: Callable[[], object], min_runs: int, try_s: float = 0.0, clock: Callable[[], float] = time.perf_counter
) -> list[float]:
    """Run `work` at least `min_runs` times and until `try_s` has passed, and return the seconds of each run."""
    end, times = time.perf_counter() + try_s, list[float]()
    while len(times) < min_runs or time.perf_counter() < end:
        begin = clock()
        work()
        times.append(clock() - begin)
    return times


@dataclass(frozen=True)
class TrainingRates:
    """One worker's training speed while all other workers also train.

    Args:
        precision: "bf16" if the CPU supports it natively, otherwise "fp32".
        widths: The hidden sizes of the measured blocks.
        start_s, flops: For each width, the fixed overhead in seconds and the FLOP/s beyond it.
        update_s: AdamW's time per million parameters.
        messages: (seconds per message, seconds per byte) by operation: "reduce" (all-reduce), "send" (to the next
            rank), "shard" (FSDP2, per parameter byte) and "split" (tensor parallelism, per output byte).
    """

    rank: int
    precision: str
    widths: tuple[int, ...]
    start_s: tuple[float, ...]
    flops: tuple[float, ...]
    update_s: float
    messages: dict[str, tuple[float, float]]


def measure_training(
    rank: int, group: dist.ProcessGroup | None, *, fast_links: bool = True, try_s: float = TRAINING_TRIAL_S
) -> TrainingRates:
    """Train sample blocks for a few seconds. All ranks must call this.

    Args:
        group: None for a single process.
        fast_links: Whether to time messages and parallel blocks, which could take minutes on slow links.
        try_s: Seconds per measurement. Five measurements are taken, or eleven with a group.
    """
    precision = "bf16" if has_fast_bf16() else "fp32"
    # CPU time does not show a quota below one core. The planner accounts for workers that share whole cores.
    single_threaded = torch.get_num_threads() == 1
    clock, share = (time.process_time, min(1.0, cpu_quota() or 1.0)) if single_threaded else (time.perf_counter, 1.0)

    def seconds(work: Callable[[], object]) -> float:
        if group is not None:
            dist.barrier(group=group)
        work()  # warm-up
        return median(_time_runs(work, MIN_RUNS, try_s, clock)) / share

    starts, rates = [], []
    for width in WIDTHS:
        few, many = (seconds(_make_training_pass(Block(width), width, tokens, precision)) for tokens in TOKENS)
        per_token = max(many - few, 0.1 * many) / (TOKENS[1] - TOKENS[0])
        starts.append(max(0.0, few - TOKENS[0] * per_token))
        rates.append(pass_flops(width) / per_token)
    block = Block(WIDTHS[-1])
    for parameter in block.parameters():
        parameter.grad = torch.ones_like(parameter)
    millions = sum(parameter.numel() for parameter in block.parameters()) / 1e6
    update_s = seconds(torch.optim.AdamW(block.parameters(), lr=0.0).step) / millions
    messages = _message_costs(group) | _parallelism_overheads(group, try_s) if group is not None and fast_links else {}
    return TrainingRates(rank, precision, WIDTHS, tuple(starts), tuple(rates), update_s, messages)


def _parallelism_overheads(group: dist.ProcessGroup, try_s: float) -> dict[str, tuple[float, float]]:
    """Measure the extra time of a sharded and of a tensor-parallel block, as a function of bytes."""
    mesh = DeviceMesh.from_group(group, "cpu")

    def extra_s(width: int, tokens: int, parallelize: Callable[[Block], object], *, part: float = 1.0) -> float:
        wall_times = []
        for change in (lambda _block: None, parallelize):
            block = Block(width)
            change(block)
            work = _make_training_pass(block, width, tokens, "fp32")
            dist.barrier(group=group)
            work()  # warm-up
            runs = max_over_ranks(group, try_s / median(_time_runs(work, MIN_RUNS)))[0]
            wall_times.append(max_over_ranks(group, median(_time_runs(work, max(MIN_RUNS, int(runs)))))[0])
        return max(0.0, wall_times[1] - part * wall_times[0])  # each rank still does this fraction of the work

    def shard(block: Block) -> None:
        fully_shard(block, mesh=mesh)

    def split(block: Block) -> None:
        plan = dict.fromkeys(("query", "key", "value", "gate", "up"), ColwiseParallel())
        parallelize_module(block, mesh, {**plan, **dict.fromkeys(("output", "down"), RowwiseParallel())})

    few, many = TOKENS
    wide = WIDTHS[-1]
    overheads = {"shard": _fit_line(*((49 * width**2, extra_s(width, few, shard)) for width in WIDTHS))}
    ranks = dist.get_world_size(group)
    if (wide // HEAD_DIM) % ranks == 0:
        points = ((4 * tokens * wide, extra_s(wide, tokens, split, part=1 / ranks)) for tokens in (few, many))
        overheads["split"] = _fit_line(*points)
    return overheads


def _fit_line(one: tuple[float, float], other: tuple[float, float]) -> tuple[float, float]:
    """Fit a line through two (bytes, seconds) points, and return its intercept and slope."""
    per_byte = max(0.0, other[1] - one[1]) / (other[0] - one[0])
    return max(0.0, one[1] - per_byte * one[0]), per_byte


def _message_costs(group: dist.ProcessGroup) -> dict[str, tuple[float, float]]:
    """Measure the seconds per message and per byte on the slowest rank."""
    rank, ranks = dist.get_rank(group), dist.get_world_size(group)

    def reduce(sent: torch.Tensor) -> None:
        dist.all_reduce(sent, group=group)

    def send(sent: torch.Tensor) -> None:
        work = dist.isend(sent, group=group, group_dst=(rank + 1) % ranks)
        dist.recv(torch.empty_like(sent), group=group, group_src=(rank - 1) % ranks)
        if work is not None:
            work.wait()

    costs = {}
    for kind, move in (("reduce", reduce), ("send", send)):
        points = []
        for n_bytes in MESSAGE_BYTES:
            work = partial(move, torch.ones(n_bytes // 4))
            points.append((n_bytes, max_over_ranks(group, median(_time_runs(work, MESSAGES)))[0]))
        costs[kind] = _fit_line(*points)
    return costs


def pass_flops(width: int) -> float:
    """Return the FLOPs per token of a block's forward and backward pass."""
    return 3 * 2.0 * (12.25 * width**2 + 2 * SEQ * width)


class Block(nn.Module):
    """A decoder block with RMSNorm, rotary embeddings, attention and a gated MLP.

    It uses as many operators as the transformers implementation, because their overhead matters on small batches.
    """

    def __init__(self, width: int) -> None:
        super().__init__()
        wide = width * 11 // 4
        self.scales = nn.ParameterList(torch.ones(width) for _ in range(2))
        self.query, self.key, self.value, self.output = (nn.Linear(width, width, bias=False) for _ in range(4))
        self.gate, self.up = (nn.Linear(width, wide, bias=False) for _ in range(2))
        self.down = nn.Linear(wide, width, bias=False)
        frequencies = 10_000.0 ** -(torch.arange(HEAD_DIM) % (HEAD_DIM // 2) / (HEAD_DIM // 2))
        angles = torch.outer(torch.arange(SEQ), frequencies)
        self.cosine, self.sine = angles.cos(), angles.sin()

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """Transform hidden states of shape [samples, SEQ, width]."""
        normed = _rms_norm(hidden, self.scales[0])
        query, key, value = (
            layer(normed).unflatten(-1, (-1, HEAD_DIM)).transpose(1, 2) for layer in (self.query, self.key, self.value)
        )
        mixed = F.scaled_dot_product_attention(
            self._apply_rotary(query), self._apply_rotary(key), value, is_causal=True
        )
        hidden = hidden + self.output(mixed.transpose(1, 2).flatten(2))
        normed = _rms_norm(hidden, self.scales[1])
        return hidden + self.down(F.silu(self.gate(normed)) * self.up(normed))

    def _apply_rotary(self, heads: torch.Tensor) -> torch.Tensor:
        one, other = heads.chunk(2, dim=-1)
        return heads * self.cosine + torch.cat((-other, one), dim=-1) * self.sine


def _rms_norm(hidden: torch.Tensor, scale: torch.Tensor) -> torch.Tensor:
    return scale * (hidden * torch.rsqrt(hidden.pow(2).mean(-1, keepdim=True) + 1e-6))


def _make_training_pass(block: Block, width: int, tokens: int, precision: str) -> Callable[[], object]:
    """Return a function that runs the block's forward and backward pass on `tokens` tokens."""
    hidden = torch.randn(tokens // SEQ, SEQ, width, requires_grad=True)

    def work() -> None:
        with torch.autocast("cpu", torch.bfloat16, enabled=precision == "bf16"):
            loss = block(hidden).sum()
        loss.backward()

    return work
