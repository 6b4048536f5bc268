"""Suggest settings that reduce memory use, with their savings and costs, cheapest first.

`trainingkit memory`, the error for an exceeded budget and the out-of-memory error all use these suggestions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from trainingkit.config.compatibility import allows_layout
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.core.units import format_bytes, parse_bytes
from trainingkit.trainer.memory.allocations import ACTIVATIONS
from trainingkit.trainer.setup.weight_dtypes import keeps_bf16_base

PARAMETERS, GRADIENTS, STATES, BATCHES = "parameters", "gradients", "optimizer states", "batches"
EXCHANGE = "exchange buffers"
PROCESS = "the process itself"
SHOWN = 3
MIN_SAVING = 0.03
"""Remedies that save less than this fraction of all memory are listed last."""
QUANTIZABLE_OPTIMIZERS = ("adamw", "sgd")
"""Optimizers that support 8-bit states."""
QUANTIZED_STATE_RATIO = 0.26
"""Size of an 8-bit state, including its scales, relative to fp32."""


@dataclass(frozen=True)
class Remedy:
    """One change that reduces memory use.

    Args:
        settings: Recipe overrides as `section.key=value`; empty if it applies to scripts only.
        saves: Approximate bytes saved.
        costs: A description of the trade-off.
        in_script: The equivalent change in a user's own script.
    """

    settings: tuple[str, ...]
    saves: int
    costs: str
    in_script: str = ""

    @property
    def sentence(self) -> str:
        """The suggestion as shown to the user."""
        change = self.in_script or " ".join(f"--set {setting}" for setting in self.settings)
        return f"{change} saves about {format_bytes(self.saves)}: {self.costs}."


def find_remedies(
    held: Mapping[str, int],
    config: KitConfig,
    *,
    ranks: int,
    blocks: int,
    missing: int = 0,
    limit: int | None = None,
    small_states: bool = True,
) -> list[Remedy]:
    """Return the three cheapest remedies.

    Args:
        held: Current bytes per category.
        blocks: Number of blocks that could still be checkpointed.
        missing: Bytes that must be saved. Remedies that save enough come first.
        limit: The value to suggest for `memory.budget`. None suggests somewhat less than the current use.
        small_states: Whether the optimizer of a user's own loop supports 8-bit states.
    """
    if isinstance(config, Recipe) and config.parallel.spreads:
        candidates = _model_parallel_remedies(held, config, ranks, blocks)
    else:
        candidates = _replicated_remedies(held, config, ranks, blocks, limit, small_states)
    useful = [remedy for remedy in candidates if remedy.saves > 0]
    significant = [remedy for remedy in useful if remedy.saves >= MIN_SAVING * sum(held.values())]
    sufficient = [remedy for remedy in significant if remedy.saves >= missing]
    ordered = [*sufficient, *significant, *useful]
    shown = list(dict.fromkeys(ordered))[:SHOWN]
    largest = max(useful, key=lambda remedy: remedy.saves, default=None)
    if not missing and largest is not None and largest not in shown:
        shown[-1] = largest  # the shortfall is unknown, so the cheap remedies may all be too small
    return shown


def advice(remedies: Sequence[Remedy]) -> str:
    """Format remedies as the "next step" of an error message."""
    if not remedies:
        return "Choose a smaller model, or a machine with more memory."
    return "\n             ".join(remedy.sentence for remedy in remedies)


def _model_parallel_remedies(held: Mapping[str, int], recipe: Recipe, ranks: int, blocks: int) -> Iterator[Remedy]:
    """Yield the remedies that work with model parallelism, cheapest first."""
    parallel, degrees = recipe.parallel, recipe.parallel.degrees(ranks)
    if degrees.pipeline == 1 or recipe.batch.size // 2 % parallel.micro_batches == 0:
        yield from _half_batch(held, recipe)
    if blocks > 1 and parallel.recompute != "full" and recipe.memory.budget is None:
        saved = round(held.get(ACTIVATIONS, 0) * (1 - 1 / blocks))
        costs = "activation checkpointing, about a third more time per step"
        yield Remedy(("parallel.recompute=full",), saved, costs)
    if degrees.replicate > 1 and _can_be_sharded(recipe):
        settings = (f"parallel.shard={degrees.shard * degrees.replicate}",)
        settings += ("parallel.replicate=1",) if parallel.replicate else ()
        yield _sharding_remedy(held, settings, degrees.replicate)
    if _can_quantize_states(recipe):
        yield _quantized_states(held)
    if recipe.precision.weights != "bf16" and not keeps_bf16_base(recipe):
        yield _bf16_weights(held)


def _replicated_remedies(
    held: Mapping[str, int], config: KitConfig, ranks: int, blocks: int, limit: int | None, small_states: bool
) -> Iterator[Remedy]:
    """Yield the remedies for a fully replicated model, cheapest first."""
    activations = held.get(ACTIVATIONS, 0)
    recipe = config if isinstance(config, Recipe) else None
    if recipe is None:
        saved = (activations + held.get(BATCHES, 0)) // 2
        yield Remedy(
            (),
            saved,
            "the same number of samples per step (in a recipe: batch.size)",
            "Halving the batch and doubling step.accumulate",
        )
    else:
        yield from _half_batch(held, recipe)
        small_states = _can_quantize_states(recipe)
    if small_states:
        yield _quantized_states(held, "" if recipe else "trainingkit.small_states(optimizer)")
    current_budget = config.memory.budget
    too_large = (
        current_budget is not None and limit is not None and limit < parse_bytes(current_budget, field="memory.budget")
    )
    if blocks > 1 and (current_budget is None or too_large):
        saved = round(activations * (1 - 1 / blocks))
        budget = limit if limit is not None else sum(held.values()) - saved // 2
        yield Remedy(
            (f"memory.budget={max(1, int(budget / 1e6))}MB",),
            saved if limit is not None else saved // 2,
            "activation checkpointing where needed, at most a third more time per step",
            "" if recipe else f"memory.budget = '{max(1, int(budget / 1e6))}MB'",
        )
    if config.precision.weights != "bf16":
        yield _bf16_weights(held, "" if recipe else "model.bfloat16() and precision.weights = 'bf16'")
    if ranks > 1 and recipe is not None and _can_be_sharded(recipe):
        yield _sharding_remedy(held, (f"parallel.shard={ranks}",), ranks)


def _half_batch(held: Mapping[str, int], recipe: Recipe) -> Iterator[Remedy]:
    size, half = recipe.batch.size, recipe.batch.size // 2
    if half:
        settings = (f"batch.size={half}", f"step.accumulate={-(-size * recipe.step.accumulate // half)}")
        saved = round((held.get(ACTIVATIONS, 0) + held.get(BATCHES, 0)) * (1 - half / size))
        yield Remedy(settings, saved, "smaller micro-batches, the same number of samples per step")


def _can_quantize_states(recipe: Recipe) -> bool:
    return recipe.optimizer.get("kind") in QUANTIZABLE_OPTIMIZERS and recipe.optimizer.get("states") != "8bit"


def _quantized_states(held: Mapping[str, int], in_script: str = "") -> Remedy:
    saved = round((1 - QUANTIZED_STATE_RATIO) * held.get(STATES, 0))
    costs = "8-bit optimizer states, with almost no effect on the loss"
    return Remedy(("optimizer.states=8bit",), saved, costs, in_script)


def _bf16_weights(held: Mapping[str, int], in_script: str = "") -> Remedy:
    saved = (held.get(PARAMETERS, 0) + held.get(GRADIENTS, 0)) // 2
    return Remedy(("precision.weights=bf16",), saved, "bf16 weights with stochastic rounding", in_script)


def _can_be_sharded(recipe: Recipe) -> bool:
    return allows_layout(recipe, {"shard": 2})


def _sharding_remedy(held: Mapping[str, int], settings: tuple[str, ...], parts: int) -> Remedy:
    sharded_bytes = sum(held.get(name, 0) for name in (PARAMETERS, GRADIENTS, STATES, EXCHANGE))
    return Remedy(
        settings,
        round(sharded_bytes * (1 - 1 / parts)),
        "each worker holds one shard, at the cost of more communication",
    )
