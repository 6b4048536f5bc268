"""Search layouts in the order of their lower bounds, until no bound beats the K-th best plan.

A layout's bound is its step time with the pipeline time replaced by a lower bound. The result is therefore exactly the
K best valid layouts that fit in memory, although most layouts are never simulated. If none fits, the error says how
much memory or how many hosts are needed.

The pipeline's bound has three terms: a stage waits for the first micro-batch, computes all micro-batches, and is
followed by the last backward pass of the earlier stages. For equal stages this is exact under 1F1B and interleaved
1F1B. If backward is split, a stage may end with a weight gradient, so the last term is omitted.

On unequal hosts, the times model `balance = "auto"`, which gives faster replicas more samples, as far as their memory
allows.
"""

from __future__ import annotations

import contextlib
import gc
import heapq
import math
from bisect import insort
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache, partial

from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_bytes
from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.cost.stages import pipe_costs, scale_pass_times
from trainingkit.planner.cost.step import assemble_step, pipe_seconds, with_sharding
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.memory import Memory, peak_memory
from trainingkit.planner.schedule import SCHEDULES, PipeCosts
from trainingkit.planner.search.plan import Plan, complexity
from trainingkit.planner.search.space import FixedChoices, Space, fixed_setting_error, layouts, matches_fixed_settings

MIN_GAIN = 0.05
"""The trainer keeps equal shares unless others save this fraction of the compute time."""

HOST_MULTIPLES = (2, 4, 8, 16, 32, 64, 128, 256)
"""Multiples of the host count to try. Small hosts need the high ones, because they limit tensor parallelism."""

SHOW_EVERY = 2000
TIGHT_SPEEDUP = 1.05


@dataclass(frozen=True)
class SearchResult:
    """The result of a search.

    Args:
        plans: The best plans, best first.
        considered: The number of valid layouts.
        too_big: The number of examined layouts that did not fit in memory.
        timed: The number of layouts that were simulated.
        cut: The number of branches that each rule in `space.RULES` excluded.
        faster_tight: A clearly faster plan whose memory is tight, if there is one.
    """

    plans: list[Plan]
    considered: int
    too_big: int
    timed: int
    cut: dict[str, int]
    faster_tight: Plan | None = None


@contextlib.contextmanager
def _gc_paused() -> Iterator[None]:
    """Pause garbage collection. It would take a tenth of the search time, and the search creates no cycles."""
    running = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if running:
            gc.enable()


@_gc_paused()
def search(
    job: TrainingJob,
    cluster: Cluster,
    space: Space,
    *,
    top: int = 10,
    fixed: FixedChoices = (),
    show: Callable[[float], None] | None = None,
    advise: bool = True,
) -> SearchResult:
    """Return the `top` best plans that match `fixed` and fit in memory. If none surely fits, allow a tight fit.

    A short sample is split over context ranks only if `fixed` asks for that, or nothing else surely fits.

    Args:
        advise: If nothing fits, search for a host count to suggest.

    Raises:
        ConfigError: If no layout is valid or none fits in memory. The message suggests what would work.
    """
    any_context = replace(space, min_context_tokens=0)
    run = partial(_search, job, cluster, top=top, fixed=fixed, show=show)
    if job.seq >= space.min_context_tokens or job.trainer is None:
        return run(space, advise=advise)
    if "cp" not in dict(fixed):
        with contextlib.suppress(ConfigError):
            result = run(space, advise=False)
            if result.plans[0].verdict == "fits":
                return result
    return run(any_context, advise=advise)


