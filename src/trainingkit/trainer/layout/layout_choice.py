"""Choose the shape of one replica for measured hardware. Every automatic layout comes from `choose_layout`.

The launchers call it if a model does not fit whole on a device (`launch/hosts/layout.py`), and the workers call it for
`parallel = "auto"` (`auto_parallel.py`). They differ only in what they can measure. The first step that applies wins:

1. With the workers' measurements, the planner ranks all meshes of a model that it knows.
2. Otherwise "auto" keeps whole replicas if they fit.
3. A causal language model takes the fastest way of pooling memory (`trainer/memory/layouts.py`).
4. Otherwise "auto" takes a layout that needs little memory, with context ranks if a sample needs them.

The launchers import this module before torch, so each step imports what it needs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from trainingkit.config.compatibility import allows_layout
from trainingkit.config.recipe import Recipe
from trainingkit.core.context_split import can_split_context
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.parallel.section import Degrees
from trainingkit.trainer.memory.check import can_pool_memory
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.worker_memory import SHARDING_RATE, Device, SlowestLink

if TYPE_CHECKING:
    from torch import nn

    from trainingkit.planner import Answer
    from trainingkit.planner.cluster import Cluster
    from trainingkit.planner.search import Plan
    from trainingkit.trainer.memory.layouts import Candidate
    from trainingkit.trainer.memory_model import MemoryModel

MIN_REPORTED_SPEEDUP = 1.5
"""The speedup from which an alternative, such as using fewer hosts, is named."""
STREAMING_SLOWDOWN = 1.7
"""The assumed cost of streaming frozen weights, including the activation checkpointing that comes with it."""
WHOLE_REPLICAS = {"replicate": None, "shard": 1, "context": 1, "tensor": 1, "pipeline": 1, "expert": 1}


@dataclass(frozen=True)
class Hardware:
    """The measured devices and links of a run.

    Args:
        hosts: The devices of each host, in rank order.
        gpus_per_worker: Each host's value of that setting. By default, every device has its own worker.
        has_workers: Whether the workers have measured it. They can use the planner, but cannot dismiss a host.
        cluster: The planner's description of it, if there are workers and the planner knows their devices.
    """

    hosts: Sequence[Sequence[Device]]
    link: SlowestLink
    on_gpu: bool
    gpus_per_worker: Sequence[int] | None = None
    has_workers: bool = False
    cluster: Cluster | None = None

    @property
    def devices(self) -> list[Device]:
        """The devices in rank order."""
        return [device for host in self.hosts for device in host]


@dataclass(frozen=True)
class LayoutChoice:
    """The outcome of comparing the layouts.

    Args:
        settings: The `[parallel]` settings, or None if the recipe stays as it is. They never fix the replica count.
        speeds: The FLOP/s of each rank.
        only_host: The index of the host that trains without the others, if any.
        batch_size, accumulate: The micro-batches that the planner has chosen with the layout.
    """

    settings: dict[str, Any] | None = None
    reason: str = ""
    speeds: list[float] = field(default_factory=list)
    only_host: int | None = None
    batch_size: int | None = None
    accumulate: int | None = None

    def apply(self, recipe: Recipe) -> Recipe:
        """Return the recipe with this layout."""
        if self.settings is None:
            return recipe
        settings = WHOLE_REPLICAS | self.settings
        # The user's checkpointing stays, unless the layout fits only with full checkpointing.
        if recipe.parallel.recompute != "none" and settings.get("recompute") != "full":
            settings["recompute"] = recipe.parallel.recompute
        update: dict[str, Any] = {}
        if self.batch_size is not None:
            update["batch"] = recipe.batch.model_copy(update={"size": self.batch_size})
        # Under `batch.global`, the batch size limits the micro-batches, and their number follows from that.
        if self.accumulate is not None and recipe.batch.global_size is None:
            update["step"] = recipe.step.model_copy(update={"accumulate": self.accumulate})
        return recipe.with_layout(settings).model_copy(update=update)


def choose_layout(recipe: Recipe, hardware: Hardware, *, may_lose_ranks: bool = False) -> LayoutChoice:
    """Return the best layout of a recipe on this hardware.

    Args:
        may_lose_ranks: Whether the run continues after a failure, which needs a second replica. If any layout with two
            replicas fits, one of those is chosen.
    """
    if not hardware.has_workers:
        if recipe.parallel.auto and hardware.link.rate > SHARDING_RATE:
            return LayoutChoice(reason="the links are fast, so the planner compares all meshes.")
        return _describe_pooling(_rank_pooling(recipe, hardware), hardware)

    recipe = recipe.with_layout(WHOLE_REPLICAS)
    why = "the planner does not know this device"
    if hardware.cluster is not None:
        try:
            return _plan(recipe, hardware.cluster, may_lose_ranks=may_lose_ranks)
        except TrainingKitError as error:
            why = f"{error.problem[0].lower()}{error.problem[1:].rstrip('.')}"
    return _choose_by_memory(recipe, hardware, why, may_lose_ranks=may_lose_ranks)


def _plan(recipe: Recipe, cluster: Cluster, *, may_lose_ranks: bool) -> LayoutChoice:
    from trainingkit.planner.launch import recipe_settings
    from trainingkit.planner.output import plan_table
    from trainingkit.planner.search import Space
    from trainingkit.trainer.memory_model import streams_weights
    from trainingkit.trainer.setup.planning import plan_recipe

    answer = None
    survival = ""
    if may_lose_ranks:
        survival = "; no layout with two replicas fits, so a failure stops all ranks"
        with contextlib.suppress(TrainingKitError):
            answer = plan_recipe(recipe, cluster, space=Space(min_replicas=2))
            survival = "; only layouts with a second replica were compared, so that training continues after a failure"
    answer = answer or plan_recipe(recipe, cluster)
    if streams_weights(recipe) and not answer.best.layout.is_plain:
        with contextlib.suppress(TrainingKitError):
            if STREAMING_SLOWDOWN * plan_recipe(recipe, cluster, streamed=True).best.step_s < answer.best.step_s:
                reason = f"streaming frozen weights is faster than {_format_mesh(answer.best)} on these links"
                return LayoutChoice({}, reason)
    settings = recipe_settings(plan_table(answer.best))
    del settings["parallel"]["replicate"]  # It follows from the number of workers, which may change.
    return LayoutChoice(
        settings["parallel"],
        _explain(answer) + survival,
        batch_size=settings["batch"]["size"],
        accumulate=settings["step"]["accumulate"],
    )


def _explain(answer: Answer) -> str:
    """Summarize the predicted step time of the best plan, of another mesh, and of a much faster alternative."""
    best = answer.best
    text = f"the fastest of {answer.found.considered:,} layouts that run here, {format_seconds(best.step_s)} per step"
    other = next((plan for plan in answer.plans if _format_mesh(plan) != _format_mesh(best)), None)
    if len(answer.cluster.hosts) > answer.cluster.island > answer.cluster.per_node:
        text += f" on islands of {answer.cluster.island} hosts"
    if best.verdict == "tight":
        text += ", but memory is tight"
    if other is not None:
        text += f"; {_format_mesh(other)} would take {format_seconds(other.step_s)}"
    gains = [(each.plan.tokens_per_s / best.tokens_per_s, each.name) for each in answer.alternatives() if each.plan]
    speedup, name = max(gains, key=lambda gain: gain[0], default=(1.0, ""))
    if speedup > MIN_REPORTED_SPEEDUP:
        text += f'; the alternative "{name}" would be {speedup:.1f} times as fast'
    return text


def _format_mesh(plan: Plan) -> str:
    from trainingkit.planner.launch import parallel_settings

    settings = parallel_settings(vars(plan.layout))
    return str(Degrees(**{axis: settings[axis] for axis in WHOLE_REPLICAS}))


def _choose_by_memory(recipe: Recipe, hardware: Hardware, why: str, *, may_lose_ranks: bool) -> LayoutChoice:
    """Choose a layout without the planner. `why` says what has ruled the planner out."""
    import torch

    from trainingkit.trainer.memory.layouts import MAX_HOSTS
    from trainingkit.trainer.memory_model import MemoryModel
    from trainingkit.trainer.setup.prepare_model import cast_for_prediction, predicted_compute

    info = open_data(recipe).info
    ranks = len(hardware.devices)
    shards = ranks
    if recipe.model_section().parameter_count(info):
        with torch.device("meta"):
            model = recipe.build_model(info, weights=False)
        cast_for_prediction(model, recipe, on_gpu=hardware.on_gpu)
        compute = predicted_compute(recipe, on_gpu=hardware.on_gpu, model=model)
        memory = MemoryModel.of(model, recipe, ranks=ranks, on_gpu=hardware.on_gpu, compute=compute)
        tokens = (info.seq_len or 0) * (1 if recipe.batch.global_size else recipe.batch.size)
        capacity = min(device.capacity for device in hardware.devices)
        if memory.minimum(tokens) <= (capacity if tokens else capacity // 2):  # Images get half for activations.
            how = " by streaming frozen weights" if memory.streamed(capacity, tokens) else ""
            return LayoutChoice({}, f"{why}, and the model fits each worker{how}")

        if can_pool_memory(recipe, info) and len(hardware.hosts) <= MAX_HOSTS:
            ranked = [each for each in _rank_pooling(recipe, hardware) if each.only_host is None]
            if may_lose_ranks:
                ranked.sort(key=lambda each: recipe.with_layout(each.settings).degrees(ranks).replicate < 2)
            if ranked:
                return LayoutChoice(ranked[0].settings, f"{why}, and the fastest that fits is {ranked[0].name}")

        if context := _fitting_context(recipe, model, memory, info.seq_len or 0, ranks=ranks, capacity=capacity):
            settings = {"shard": ranks // context, "context": context, "recompute": "full"}
            return LayoutChoice(
                settings,
                f"{why}, and a sample fits only if {context} ranks divide its tokens",
                batch_size=1,
                accumulate=recipe.batch.size * recipe.step.accumulate * context,
            )

        micro_batches = max(ranks, recipe.parallel.micro_batches) if recipe.batch.global_size else recipe.batch.size
        pipeline = {"pipeline": ranks, "micro_batches": micro_batches}
        has_enough_parts = tokens and ranks <= min(micro_batches, memory.activations.blocks)
        if hardware.link.rate < SHARDING_RATE and has_enough_parts and allows_layout(recipe, pipeline):
            return LayoutChoice(pipeline, f"{why}, and the links are too slow for sharding")
        half = max(count for count in range(1, ranks) if ranks % count == 0)
        if may_lose_ranks and memory.minimum(tokens) / half <= capacity // 2:
            shards = half
    if not allows_layout(recipe, {"shard": shards}):
        return LayoutChoice({}, f"{why}, and the recipe's other settings rule out sharding")
    limit = "" if shards == ranks else " while a second replica remains"
    return LayoutChoice({"shard": shards}, f"{why}, and sharding takes the least memory{limit}")


def _fitting_context(
    recipe: Recipe, model: nn.Module, memory: MemoryModel, tokens: int, *, ranks: int, capacity: int
) -> int | None:
    """Return the fewest context ranks on which a sample fits, or None if it needs none or cannot fit."""
    from trainingkit.trainer.setup.layout_filter import splits_context

    room = capacity - (memory.frozen + memory.training_state) // ranks
    most_tokens = memory.activations.max_tokens(room, memory.activations.blocks)
    if tokens <= most_tokens or not splits_context(recipe, model):
        return None
    config: Any = model.config
    heads = getattr(config.get_text_config(), "num_attention_heads", 1)
    for context in range(2, ranks + 1):
        is_possible = ranks % context == 0 and can_split_context(heads, context=context)
        if is_possible and tokens <= context * most_tokens:
            return context
    return None


def _rank_pooling(recipe: Recipe, hardware: Hardware) -> list[Candidate]:
    from trainingkit.trainer.memory.layouts import LayoutComparison

    comparison = LayoutComparison(recipe, open_data(recipe), on_gpu=hardware.on_gpu)
    return comparison.rank(hardware.hosts, hardware.link, hardware.gpus_per_worker)


def _describe_pooling(ranked: Sequence[Candidate], hardware: Hardware) -> LayoutChoice:
    """Return the first candidate as a choice, whose reason names the runner-up and the measurements."""
    times = [f"{each.name}, about {format_seconds(each.step_s)} per step." for each in ranked]
    reason = "none is expected to fit."
    if times:
        reason = f"{times[0]} Runner-up: {times[1] if len(times) > 1 else 'none, since no other layout fits.'}"
    reason += " Usable memory: " + " + ".join(format_bytes(each.capacity) for each in hardware.devices)
    reason += f"; slowest link: {8e-6 * hardware.link.rate:,.1f} Mbit/s." if hardware.link != SlowestLink() else "."
    if not ranked:
        return LayoutChoice({}, reason)
    best = ranked[0]
    if best.remedy:
        reason += f" {best.remedy}."
    devices = hardware.devices if best.only_host is None else hardware.hosts[best.only_host]
    return LayoutChoice(best.settings, reason, [each.flops for each in devices], best.only_host)
