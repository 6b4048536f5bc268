"""Compare layouts for a model too large for one device: weight streaming, pipelines, and sharding within hosts.

Memory comes from `memory_model.py`. A step's time is that of its matmuls, including recomputed blocks, and of the
transfers that computation cannot hide. Only the shapes of the weights are used.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.config.compatibility import check_compatibility
from trainingkit.config.recipe import Recipe
from trainingkit.config.rules import Feature
from trainingkit.core.errors import ConfigError
from trainingkit.core.exchange_plan import plan_flat_exchange
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.models.streaming import CACHE_BYTES, MIN_HOST_RESERVE
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.section import Degrees
from trainingkit.parallel.splitting import check_cuts
from trainingkit.parallel.stage_partition import slowest_speed_per_stage
from trainingkit.parallel.stage_planning import plan_stages
from trainingkit.planner.layout import BOUNDARY_BYTES
from trainingkit.sync.auto.levels import START_CODEC, Level
from trainingkit.sync.section import AUTO_CODEC
from trainingkit.trainer.balance.deal import CostModel, body_matrices
from trainingkit.trainer.balance.stage_memory import StageMemory, StepTokens
from trainingkit.trainer.batch import count_targets
from trainingkit.trainer.loss import find_loss
from trainingkit.trainer.memory.footprint import build_on_meta, count_moments, footprints
from trainingkit.trainer.memory_model import GPU_SHARE, MemoryModel, int8_layers
from trainingkit.trainer.setup.int8_base import MIN_WEIGHTS
from trainingkit.trainer.setup.planning import fixed_level
from trainingkit.trainer.setup.prepare_model import (
    SAMPLE_CANDIDATES,
    cast_for_prediction,
    model_features,
    predicted_compute,
)
from trainingkit.trainer.worker_memory import BUS_RATE, DISK_RATE, PROCESS_BYTES, Device, HostMemory, Link

EFFICIENCY = 0.6
"""The speed of training as a fraction of that of one large matmul."""
MIN_GAIN = 1.05
"""Splitting must be this much faster than replicas, which keep training when a host is lost."""
DISTINCT_TOKENS = 1 / 3
"""The rows of a trained tied embedding that the first and last stage exchange, per token."""
MAX_HOSTS = 32


@dataclass(frozen=True)
class Candidate:
    """A layout that fits, with its `[parallel]` settings and its predicted step time."""

    name: str
    settings: dict[str, Any]
    step_s: float


def host_devices(recipe: Recipe, host: HostMemory, speeds: Sequence[float] | None = None) -> list[Device]:
    """Describe a host's workers within its `memory.budget`."""
    budget, spare = recipe.memory.budget_bytes or math.inf, (host.ram - MIN_HOST_RESERVE) // host.workers
    sizes = [min(GPU_SHARE * each, budget) for each in host.gpus]
    sizes = sizes or [min(host.device_bytes, budget - PROCESS_BYTES)] * host.workers
    return [
        Device(max(0, int(size)), flops, max(0, spare - PROCESS_BYTES) if host.gpus else 0)
        for size, flops in zip(sizes, speeds or [Device.flops] * len(sizes), strict=True)
    ]


