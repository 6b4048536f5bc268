"""Count a rank's batch-independent memory in each phase, on its device and on its host.

This divides the sizes of `trainer/memory_model.py` among the ranks of a mesh. The launch check uses the result
directly, and `worker_peak.py` adds the activations.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from weakref import WeakKeyDictionary

import torch
from torch import nn

from trainingkit.cluster.machine import staging_limit
from trainingkit.config.recipe import Recipe
from trainingkit.config.shares import read_shares
from trainingkit.core.datainfo import DataInfo
from trainingkit.models.deferred import REGION_CHUNK_ELEMENTS
from trainingkit.models.parameters import embeddings, head, parameter_ids
from trainingkit.parallel import Degrees
from trainingkit.parallel.blocks import count_parameters, model_blocks, outline_model
from trainingkit.parallel.fsdp import ShardPrecision, choose_shard_precision, separate_ends
from trainingkit.parallel.stage_planning import plan_stages
from trainingkit.parallel.tensor import find_parallel_plans
from trainingkit.planner.schedule import trained_schedules
from trainingkit.planner.schedule.registry import PipeShape
from trainingkit.trainer.memory.accounting import EXCHANGE, GRADIENTS, PARAMETERS, STATES
from trainingkit.trainer.memory.budget import EVALUATION, LOADING, SNAPSHOT, STEP
from trainingkit.trainer.memory_model import ParameterBytes, initial_codec
from trainingkit.trainer.setup.moments import count_moments
from trainingkit.trainer.setup.prepare_model import cast_for_prediction, predicted_compute

PHASES = (LOADING, STEP, EVALUATION, SNAPSHOT)
FULL_MODEL, READING = "initial fp32 model", "weights being read"
STAGING, IN_FLIGHT, GATHERED = "copy for snapshots", "exchange in flight", "gathered shards"
UPPER_BOUNDS = (READING, STAGING, IN_FLIGHT, GATHERED)
"""Categories whose size is an upper bound. A run may need less, depending on its files, free memory and links."""
Phases = Mapping[str, Counter[str]]
"""Bytes by phase and category."""
_EAGER_BYTES: WeakKeyDictionary[nn.Module, int] = WeakKeyDictionary()
"""`ModelSection.eager_bytes` of each counted model, because advice counts one model under many settings."""


@dataclass(frozen=True)
class RankShare:
    """One rank's part of a model.

    Args:
        elements: The local elements of each parameter on this rank, by name.
        blocks: The indices of its blocks.
        in_flight: The number of micro-batches whose activations it holds at once.
    """

    degrees: Degrees
    elements: Mapping[str, int]
    blocks: frozenset[int]
    in_flight: float = 1.0


def rank_shares(model: nn.Module, recipe: Recipe, degrees: Degrees, tokens: int) -> list[RankShare]:
    """Return the share of each pipeline position, assuming equal speeds unless `balance` lists them."""
    outline = outline_model(model)
    blocks = model_blocks(model, outline)
    plans = find_parallel_plans(model, Degrees(tensor=degrees.tensor))
    split = parameter_ids([*head(model), *map(model.get_submodule, plans.layers)])
    unsplit = parameter_ids(embeddings(model)) - split  # Tensor parallelism leaves these whole.
    if plans.is_own:  # Outside the blocks, these plans shard only trainable matrices.
        unsplit = {id(each) for each in model.parameters() if not each.requires_grad} - parameter_ids(blocks)

    def shard_size(parameter: nn.Parameter) -> int:
        is_split = parameter.dim() > 1 and id(parameter) not in unsplit
        ranks = degrees.stage_ranks if is_split else degrees.weight_shards
        return -(-parameter.numel() // ranks)

    def local(modules: list[nn.Module]) -> dict[str, int]:
        own = {id(parameter) for module in modules for parameter in module.parameters()}
        return {name: shard_size(p) for name, p in model.named_parameters() if id(p) in own}

    if degrees.pipeline == 1:
        return [RankShare(degrees, local([model]), frozenset(range(len(blocks))))]
    section = recipe.parallel
    speeds = read_shares(recipe.balance, degrees).stages
    stages = plan_stages(
        model,
        outline,
        section.schedule,
        degrees.pipeline,
        chunks=section.chunks,
        micro_batches=section.micro_batches,
        tokens=tokens,
        speeds=speeds,
    )
    assert outline is not None
    shares = []
    for place, numbers in enumerate(stages.by_rank):
        own = frozenset(index for number in numbers for index in stages.ranges[number])
        ends = [*(outline.before if 0 in own else ()), *(outline.after if len(blocks) - 1 in own else ())]
        modules = [*(blocks[index] for index in own), *map(model.get_submodule, ends)]
        shape = PipeShape(degrees.pipeline, section.micro_batches, len(numbers))
        shares.append(RankShare(degrees, local(modules), own, trained_schedules()[section.schedule].held(shape, place)))
    return shares


@dataclass(frozen=True)
class Footprint:
    """The batch-independent memory of one rank.

    Args:
        device: Memory on the training device. On a CPU, that is all of it.
        host: Host memory. On a CPU it equals `device`.
        after_backward: Device bytes that the exchange adds once the activations are freed. `device` omits them.
        gathers_cast: Whether FSDP gathers blocks in the compute dtype, so that autocast keeps no copies of them.
    """

    share: RankShare
    device: Phases
    host: Phases
    after_backward: int
    gathers_cast: bool


def build_on_meta(build: Callable[[], nn.Module]) -> nn.Module:
    """Build a model on the meta device, where tensors have a shape but no storage."""
    with torch.device("meta"):
        return build()


def lower_bound(phases: Phases, *, without: Iterable[str] = ()) -> int:
    """Return the minimum bytes of the largest phase, excluding `UPPER_BOUNDS` and the categories in `without`."""
    omitted = {*UPPER_BOUNDS, *without}
    return max(sum(size for name, size in parts.items() if name not in omitted) for parts in phases.values())


def footprints(
    model: nn.Module, recipe: Recipe, info: DataInfo, degrees: Degrees, *, on_gpu: bool, hosts: int = 1
) -> list[Footprint]:
    """Return the footprint of each pipeline position. No GPU is used.

    Args:
        model: The recipe's model, usually on the meta device. It is cast in place, as for training.
        hosts: The number of hosts, each with its own disk.
    """
    cast_for_prediction(model, recipe, on_gpu=on_gpu)
    shares = rank_shares(model, recipe, degrees, info.seq_len or 0)
    if model not in _EAGER_BYTES:
        _EAGER_BYTES[model] = recipe.model_section().eager_bytes(info, count_parameters(model))
    counters = (_FootprintCounter(model, recipe, share, on_gpu=on_gpu, hosts=hosts) for share in shares)
    return [counter.footprint(_EAGER_BYTES[model]) for counter in counters]


def _has_fused_trial_step(recipe: Recipe) -> bool:
    is_fp32 = recipe.optimizer.get("states") != "8bit" and recipe.precision.weights != "bf16"
    return recipe.optimizer.get("kind") == "adamw" and is_fp32


class _FootprintCounter:
    """Adds up one rank's footprint."""

    def __init__(self, model: nn.Module, recipe: Recipe, share: RankShare, *, on_gpu: bool, hosts: int) -> None:
        self._model, self._recipe, self._share, self._on_gpu, self._hosts = model, recipe, share, on_gpu, hosts
        self._sizes = ParameterBytes(model, recipe, share.elements)
        self._parameters = self._sizes.parameters
        self._device = {phase: Counter[str]() for phase in PHASES}
        self._host = {phase: Counter[str]() for phase in PHASES} if on_gpu else self._device

    def footprint(self, eager_bytes: int) -> Footprint:
        """Count all categories, given the result of `ModelSection.eager_bytes`."""
        recipe, degrees, device, host = self._recipe, self._share.degrees, self._device, self._host
        sizes, on_gpu = self._sizes, self._on_gpu
        weights = sizes.weights(self._parameters.values()) + sum(buffer.nbytes for buffer in self._model.buffers())
        gradients, states = sizes.weights(sizes.trainable.values()), sizes.states(count_moments(self._model, recipe))
        sync = sizes.exchange(degrees.replicate, initial_codec(recipe.sync, on_gpu=on_gpu), on_gpu=on_gpu)
        residuals = device if recipe.sync.residuals == "device" else host  # "auto" falls back to the host
        for phase in (STEP, EVALUATION, SNAPSHOT):
            device[phase].update({PARAMETERS: weights, GRADIENTS: gradients, STATES: sum(states.values())})
            residuals[phase][EXCHANGE] += sync.state
            device[phase][EXCHANGE] += sync.beside_model
        residuals[EVALUATION][EXCHANGE] += sync.evaluation
        is_sharded = degrees.weight_shards > 1
        exchanges_late = degrees.tensor * degrees.pipeline > 1 or (is_sharded and recipe.step.accumulate > 1)
        if degrees.replicate > 1 and exchanges_late and recipe.sync.setting.local_steps is None:
            device[STEP][EXCHANGE] += gradients
        after_backward = 0
        for place, size, overlaps in ((residuals, sync.working, sync.overlaps), (host, sync.messages, False)):
            if place is device and not overlaps:
                after_backward += size
            else:
                place[STEP][IN_FLIGHT] += size
        if sync.beside_model and not _has_fused_trial_step(recipe):  # the trial step copies the optimizer's state
            after_backward += sum(states.values())
        self._add_loading_memory(weights, eager_bytes)
        saved = (gradients if recipe.model_section().is_pretrained() else weights) + sum(states.values())
        self._add_staging_memory(saved // max(1, degrees.replicate // self._hosts) + sync.saved)
        gathers_cast = is_sharded and self._add_gathered().blocks is not None
        return Footprint(self._share, device, host, after_backward, gathers_cast)

    def _add_loading_memory(self, weight_bytes: int, eager_bytes: int) -> None:
        largest = max((parameter.numel() for parameter in self._model.parameters()), default=0)
        self._device[LOADING][PARAMETERS] = weight_bytes
        if eager_bytes:  # on a CPU, the rank's parameters replace the full model piece by piece
            self._host[LOADING][FULL_MODEL] = max(0, eager_bytes - (0 if self._on_gpu else weight_bytes))
        elif self._recipe.model_section().is_pretrained():
            self._host[LOADING][READING] = 6 * largest
        else:
            self._host[LOADING][READING] = 6 * min(largest, REGION_CHUNK_ELEMENTS)

    def _add_staging_memory(self, saved_bytes: int) -> None:
        section, budgeted = self._recipe.snapshot, self._recipe.memory.budget is not None
        if section.every == 0 and not section.keep_best and not section.memory_every:
            return  # the final snapshot is written from the live tensors
        local_ranks = max(1, self._share.degrees.ranks // self._hosts)
        limit = staging_limit(section.staging, on_gpu=self._on_gpu, budgeted=budgeted, local_ranks=local_ranks)
        for phase in (STEP, EVALUATION, SNAPSHOT):
            self._host[phase][STAGING] = min(limit, saved_bytes) + (4 * saved_bytes if section.memory_every else 0)

    def _add_gathered(self) -> ShardPrecision:
        """Count FSDP's unsharded copies of the largest block and of the parameters outside the blocks."""
        model, section = self._model, self._recipe.precision
        compute = predicted_compute(self._recipe, on_gpu=self._on_gpu, model=model)
        may_round = section.compute in ("bf16", "auto")
        precision = choose_shard_precision(model, section.weights, [compute], may_round=may_round, on_gpu=self._on_gpu)
        shards = self._share.degrees.weight_shards
        sizes = {p: self._share.elements[name] * shards for name, p in self._parameters.items()}
        blocks = [set(block.parameters()) & sizes.keys() for block in model_blocks(model, outline_model(model))]

        def unit(parameters: set[nn.Parameter], dtype: torch.dtype | None) -> tuple[int, int, int]:
            """Return the bytes of an FSDP group's gathered weights, gradients and fp32 reduce-scatter input."""
            width, trained = (dtype or torch.float32).itemsize, sum(sizes[p] for p in parameters if p.requires_grad)
            return width * sum(sizes[p] for p in parameters), width * trained, 4 * trained

        block, block_gradients, block_input = max((unit(each, precision.blocks) for each in blocks), default=(0, 0, 0))
        ends = separate_ends(model, precision) if self._share.degrees.pipeline == 1 else None
        in_embedding, in_head = (set(each.parameters()) for each in ends) if ends else (set(), set())
        embedding, embedding_gradients, embedding_input = unit(in_embedding, precision.blocks)
        head, head_gradients, head_input = unit(in_head, precision.blocks)
        root, root_gradients, root_input = unit(set(sizes).difference(*blocks, in_embedding, in_head), precision.rest)
        copies = 1 if self._on_gpu else 2  # Gloo copies a collective's buffer
        forward = max((1 + copies) * max(root, embedding, head), root + (2 + copies) * block)
        backward = root + root_gradients + (1 + copies) * block + block_gradients + copies * block_input
        self._device[LOADING][GATHERED] = max(root, block, embedding)
        self._device[EVALUATION][GATHERED] = forward
        reduced = root_gradients + root_input, embedding_gradients + embedding_input, head_gradients + head_input
        self._device[STEP][GATHERED] = max(forward, backward, *reduced)
        return precision