def _search(
    job: TrainingJob,
    cluster: Cluster,
    space: Space,
    *,
    top: int,
    fixed: FixedChoices,
    show: Callable[[float], None] | None,
    advise: bool,
) -> SearchResult:
    cut: Counter[str] = Counter()
    bounds = _layout_lower_bounds(job, cluster, space, cut, fixed, show)
    if not bounds:
        error = fixed_setting_error(job, cluster, space, fixed) if fixed else None
        raise error or _no_layout_error(job, cluster, cut, fixed)
    best: list[Plan] = []
    tight: list[tuple[float, Layout]] = []
    too_big = timed = 0
    for bound, layout in bounds:
        if len(best) >= top and bound > best[-1].merit_s:
            break
        memory = peak_memory(job, cluster, layout)
        if memory.high > cluster.gpu.memory_bytes:
            too_big += 1
            if memory.verdict(cluster.gpu.memory_bytes) == "tight":
                tight.append((bound, layout))
            continue
        timed += 1
        _insert_ranked(best, timed_plan(job, cluster, layout, memory), top)
    limit_s = best[0].merit_s / TIGHT_SPEEDUP if best else math.inf
    tight_plans = _find_fastest_layouts(job, cluster, tight, 1 if best else top, limit_s)
    if not best and not tight_plans:
        raise out_of_memory_error(job, cluster, space, [layout for _, layout in bounds], advise=advise)
    if show is not None:
        show(1.0)
    rules = {rule: count for rule, count in cut.items() if count}
    faster_tight = tight_plans[0] if best and tight_plans else None
    return SearchResult(best or tight_plans, len(bounds), too_big, timed or len(tight_plans), rules, faster_tight)


def _find_fastest_layouts(
    job: TrainingJob, cluster: Cluster, bounds: list[tuple[float, Layout]], plan_count: int, limit_s: float
) -> list[Plan]:
    """Return the `plan_count` best of the layouts that beat `limit_s`, regardless of memory."""
    best: list[Plan] = []
    for bound, layout in bounds:
        if bound > limit_s or (len(best) >= plan_count and bound > best[-1].merit_s):
            break
        _insert_ranked(best, timed_plan(job, cluster, layout), plan_count)
    return [plan for plan in best if plan.merit_s < limit_s]


def _insert_ranked(best: list[Plan], plan: Plan, plan_count: int) -> None:
    insort(best, plan, key=lambda each: (each.merit_s, each.layout))
    del best[plan_count:]


def timed_plan(job: TrainingJob, cluster: Cluster, layout: Layout, memory: Memory | None = None) -> Plan:
    """Simulate a layout and return its plan."""
    costs = sharded_costs(job, cluster, layout)
    micros = layout.micro_batches(job.global_batch)
    pipe_s = max(pipe_seconds(cluster, layout, costs, micros), _pipe_bound_s(cluster, layout, costs, micros))
    time = assemble_step(job, cluster, layout, costs, pipe_s)
    return Plan(job, cluster, layout, time, memory or peak_memory(job, cluster, layout))


def bound_s(job: TrainingJob, cluster: Cluster, layout: Layout) -> float:
    """Return a lower bound on the layout's step time, including the complexity penalty of `Plan.merit_s`."""
    key = _CostKey(job, cluster, layout)
    plain = _cached_costs(key)
    costs = _adjust_costs(job, cluster, layout, plain)
    micros = layout.micro_batches(job.global_batch)
    pipe_s = _plain_bound_s(key) if costs is plain else _pipe_bound_s(cluster, layout, costs, micros)
    return assemble_step(job, cluster, layout, costs, pipe_s).step_s * complexity(layout)


def _pipe_bound_s(cluster: Cluster, layout: Layout, costs: PipeCosts, micros: int) -> float:
    """Return a lower bound on the pipeline's time, allowing for CPU stages that speed up while others are idle."""
    bound = pipe_bound_s(layout.schedule, costs, micros)
    if cluster.workers is None:
        return bound
    work = micros * sum(costs.busy_s(stage) for stage in range(costs.stages)) / costs.stages
    return max(work, bound / cluster.workers.alone)


