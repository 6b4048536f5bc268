"""Compare layouts for a model too large for one device: replicas, pipelines, sharding, and one host alone.

Memory comes from `memory_model.py`. A replica's compute time is that of its matmuls, including recomputed blocks, and
of its own transfers. The exchange between replicas is forecast as for the codec "auto" (`sync/auto/decision.py`).
Only the shapes of the weights are used.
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
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.models.streaming import CACHE_BYTES, MIN_HOST_RESERVE
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.gpu_split import count_parts
from trainingkit.parallel.section import Degrees
from trainingkit.parallel.splitting import check_cuts
from trainingkit.parallel.stage_partition import slowest_speed_per_stage
from trainingkit.parallel.stage_planning import plan_stages
from trainingkit.planner.layout import BOUNDARY_BYTES
from trainingkit.sync.auto import forecast
from trainingkit.sync.auto.decision import USEFUL_GAIN, Decision, Job, decide, forecast_hosts
from trainingkit.sync.auto.estimates import GPU_CODEC_SHARE, describe_job
from trainingkit.sync.auto.forecast import ExchangeLoad
from trainingkit.sync.auto.levels import Level, all_levels, within_limits
from trainingkit.trainer.balance.deal import CostModel, body_matrices
from trainingkit.trainer.balance.split_memory import SplitMemory
from trainingkit.trainer.balance.stage_memory import StageMemory, StepTokens
from trainingkit.trainer.batch import count_targets
from trainingkit.trainer.loss import find_loss
from trainingkit.trainer.memory.footprint import build_on_meta, footprints
from trainingkit.trainer.memory_model import GPU_SHARE, MemoryModel, int8_layers
from trainingkit.trainer.setup.int8_base import MIN_WEIGHTS
from trainingkit.trainer.setup.moments import count_moments
from trainingkit.trainer.setup.planning import fixed_level
from trainingkit.trainer.setup.prepare_model import (
    SAMPLE_CANDIDATES,
    cast_for_prediction,
    model_features,
    predicted_compute,
)
from trainingkit.trainer.worker_memory import (
    BUS_RATE,
    DISK_RATE,
    PROCESS_BYTES,
    SHARDING_RATE,
    Device,
    HostMemory,
    SlowestLink,
)

EFFICIENCY = 0.6
"""The speed of training as a fraction of that of one large matmul."""
MIN_GAIN = 1.05
"""Splitting must be this much faster than replicas, which keep training when a host is lost."""
DISTINCT_TOKENS = 1 / 3
"""The rows of a trained tied embedding that the first and last stage exchange, per token."""
MAX_HOSTS = 32


@dataclass(frozen=True)
class Candidate:
    """A layout that fits, with its `[parallel]` settings and its predicted step time.

    Args:
        sample_s: The seconds per sample, including the extra steps that compression needs for the same quality.
        only_host: The host that trains without the others, if any.
        remedy: If more hosts would gain nothing, what would change that.
    """

    name: str
    settings: dict[str, Any]
    step_s: float
    sample_s: float
    only_host: int | None = None
    remedy: str = ""


def host_devices(recipe: Recipe, host: HostMemory, speeds: Sequence[float] | None = None) -> list[Device]:
    """Describe a host's workers within its `memory.budget`."""
    budget, spare = recipe.memory.budget_bytes or math.inf, (host.ram - MIN_HOST_RESERVE) // host.workers
    sizes = [min(GPU_SHARE * each, budget) for each in host.gpus]
    sizes = sizes or [min(host.device_bytes, budget - PROCESS_BYTES)] * host.workers
    return [
        Device(max(0, int(size)), flops, max(0, spare - PROCESS_BYTES) if host.gpus else 0)
        for size, flops in zip(sizes, speeds or [Device.flops] * len(sizes), strict=True)
    ]


def _group_by_worker(host: Sequence[Device], gpus_per_worker: int) -> list[Sequence[Device]]:
    workers = len(host) // gpus_per_worker
    return [host[worker::workers] for worker in range(workers)]


def _exchange_link(link: SlowestLink) -> forecast.Link:
    return forecast.Link(link.rate, link.latency_s)


def _candidate(name: str, settings: dict[str, Any], decision: Decision, samples: int) -> Candidate:
    sample_s = decision.step_s * (1.0 + decision.choice.extra_steps) / samples
    return Candidate(name, settings, decision.step_s, sample_s, remedy=decision.remedy)