class LayoutComparison:
    """Predicts the memory and the step time of one recipe under each layout."""

    def __init__(self, recipe: Recipe, corpus: Corpus, *, on_gpu: bool) -> None:
        self._recipe, self._corpus, self._on_gpu = recipe.with_layout({}), corpus, on_gpu
        model = self._model = build_on_meta(lambda: recipe.build_model(corpus.info, weights=False))
        cast_for_prediction(model, recipe, on_gpu=on_gpu)
        self._compute = predicted_compute(recipe, on_gpu=on_gpu, model=model)
        self._moments, self._features = count_moments(model, recipe), model_features(model)
        self._memories: dict[int, MemoryModel] = {}
        self._longest, tokens = corpus.info.seq_len or 1, StepTokens.of(recipe, corpus, 1)
        costs, self._sample = CostModel.of_model(model, head_skips_unlabeled=True), tokens.sample
        self._token_flops = costs.token + tokens.head_share * costs.label + costs.attention * tokens.sample
        self._recomputed_flops = 2 * sum(each.numel() for each in body_matrices(model))

    def rank(self, hosts: Sequence[Sequence[Device]], link: Link) -> list[Candidate]:
        """Return the layouts that fit on these hosts, the preferred one first."""
        devices = [device for host in hosts for device in host]
        found = [self._replicas(devices, link)]
        found += [self._pipeline(hosts, link, n) for n in range(2, len(devices) + 1) if len(devices) % n == 0]
        if self._on_gpu and (shards := math.gcd(*map(len, hosts))) > 1:
            found.append(self._sharded(devices, link, shards))

        def sample_s(candidate: Candidate) -> float:
            recipe = self._recipe.with_layout(candidate.settings)
            samples = recipe.samples_per_step(recipe.degrees(len(devices)).data_ranks)
            return candidate.step_s / samples * (MIN_GAIN if candidate.settings else 1)

        ranked = sorted(filter(None, found), key=sample_s)
        uncut = [each for each in ranked if "pipeline" not in each.settings]
        return uncut if uncut and uncut[0] is not ranked[0] and not self._can_cut() else ranked

    def hosts_needed(self, host: Sequence[Device]) -> int | None:
        """Return how many hosts like this one (at least two) fit the model with a margin, or None if it never fits."""
        host = [replace(each, capacity=int(0.95 * each.capacity)) for each in host]
        return next((n for n in range(2, MAX_HOSTS + 1) if self._pipeline([host] * n, Link(), n * len(host))), None)

    def _replicas(self, devices: Sequence[Device], link: Link) -> Candidate | None:
        memory, capacities = self._memory(len(devices)), [each.capacity for each in devices]
        is_dealt = self._recipe.batch.global_size is not None  # Long samples then go to the larger devices.
        shortest = round(self._sample) if is_dealt else self._longest
        if memory.minimum(self._longest) > max(capacities) or memory.minimum(shortest) > min(capacities):
            return None
        tokens, rate = self._sample * self._recipe.samples_per_step(len(devices)), 0.0
        if (compact := self._int8_bytes()) <= min(memory.frozen, memory.frozen_room(min(capacities), self._longest)):
            memory = replace(memory, frozen=int(compact))
        activations, streamed = memory.activations, [memory.streamed(each, self._longest) for each in capacities]
        for device, size in zip(devices, streamed, strict=True):
            room = device.capacity - memory.training_state - memory.frozen + size
            per_pass = max(1, min(tokens / len(devices), activations.max_tokens(room, activations.blocks)))
            kept = sum(activations.peak(round(self._sample), n) <= room for n in range(activations.blocks))
            flops = self._token_flops + self._recomputed_flops * (1 if size else 1 - kept / max(1, activations.blocks))
            copy_s = 2 * (size / BUS_RATE + max(0, size - device.spare_ram) / DISK_RATE)
            rate += 1 / (flops / device.flops / EFFICIENCY + copy_s / per_pass)
        step_s = max(tokens / rate, self._exchange_s(len(devices), link))  # The next step hides the exchange.
        return Candidate("streaming replicas" if any(streamed) else "replicas", {}, step_s + 2 * link.latency_s)

    def _pipeline(self, hosts: Sequence[Sequence[Device]], link: Link, stages: int) -> Candidate | None:
        devices, given = [device for host in hosts for device in host], self._recipe
        settings = {"pipeline": stages, "micro_batches": max(stages, given.parallel.micro_batches)}
        if given.batch.global_size is None and given.batch.size % settings["micro_batches"]:
            settings["micro_batches"] = given.batch.size
        if (recipe := self._allowed(settings, len(devices))) is None:
            return None
        degrees = recipe.degrees(len(devices))
        tokens, whole = StepTokens.of(recipe, self._corpus, degrees.data_ranks), self._memory(degrees.replicate)
        memory = StageMemory(self._model, recipe, whole, degrees, tokens)
        capacities = slowest_speed_per_stage([each.capacity for each in devices], degrees.pipeline_places)
        speeds = slowest_speed_per_stage([EFFICIENCY * each.flops for each in devices], degrees.pipeline_places)
        if len(memory.positions) > whole.activations.blocks or not memory.fits(capacities):
            return None
        partition = plan_stages(
            self._model,
            outline_model(self._model),
            recipe.parallel.schedule,
            stages,
            speeds=speeds,
            max_blocks=memory.block_limits(capacities),
            head_share=tokens.head_share,
        )
        flops = [self._token_flops * each / sum(partition.work) for each in partition.work]
        for stage, position in enumerate(memory.positions):
            limits = memory.token_limits(stage, partition.blocks[stage], capacities[position])
            checkpointed = sum(tokens.usual > each or recipe.parallel.recompute == "full" for each in limits)
            flops[position] += self._recomputed_flops * checkpointed / whole.activations.blocks
        times = [tokens.usual * each / speed for each, speed in zip(flops, speeds, strict=True)]
        crossings = 0 if all(len(host) % stages == 0 for host in hosts) else min(stages, len(hosts)) - 1
        hidden = whole.activations.boundary / (2 if recipe.precision.weights == "bf16" else 4)
        width = {**BOUNDARY_BYTES, "none": 4.0}.get(recipe.parallel.boundary, BOUNDARY_BYTES["int8"])
        send_s = tokens.usual * hidden * width / link.rate
        batch_s = sum(times) + 2 * crossings * (send_s + link.latency_s)
        batch_s += (tokens.micro_batches - 1) * max(*times, min(2, crossings) * send_s)
        if crossings and Feature.TIED in self._features and not recipe.lora.rank:
            batch_s += (
                2 * DISTINCT_TOKENS * tokens.micro_batches * tokens.usual * whole.activations.boundary / link.rate
            )
        step_s = batch_s * recipe.with_mesh_batches(degrees.data_ranks).step.accumulate
        name = f"{degrees.replicate} pipelines" if degrees.replicate > 1 else "a pipeline"
        step_s += self._exchange_s(degrees.replicate, link) + 2 * link.latency_s
        return Candidate(f"{name} of {stages} stages", settings, step_s)

    def _sharded(self, devices: Sequence[Device], link: Link, shards: int) -> Candidate | None:
        settings: dict[str, Any] = {"shard": shards}
        if (recipe := self._allowed(settings, len(devices))) is None:
            return None
        degrees, equal = Degrees(len(devices) // shards, shards), recipe.with_equal_batches(len(devices))
        memory = self._memory(degrees.replicate)
        (footprint,) = footprints(self._model, recipe, self._corpus.info, degrees, on_gpu=True)
        room = min(each.capacity for each in devices) - max(each.total() for each in footprint.device.values())
        room += memory.activations.cached * footprint.gathers_cast
        longest = equal.batch.size * self._longest
        if memory.temporaries(longest) > room:
            return None
        if memory.activations.peak(longest, 0) > room:
            settings["recompute"] = "full"
        flops = equal.batch.size * self._sample * (self._token_flops + self._recomputed_flops * (len(settings) > 1))
        gathered = memory.frozen + memory.trained / (2 if footprint.gathers_cast else 1)
        send_s = (2 * gathered + memory.gradients) * (1 - 1 / shards) / BUS_RATE
        step_s = equal.step.accumulate * max(send_s, flops / min(each.flops for each in devices) / EFFICIENCY)
        return Candidate(f"sharding over {shards} GPUs", settings, step_s + self._exchange_s(degrees.replicate, link))

    def _int8_bytes(self) -> float:
        """Return the bytes of the frozen weights if a CPU is likely to keep them in int8, and otherwise infinity."""
        recipe, section = self._recipe, self._recipe.precision
        is_default = section.frozen == section.compute == "auto" and section.auto_int8 and section.weights is None
        if self._on_gpu or not is_default or recipe.memory.budget or recipe.run.deterministic:
            return math.inf
        count = sum(each.numel() for each in {layer.weight for layer in int8_layers(self._model, recipe, on_gpu=False)})
        return CACHE_BYTES * count if count >= MIN_WEIGHTS else math.inf

    def _can_cut(self) -> bool:
        """Return whether the model can be split into pipeline stages, by running a pass with placeholder weights."""
        if not self._recipe.model_section().is_pretrained():  # Other models cannot be built without their weights.
            return True
        model = self._recipe.build_model(self._corpus.info, weights=False, deferred=True)
        sample = max(eval_batches(self._corpus.train, 1, limit=SAMPLE_CANDIDATES), key=count_targets)
        outline = outline_model(model)
        assert outline is not None
        try:
            check_cuts(model, outline, [self._memory(1).activations.blocks // 2], sample, find_loss)
        except ConfigError:
            return False
        finally:
            return_free_pages()
        return True

    def _allowed(self, settings: dict[str, Any], ranks: int) -> Recipe | None:
        """Return the recipe with a layout, or None if the compatibility rules refuse it."""
        recipe = self._recipe.with_layout(settings)
        try:
            check_compatibility(recipe, world_size=ranks, observed=self._features)
        except ConfigError:
            return None
        return recipe

    def _exchange_s(self, replicas: int, link: Link) -> float:
        codec = self._recipe.sync.codec
        level = Level(START_CODEC) if codec == AUTO_CODEC else fixed_level(codec)
        size = 4 * sum(each.numel() for each in self._moments if each.requires_grad) / level.ratio / level.every
        return plan_flat_exchange(replicas, low_rank=level.low_rank).messages_per_rank * size / link.rate

    def _memory(self, ranks: int) -> MemoryModel:
        if ranks not in self._memories:
            options: dict[str, Any] = {"on_gpu": self._on_gpu, "compute": self._compute, "moments": self._moments}
            self._memories[ranks] = MemoryModel.of(self._model, self._recipe, ranks=ranks, **options)
        return self._memories[ranks]
