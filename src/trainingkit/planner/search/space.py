"""Enumerate the valid combinations of degrees, micro-batch size, schedule, checkpointing and sharding.

Invalid branches are never built. They are counted per rule, so that the planner can explain what it excluded. A user
can restrict the search to layouts with given settings, as in `--fix tp=8,recompute=full`.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields
from itertools import product
from typing import get_args

from trainingkit.core.choices import match_choice, nearest
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import report_reading
from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.layout import Layout, Recompute, TrainingJob
from trainingkit.planner.models import Transformer
from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.trainable import runs_as_predicted

MAX_MICRO_BATCH = 64
LONG_SEQUENCE = 16384
RULES = {
    "tp island": "tensor parallelism stays inside an island of fast links",
    "tp heads": "attention heads and key-value heads must be divisible by the tensor-parallel degree",
    "tp ffn": "the feed-forward width must be divisible by the tensor-parallel degree",
    "pp layers": "each stage needs at least one layer",
    "cp short": f"below {LONG_SEQUENCE:,} tokens per sample, context parallelism is only tried if nothing else fits",
    "batch": "the global batch must be divisible by replicas times micro-batch",
    "interleaved": "interleaving needs a micro-batch count that is a multiple of the stage count",
    "shard pp": "stages keep parameters and gradients over several micro-batches, so only optimizer states are sharded",
    "train": "`trainingkit train` must be able to run it; --any-trainer lists the others",
    "ep": "the expert-parallel degree must divide both the number of experts and the data-parallel degree",
}
"""Descriptions of the rules that exclude branches of the search space."""

SHARD_ALIASES = {"none": "0", "ddp": "0", "no": "0", "fsdp": "3", "fullshard": "3", "shardgradop": "2"}
SHARD_ALIASES |= {f"{word}{stage}": str(stage) for stage in range(4) for word in ("zero", "stage", "zerostage")}
"""Names for the stages of sharding."""
FixedChoices = tuple[tuple[str, str], ...]
FIXABLE_SETTINGS = tuple(f.name for f in fields(Layout) if f.name not in ("shard_group", "codec", "every", "tau"))


@dataclass(frozen=True)
class Space:
    """The options that the search varies. Codecs and local steps affect convergence, so they are off by default."""

    schedules: tuple[str, ...] = ("1f1b", "interleaved", "zb-h1", "zb-v")
    recomputes: tuple[Recompute, ...] = ("none", "selective", "full")
    shards: tuple[int, ...] = (0, 1, 2, 3)
    codecs: tuple[str, ...] = ("none",)
    everys: tuple[int, ...] = (1,)
    most_virtual: int = 12
    accepts: Callable[[Layout], bool] | None = None
    tau: int = 0
    """The steps that a sync round overlaps with."""
    min_replicas: int = 1
    """The fewest copies of the model. A run with several can lose one."""
    min_context_tokens: int = LONG_SEQUENCE
    """The sequence length from which context parallelism is tried."""


def divisors(n: int) -> list[int]:
    """Return the divisors of `n` in ascending order."""
    low = [d for d in range(1, math.isqrt(n) + 1) if n % d == 0]
    return low + [n // d for d in reversed(low) if d * d != n]


def layouts(job: TrainingJob, cluster: Cluster, space: Space, cut: Counter[str]) -> Iterator[Layout]:
    """Yield every valid layout that uses all devices, counting excluded branches by rule in `cut`."""
    for tp, pp, cp, dp in _mesh_degrees(job, cluster, space, cut):
        for ep in _expert_degrees(job, dp * cp, cut):
            for layout in _layouts_for_degrees(job, space, (tp, pp, dp, cp, ep), cluster.island, cut):
                if is_offered(job, space, layout):
                    yield layout
                else:
                    cut["train"] += 1


def is_offered(job: TrainingJob, space: Space, layout: Layout) -> bool:
    """Return whether the job's trainer runs a layout, and the space accepts it. Other trainers may run any."""
    if job.trainer and not runs_as_predicted(job, layout):
        return False
    return space.accepts is None or space.accepts(layout)