def pipe_bound_s(schedule: str, costs: PipeCosts, micros: int) -> float:
    """Return a lower bound on the time of `micros` micro-batches under `schedule`."""
    splits = SCHEDULES.get(schedule).splits
    head, best = 0.0, 0.0
    tails = [0.0] * costs.chunks
    work = zip(costs.forward_s, costs.backward_s, costs.weight_s, strict=True)
    for forward, backward, weight in work:
        tail = 0.0 if splits else min(tails)
        best = max(best, head + micros * (sum(forward) + sum(backward) + sum(weight)) + tail)
        head += forward[0] + costs.send_s
        if not splits:
            tails = [t + b + costs.send_s for t, b in zip(tails, backward, strict=True)]
    return best


def sharded_costs(job: TrainingJob, cluster: Cluster, layout: Layout) -> PipeCosts:
    """Return the pipeline costs including FSDP, reusing the cached costs of equivalent layouts."""
    return _adjust_costs(job, cluster, layout, _cached_costs(_CostKey(job, cluster, layout)))


def _adjust_costs(job: TrainingJob, cluster: Cluster, layout: Layout, costs: PipeCosts) -> PipeCosts:
    """Adjust pipeline costs for batch balancing across unequal hosts, and add FSDP's collectives."""
    if cluster.hosts:
        costs = scale_pass_times(costs, batch_shares(job, cluster, layout)[1])
    return with_sharding(job, cluster, layout, costs)


def batch_shares(job: TrainingJob, cluster: Cluster, layout: Layout) -> tuple[list[int], float]:
    """Return each rank's samples per micro-batch, and the compute time relative to that of equal shares.

    Time and memory are taken as linear in the samples. Each sample goes to the rank that would finish it first.
    """
    equal = [layout.micro_batch] * layout.dp, 1.0
    rates = {host.device_rate for host in cluster.hosts}
    if len(rates) < 2 or not layout.is_plain or (job.trainer and not job.trainer.balanced):
        return equal
    size, double = layout.micro_batch, replace(layout, micro_batch=2 * layout.micro_batch)
    growth = pipe_costs(job, cluster, double).busiest_s / pipe_costs(job, cluster, layout).busiest_s - 1
    used, doubled = (peak_memory(job, cluster, each).high for each in (layout, double))
    ranks = [host for host in cluster.hosts for _ in range(host.devices)]
    limits = [size * (1 + max(0.0, host.gpu.memory_bytes - used) / (doubled - used)) for host in ranks]
    slowest = min(rates)

    def time(rank: int, samples: int) -> float:
        return (1 + min(1.0, max(0.0, growth)) * (samples / size - 1)) * slowest / ranks[rank].device_rate

    shares = [1] * len(ranks)
    queue = sorted((time(rank, 2), rank) for rank in range(len(ranks)))
    for _ in range((size - 1) * len(ranks)):
        _, rank = heapq.heappop(queue)
        shares[rank] += 1
        if shares[rank] + 1 <= limits[rank]:
            heapq.heappush(queue, (time(rank, shares[rank] + 1), rank))
    factor = max(time(rank, samples) for rank, samples in enumerate(shares))
    return (shares, factor) if factor < 1 - MIN_GAIN else equal


class _CostKey:
    """A cache key of everything that determines pipeline costs. The job and cluster are compared by identity."""

    def __init__(self, job: TrainingJob, cluster: Cluster, layout: Layout) -> None:
        self.job, self.cluster, self.layout = job, cluster, layout
        degrees = (layout.tp, layout.pp, layout.dp, layout.cp, layout.ep)
        settings = (layout.micro_batch, layout.schedule, layout.virtual, layout.recompute, layout.sequence_parallel)
        self.key = (id(job), id(cluster), *degrees, *settings)
        self.key += (layout.shard_over,) if job.trainer and layout.pp > 1 else ()

    def __hash__(self) -> int:
        return hash(self.key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _CostKey) and self.key == other.key


@lru_cache(maxsize=100_000)
def _cached_costs(key: _CostKey) -> PipeCosts:
    return pipe_costs(key.job, key.cluster, key.layout)


@lru_cache(maxsize=100_000)
def _plain_bound_s(key: _CostKey) -> float:
    """Return the cached pipeline bound for layouts without parameter sharding."""
    return _pipe_bound_s(key.cluster, key.layout, _cached_costs(key), key.layout.micro_batches(key.job.global_batch))