def _prefer_first_host(ranked: list[Candidate]) -> list[Candidate]:
    """Drop the layouts without the first host if there are others, and say so if one of them was the fastest."""
    kept = [layout for layout in ranked if not layout.only_host]
    if kept and kept[0] is not ranked[0]:
        remedy = "A joining host would be faster alone, so consider starting the run there, without --hosts"
        kept[0] = replace(kept[0], remedy=remedy)
    return kept or ranked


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

    def rank(
        self, hosts: Sequence[Sequence[Device]], link: SlowestLink, gpus_per_worker: Sequence[int] | None = None
    ) -> list[Candidate]:
        """Return the layouts that fit on these hosts, the preferred one first.

        The first host's command must end with the model, so another host trains alone only if nothing else fits.

        Args:
            gpus_per_worker: Each host's value of that setting. If any host splits a frozen base, all keep replicas.
        """
        gpus_per_worker = gpus_per_worker or [1] * len(hosts)
        found = [self._replicas(hosts, link, gpus_per_worker)]
        if max(gpus_per_worker) == 1:
            alone = self._fastest_alone(hosts, with_replicas=found[0] is None) if len(hosts) > 1 else None
            found.append(alone)
            if alone is not None and alone.only_host:
                alone = self._fastest_alone(hosts[:1], with_replicas=found[0] is None)
                found.append(alone)
            has_replicas = found[0] is not None and any(all(map(self._fits_whole, host)) for host in hosts)
            needs_pooling = alone is None and not has_replicas
            found += self._meshes(hosts, link, may_cross=link.rate > SHARDING_RATE or needs_pooling)
        elif found[0] is None:
            index = gpus_per_worker.index(max(gpus_per_worker))
            if alone := self._replicas([hosts[index]], SlowestLink(), [gpus_per_worker[index]]):
                found.append(replace(alone, name=f"{alone.name} on one host alone", only_host=index))
        ranked = sorted(filter(None, found), key=lambda each: each.sample_s * (MIN_GAIN if each.settings else 1))
        uncut = [each for each in ranked if "pipeline" not in each.settings]
        may_need_cut = any("pipeline" in layout.settings for layout in _prefer_first_host(ranked)[:1])
        return _prefer_first_host(uncut if uncut and may_need_cut and not self._can_cut() else ranked)

    def gpus_per_worker(self, host: Sequence[Device]) -> int:
        """Return the fewest GPUs per worker with which a host keeps a frozen base resident, or 1 if none suffice."""
        counts = (count for count in range(1, len(host) + 1) if len(host) % count == 0)
        count = next((count for count in counts if self.holds_split(host, count)), 1)
        return count if count > 1 and self._can_cut() else 1

    def holds_split(self, host: Sequence[Device], gpus_per_worker: int) -> bool:
        """Return whether each worker of a host keeps the frozen base resident on this many GPUs."""
        memory = SplitMemory(self._model, self._recipe, self._memory(2), self._longest)
        return all(memory.fits([gpu.capacity for gpu in gpus]) for gpus in _group_by_worker(host, gpus_per_worker))

    def hosts_needed(self, host: Sequence[Device]) -> int | None:
        """Return how many hosts like this one (at least two) fit the model with a margin, or None if it never fits."""
        host = [replace(each, capacity=int(0.95 * each.capacity)) for each in host]
        return next(
            (n for n in range(2, MAX_HOSTS + 1) if self._pipeline([host] * n, SlowestLink(), n * len(host))), None
        )

    def _fits_whole(self, device: Device) -> bool:
        memory = self._memory(1)
        return memory.minimum(self._longest) <= device.capacity and not memory.streamed(device.capacity, self._longest)

    def _meshes(self, hosts: Sequence[Sequence[Device]], link: SlowestLink, *, may_cross: bool) -> list[Candidate]:
        """Return the meshes over all devices. Each replica stays inside a host, unless a pipeline `may_cross` links."""
        devices = [device for host in hosts for device in host]
        inside = math.gcd(*map(len, hosts))
        most = len(devices) if may_cross else inside
        found = [self._pipeline(hosts, link, stages) for stages in range(2, most + 1) if most % stages == 0]
        if self._on_gpu and inside > 1:
            found.append(self._sharded(devices, link, inside))
        return list(filter(None, found))

    def _fastest_alone(self, hosts: Sequence[Sequence[Device]], *, with_replicas: bool) -> Candidate | None:
        """Return the best layout of a host that holds the model. If replicas fit everywhere, `decide` covers those."""
        found = []
        for index, host in enumerate(hosts):
            has_replicas = with_replicas and all(map(self._fits_whole, host))
            replicas = self._replicas([host], SlowestLink(), [1]) if has_replicas else None
            for layout in filter(None, [replicas, *self._meshes([host], SlowestLink(), may_cross=False)]):
                found.append(replace(layout, name=f"{layout.name} on one host alone", only_host=index))
        # The first host is preferred, because its user expects the result there.
        return min(found, key=lambda each: each.sample_s * (USEFUL_GAIN if each.only_host else 1), default=None)

    def _replicas(
        self, hosts: Sequence[Sequence[Device]], link: SlowestLink, gpus_per_worker: Sequence[int]
    ) -> Candidate | None:
        workers_by_host = list(map(_group_by_worker, hosts, gpus_per_worker, strict=False))
        workers = [gpus for host in workers_by_host for gpus in host]
        memory = self._memory(len(workers))
        capacities = [gpus[0].capacity for gpus in workers]
        is_dealt = self._recipe.batch.global_size is not None  # Long samples then go to the larger devices.
        shortest = round(self._sample) if is_dealt else self._longest
        if memory.minimum(self._longest) > max(capacities) or memory.minimum(shortest) > min(capacities):
            return None
        if (compact := self._int8_bytes()) <= min(memory.frozen, memory.frozen_room(min(capacities), self._longest)):
            memory = replace(memory, frozen=int(compact))
        samples = self._recipe.samples_per_step(len(workers))
        share = samples / len(workers)
        times = [1 / sum(1 / self._sample_s(memory, gpus, share) for gpus in host) for host in workers_by_host]
        decision = decide(self._describe_job(samples, on_mesh=False), times, _exchange_link(link))
        streams = any(len(gpus) == 1 and memory.streamed(gpus[0].capacity, self._longest) for gpus in workers)
        name = "streaming replicas" if streams else "replicas"
        if len(decision.hosts) < len(hosts):
            name += f", which are fastest on {len(decision.hosts)} of the {len(hosts)} hosts"
        return _candidate(name, {}, decision, samples)

    def _sample_s(self, memory: MemoryModel, gpus: Sequence[Device], samples: float) -> float:
        """Return the seconds per sample of a worker that has these devices and this many samples per step."""
        activations = memory.activations
        capacity = sum(gpu.capacity for gpu in gpus)
        streamed = memory.streamed(capacity, self._longest)
        room = capacity - memory.training_state - memory.frozen + streamed
        per_pass = max(1, min(self._sample * samples, activations.max_tokens(room, activations.blocks)))
        kept = sum(activations.peak(round(self._sample), count) <= room for count in range(activations.blocks))
        flops = self._token_flops + self._recomputed_flops * (1 if streamed else 1 - kept / max(1, activations.blocks))
        parts = count_parts(per_pass, math.ceil(samples), len(gpus))
        speed = EFFICIENCY * min(gpu.flops for gpu in gpus) * len(gpus) * parts / (parts + len(gpus) - 1)
        copy_s = 2 * (streamed / BUS_RATE + max(0, streamed - gpus[0].spare_ram) / DISK_RATE)
        return self._sample * (flops / speed + copy_s / per_pass)

    def _pipeline(self, hosts: Sequence[Sequence[Device]], link: SlowestLink, stages: int) -> Candidate | None:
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
            chunks=recipe.parallel.chunks,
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
        step_s += 2 * link.latency_s if crossings else 0.0
        return self._mesh_candidate(f"{name} of {stages} stages", settings, degrees, step_s, link)

    def _sharded(self, devices: Sequence[Device], link: SlowestLink, shards: int) -> Candidate | None:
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
        return self._mesh_candidate(f"sharding over {shards} GPUs", settings, degrees, step_s, link)

    def _int8_bytes(self) -> float:
        """Return the bytes of the frozen weights if a CPU is likely to keep them in int8, and otherwise infinity."""
        recipe, section = self._recipe, self._recipe.precision
        is_default = section.frozen == section.compute == "auto" and section.weights is None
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

    def _mesh_candidate(
        self, name: str, settings: dict[str, Any], degrees: Degrees, compute_s: float, link: SlowestLink
    ) -> Candidate:
        """Forecast a mesh whose replicas each compute for `compute_s` per step. None of them can stand by."""
        samples = self._recipe.with_layout(settings).samples_per_step(degrees.data_ranks)
        times = [compute_s * degrees.replicate / samples] * degrees.replicate
        decision = forecast_hosts(self._describe_job(samples, on_mesh=True), times, _exchange_link(link))
        return _candidate(name, settings, decision, samples)

    def _describe_job(self, samples: int, *, on_mesh: bool) -> Job:
        """Describe the exchange that the recipe allows. On a mesh, "auto" neither hides it nor takes local steps."""
        section = self._recipe.sync
        if section.setting.is_auto:
            embeddings = section.embeddings is not False
            limits = {"max_ratio": section.max_ratio, "min_density": section.min_density}
            levels = all_levels(1 if on_mesh else section.max_period, embeddings=embeddings)
            levels = [level for level in levels if within_limits(level, **limits)]
        else:
            embeddings = section.compresses_embeddings
            levels = [fixed_level(section.codec)]
        job = describe_job(self._model, levels, embeddings=embeddings)
        codec_share = GPU_CODEC_SHARE if self._on_gpu else 1.0  # The meta model counts as being on a CPU.

        def loads(ranks: int) -> dict[Level, ExchangeLoad]:
            return {level: replace(load, code_s=codec_share * load.code_s) for level, load in job.loads(ranks).items()}

        return replace(
            job,
            loads=loads,
            samples=samples,
            can_hide=section.setting.chooses_mode and not on_mesh and self._recipe.memory.budget is None,
            finetuning=self._recipe.model_section().is_pretrained(),
        )

    def _memory(self, ranks: int) -> MemoryModel:
        if ranks not in self._memories:
            options: dict[str, Any] = {"on_gpu": self._on_gpu, "compute": self._compute, "moments": self._moments}
            self._memories[ranks] = MemoryModel.of(self._model, self._recipe, ranks=ranks, **options)
        return self._memories[ranks]