def _mesh_degrees(
    job: TrainingJob, cluster: Cluster, space: Space, pruned: Counter[str]
) -> Iterator[tuple[int, int, int, int]]:
    for tp in _tensor_degrees(job, cluster, pruned):
        rest = cluster.devices // tp
        for pp in divisors(rest):
            if pp > _layer_count(job):
                pruned["pp layers"] += 1
                continue
            for cp in _context_degrees(job, space, rest // pp, pruned):
                yield tp, pp, cp, rest // pp // cp


def _tensor_degrees(job: TrainingJob, cluster: Cluster, pruned: Counter[str]) -> Iterator[int]:
    model = job.model
    if not isinstance(model, Transformer):
        yield 1
        return
    for tp in divisors(cluster.devices):
        if tp > cluster.island or cluster.island % tp:
            pruned["tp island"] += 1
        elif model.heads % tp or (model.kv_heads % tp and tp % model.kv_heads):
            pruned["tp heads"] += 1
        elif model.ffn % tp or model.shared_ffn % tp or model.dense_ffn % tp:
            pruned["tp ffn"] += 1
        else:
            yield tp


def _layer_count(job: TrainingJob) -> int:
    return job.model.layers if isinstance(job.model, Transformer) else 1


def _context_degrees(job: TrainingJob, space: Space, device_count: int, pruned: Counter[str]) -> Iterator[int]:
    yield 1
    if not isinstance(job.model, Transformer):
        return
    if job.trainer:  # It divides the heads, and pads a sample to any multiple.
        degrees = [cp for cp in divisors(job.model.heads)[1:] if cp <= job.seq]
    else:
        degrees = [cp for cp in (2, 4, 8, 16, 32) if job.seq % (2 * cp) == 0]
    degrees = [cp for cp in degrees if device_count % cp == 0]
    if job.seq < space.min_context_tokens:
        pruned["cp short"] += len(degrees)
        return
    yield from degrees


def _expert_degrees(job: TrainingJob, replicas: int, pruned: Counter[str]) -> Iterator[int]:
    yield 1
    experts = job.model.experts if isinstance(job.model, Transformer) else 0
    for ep in divisors(experts)[1:] if experts else []:
        if replicas % ep:
            pruned["ep"] += 1
        else:
            yield ep


def _layouts_for_degrees(
    job: TrainingJob, space: Space, degrees: tuple[int, int, int, int, int], island: int, pruned: Counter[str]
) -> Iterator[Layout]:
    tp, pp, dp, cp, ep = degrees
    if job.global_batch % dp:
        pruned["batch"] += 1
        return
    if job.trainer:
        sequence = (tp > 1 and job.software.sequence_parallel,)
        groups = _trainer_shard_groups(space, dp, cp, island // tp)
    else:
        sequence = (True, False) if tp > 1 and job.software.sequence_parallel and job.seq % (tp * cp) == 0 else (False,)
        groups = [(shard, 0) for shard in _zero_stages(space, pp, dp * cp, pruned)]
    if space.min_replicas > 1:
        groups = [
            (shard, group) for shard, group in groups if _count_replicas(dp * cp, shard, group) >= space.min_replicas
        ]
    exchanges = [
        (shard, group, codec, every)
        for shard, group in groups
        for codec, every in (product(space.codecs, space.everys) if dp > 1 and (group or not shard) else [("none", 1)])
    ]
    recomputes: tuple[Recompute, ...] = ("none",) if job.is_conv else space.recomputes
    for micro in divisors(job.global_batch // dp):
        if micro > MAX_MICRO_BATCH and not job.is_conv:
            break
        pipes = list(_schedules(job, space, pp, job.global_batch // dp // micro, pruned))
        for (schedule, virtual), recompute, (shard, group, codec, every), sp in product(
            pipes, recomputes, exchanges, sequence
        ):
            tau = space.tau if every > 1 else 0
            yield Layout(tp, pp, dp, cp, ep, micro, schedule, virtual, recompute, shard, group, sp, codec, every, tau)


def _zero_stages(space: Space, pp: int, ranks: int, pruned: Counter[str]) -> list[int]:
    shards = [shard for shard in space.shards if shard == 0 or ranks > 1]
    if pp > 1 and any(shard > 1 for shard in shards):
        pruned["shard pp"] += 1
        return [shard for shard in shards if shard < 2]
    return shards


def _trainer_shard_groups(space: Space, dp: int, cp: int, near_ranks: int) -> list[tuple[int, int]]:
    """Return pairs of a ZeRO stage and a group size. The trainer shards fully, and always over its context ranks."""
    groups = [(0, 0)] if 0 in space.shards and cp == 1 else []
    if 3 not in space.shards or dp * cp == 1:
        return groups
    # Beside all ranks: the context ranks alone, a host's ranks, and the most that leave the required replicas.
    sizes = {cp, near_ranks}
    if space.min_replicas > 1:
        sizes.add(cp * max(size for size in divisors(dp) if size == 1 or dp // size >= space.min_replicas))
    return [*groups, (3, 0), *((3, size) for size in sorted(sizes) if 1 < size < dp * cp)]


def _count_replicas(ranks: int, shard: int, shard_group: int) -> int:
    return ranks // (shard_group or ranks) if shard else ranks


def _schedules(job: TrainingJob, space: Space, pp: int, micros: int, pruned: Counter[str]) -> Iterator[tuple[str, int]]:
    """Yield each valid schedule with its number of chunks per stage."""
    if pp == 1:
        yield "1f1b", 1
        return
    for schedule in space.schedules:
        entry = SCHEDULES.get(schedule)
        if job.trainer and entry.trained is None:
            pruned["train"] += 1
        elif not entry.needs_chunks:
            yield schedule, 1
        elif entry.folded:
            yield from [(schedule, 2)] if _layer_count(job) >= 2 * pp else []
        elif micros % pp:
            pruned["interleaved"] += 1
        else:
            max_chunks = min(space.most_virtual, _layer_count(job) // pp)
            yield from (("interleaved", virtual) for virtual in range(2, max_chunks + 1))


def parse_fixed(text: str) -> FixedChoices:
    """Parse text such as 'tp=8, recompute=full' into (name, value) pairs.

    Raises:
        ConfigError: If a part has no `=` or does not name a layout setting.
    """
    fixed = []
    for part in text.split(","):
        name, equals, value = (piece.strip() for piece in part.partition("="))
        name = match_choice(name, FIXABLE_SETTINGS) or name
        if not equals or name not in FIXABLE_SETTINGS:
            close = nearest(name, FIXABLE_SETTINGS)
            raise ConfigError(
                "`--fix` does not name a layout setting.",
                field="--fix",
                found=repr(part.strip()),
                expected="name=value with one of " + ", ".join(FIXABLE_SETTINGS),
                next_step=f"Did you mean {close}=...?" if close else "Write for example tp=8,pp=4.",
            )
        fixed.append((name, _normalize_value(name, value)))
    return tuple(fixed)


def _normalize_value(name: str, value: str) -> str:
    """Normalize a value, for example "ZeRO-3" to "3" or "FULL" to "full"."""
    known = {"recompute": get_args(Recompute), "schedule": SCHEDULES.names(), "sequence_parallel": ("true", "false")}
    canonical = SHARD_ALIASES.get(re.sub(r"[\s_-]", "", value.lower())) if name == "shard" else None
    canonical = canonical or match_choice(value, known.get(name, ())) or value.lower()
    if canonical != value.lower():
        report_reading(f"{name}={value}", canonical)
    return canonical


def matches_fixed_settings(fixed: FixedChoices, layout: Layout) -> bool:
    """Return whether a layout matches all fixed settings."""
    return all(str(getattr(layout, name)).lower() == value for name, value in fixed)


def fixed_setting_error(job: TrainingJob, cluster: Cluster, space: Space, fixed: FixedChoices) -> ConfigError | None:
    """Return an error for the first fixed setting that no valid layout has, or None."""
    valid = list(layouts(job, cluster, space, Counter()))
    for name, value in fixed:
        legal = sorted({getattr(layout, name) for layout in valid})
        if valid and value not in {str(one).lower() for one in legal}:
            words = ", ".join(str(one) for one in legal)
            others = ". For the layouts of other trainers, add --any-trainer." if job.trainer else ""
            return ConfigError(
                f"No legal layout has {name} = {value}.",
                field=f"--fix {name}",
                found=value,
                expected=f"one of {words}",
                next_step=f"The nearest that works: --fix {name}={_find_closest_value(value, legal)}{others}",
            )
    return None


def _find_closest_value(value: str, legal: list[object]) -> object:
    if value.isdecimal() and all(isinstance(one, int) for one in legal):
        return min((one for one in legal if isinstance(one, int)), key=lambda one: abs(one - int(value)))
    return nearest(value, [str(one) for one in legal]) or legal[0]