def _layout_lower_bounds(
    job: TrainingJob,
    cluster: Cluster,
    space: Space,
    pruned: Counter[str],
    fixed: FixedChoices,
    show: Callable[[float], None] | None,
) -> list[tuple[float, Layout]]:
    bounds = []
    for place, layout in enumerate(layouts(job, cluster, space, pruned)):
        if matches_fixed_settings(fixed, layout):
            bounds.append((bound_s(job, cluster, layout), layout))
        if show is not None and place % SHOW_EVERY == 0:
            show(place / (place + 10 * SHOW_EVERY))
    bounds.sort()
    return bounds


def _no_layout_error(job: TrainingJob, cluster: Cluster, pruned: Counter[str], fixed: FixedChoices) -> ConfigError:
    if fixed:
        return ConfigError(
            "Each `--fix` setting is possible, but not together with the others.",
            field="--fix",
            found=", ".join(f"{name}={value}" for name, value in fixed),
            expected=f"parallel degrees that multiply to {cluster.devices} devices and divide the batch",
            next_step="Remove one of them from --fix.",
        )
    devices = max(d for d in range(1, job.global_batch + 1) if job.global_batch % d == 0 and d <= cluster.devices)
    rounded = -(-job.global_batch // cluster.devices) * cluster.devices
    return ConfigError(
        "No layout is possible with this batch size and device count.",
        field="--global-batch",
        found=f"{job.global_batch} samples on {cluster.devices} devices; excluded by: "
        f"{', '.join(sorted(pruned)) or 'nothing'}",
        expected="a batch size that is divisible by the number of replicas",
        next_step=f"Use --global-batch {rounded}, or {devices} devices.",
    )


def out_of_memory_error(
    job: TrainingJob, cluster: Cluster, space: Space, candidates: list[Layout], *, advise: bool = True
) -> ConfigError:
    """Build the error for a search in which no layout fits in memory. `advise` searches for enough hosts."""
    if not advise:
        return ConfigError("No plan fits in memory.", field="cluster", next_step="Use more devices.")
    needed, layout = min(((peak_memory(job, cluster, one).high, one) for one in candidates), key=lambda pair: pair[0])
    nodes = nodes_that_fit(job, cluster, space)
    advice = "a device with more memory, or a smaller model"
    lora = "" if job.lora_rank or job.is_conv else " For fine-tuning, try --lora 8."
    return ConfigError(
        "No plan fits into the memory of these devices.",
        field="cluster",
        found=f"{format_bytes(cluster.gpu.memory_bytes)} each on {cluster.devices} devices; the smallest of "
        f"{len(candidates):,} plans needs {format_bytes(needed)} (tp {layout.tp}, pp {layout.pp}, dp {layout.dp}, "
        f"cp {layout.cp}, ep {layout.ep}, shard {layout.shard}, recompute {layout.recompute})",
        expected=f"devices with {format_bytes(needed)}, or more of them",
        next_step=f"Use {nodes} nodes, on which a plan fits; or {advice}.{lora}"
        if nodes is not None
        else f"Use {advice}: even {HOST_MULTIPLES[-1]} times as many nodes would not be enough.{lora}",
    )


def nodes_that_fit(job: TrainingJob, cluster: Cluster, space: Space) -> int | None:
    """Try larger host counts, and return the first on which a plan fits in memory, or None.

    Only layouts with a micro-batch size of 1 and full activation checkpointing are considered.
    """
    for multiple in HOST_MULTIPLES:
        larger = cluster.model_copy(update={"nodes": multiple * cluster.nodes, "hosts": ()})
        valid = layouts(job, larger, space, Counter())
        lean = (one for one in valid if one.micro_batch == 1 and (job.is_conv or one.recompute == "full"))
        if any(peak_memory(job, larger, one).high <= larger.gpu.memory_bytes for one in lean):
            return larger.nodes
    return None
