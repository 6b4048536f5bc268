"""Set up `batch.global`: choose the size of this rank's micro-batches, build the loader, and tell the user.

This size is the largest that is worthwhile on the device. `trainer/memory/fitting.py` lowers it if memory is short.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from torch import nn

from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import NO_BALANCE
from trainingkit.core.errors import DataError
from trainingkit.core.logging import Detail
from trainingkit.data.batch import eval_batches, read_samples, sample_length
from trainingkit.data.contract import Corpus
from trainingkit.device import is_gpu
from trainingkit.models.batch_norm import has_batch_norm
from trainingkit.models.chunked_loss import LARGE_VOCABULARY
from trainingkit.models.packing.layout import shared_prefix
from trainingkit.models.parameters import head, parameter_ids
from trainingkit.models.streaming import weight_stream
from trainingkit.trainer.balance.deal import CostModel, MicroBatchLimit, body_matrices
from trainingkit.trainer.balance.global_loader import GlobalLoader, HostGlobalLoader, SampleCosts
from trainingkit.trainer.balance.history import Workload
from trainingkit.trainer.balance.replica_loader import has_uneven_batch
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.setup.packing_and_fusion import wants_fused_kernels

CPU_ACTIVATION_BYTES = 2 << 30
MIN_CPU_TOKENS, MAX_CPU_TOKENS, MAX_GPU_TOKENS = 512, 2048, 16384
"""A CPU's matmuls are memory-bound below the first size. Micro-batches beyond the other two are no faster."""
CHECKPOINTED_SHARE = 0.25
"""The share of the activations that is assumed to remain with full activation checkpointing."""
PREFIX_SAMPLES = 8


@dataclass(frozen=True)
class ModelCosts:
    """A model's compute and memory costs per token, counted before quantization and fusion change its layers.

    Args:
        token_bytes: The fp32 inputs and outputs of one token's matmuls, and its logits. They size a CPU's
            micro-batches.
        tensors, trained: The number of parameter tensors, and of trained parameters.
    """

    time: CostModel
    token_bytes: int
    tensors: int = 1
    trained: int = 1

    @classmethod
    def of_model(cls, model: nn.Module, recipe: Recipe) -> ModelCosts:
        """Count the costs from the shapes of the parameters."""
        adapters = parameter_ids([module for name, module in model.named_modules() if "lora_" in name])
        values = sum(sum(sorted(each.shape)[-2:]) for each in body_matrices(model) if id(each) not in adapters)
        if recipe.parallel.recompute == "full" and recipe.memory.budget is None:
            values = int(CHECKPOINTED_SHARE * values)
        classes = max((each.shape[0] for module in head(model) for each in module.parameters()), default=0)
        is_chunked = recipe.memory.chunked_loss == "on" or (
            recipe.memory.chunked_loss == "auto" and classes >= LARGE_VOCABULARY
        )
        # All ranks must predict the same times, so these ignore `[memory]`, which each host sets for itself.
        skips_unlabeled = classes >= LARGE_VOCABULARY and wants_fused_kernels(recipe)
        time = CostModel.of_model(model, head_skips_unlabeled=skips_unlabeled)
        sizes = [each.numel() * each.requires_grad for each in model.parameters()]
        token_bytes = 4 * max(1, values + (0 if is_chunked else 3 * classes))
        return cls(time, token_bytes, max(1, len(sizes)), max(1, sum(sizes)))

    def workload(self, recipe: Recipe, corpus: Corpus) -> Workload | None:
        """Describe a step for load balancing, or return None if the size of the samples cannot be read."""
        sizes = SampleCosts(corpus.train, self.time).sizes
        if not sizes:
            excerpt = getattr(corpus.train, "excerpt", None) or corpus.train
            try:
                sizes = [(sample_length(read_samples(excerpt, np.zeros(1), [0])[0]),) * 2]
            except DataError, ZeroDivisionError:  # The loader reports it.
                return None
        passes = recipe.step.accumulate
        flops = statistics.fmean(self.time.cost(*size) for size in sizes)
        flops *= passes if recipe.batch.global_size is None else 1
        updates = 2 if recipe.sync.hidden else 1  # A hidden exchange adds a trial step.
        return Workload(flops, passes * self.tensors, updates * self.trained)


def micro_batch_limit(recipe: Recipe, costs: ModelCosts, model: nn.Module, device: torch.device) -> MicroBatchLimit:
    """Return the bounds on the micro-batches of `model` that apply however much memory is free."""
    if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        return MicroBatchLimit()  # Its forward communicates, so all ranks need the same number of micro-batches.
    limit = MicroBatchLimit(fewest=recipe.step.accumulate, has_batch_norm=has_batch_norm(model))
    if recipe.batch.has_size:
        return replace(limit, samples=recipe.batch.size)
    if is_gpu(device):
        tokens = MAX_GPU_TOKENS
    elif (stream := weight_stream(model)) is not None and stream.streamed_bytes:
        tokens = MAX_CPU_TOKENS
    else:
        tokens = min(MAX_CPU_TOKENS, max(MIN_CPU_TOKENS, CPU_ACTIVATION_BYTES // costs.token_bytes))
    return replace(limit, tokens=tokens)


def make_global_loader(
    recipe: Recipe, corpus: Corpus, session: Session, costs: ModelCosts, model: nn.Module
) -> GlobalLoader:
    """Build the loader of a recipe that has `batch.global` and no model parallelism."""
    assert recipe.batch.global_size is not None
    index, count = session.data_shard
    per_host = partial(HostGlobalLoader, local_rank=index, local_world_size=count)
    return (per_host if session.data_per_host else GlobalLoader)(
        corpus.train,
        samples=recipe.batch.global_size,
        cost_model=replace(costs.time, prefix=_shared_prefix(recipe, corpus, model)),
        limit=micro_batch_limit(recipe, costs, model, session.device),
        seed=recipe.run.seed,
        rank=session.rank,
        world_size=session.world_size,
        threads=recipe.batch.threads,
        depth=recipe.batch.depth,
    )


def _shared_prefix(recipe: Recipe, corpus: Corpus, model: nn.Module) -> int:
    """Return the length of the chats' common opening, such as a system prompt, if packing is likely to share it.

    The form that packing has chosen is not consulted, because it may differ between ranks.
    """
    has_dropout = any(isinstance(module, nn.Dropout) and module.p for module in model.modules())
    if corpus.info.objective != "sft" or recipe.batch.packing != "auto" or has_dropout:
        return 0
    batch = next(eval_batches(corpus.train, PREFIX_SAMPLES, limit=PREFIX_SAMPLES))
    return shared_prefix(batch["input_ids"].numpy(), batch["attention_mask"].numpy().sum(1))


def describe_global_batch(recipe: Recipe, corpus: Corpus, session: Session, limit: MicroBatchLimit | None) -> str:
    """Say how many samples a step has and how they are divided. `limit` is None with model parallelism."""
    ranks, wanted = session.data_ranks, recipe.batch.global_size
    samples = recipe.samples_per_step(ranks)
    text = f"Each step trains on {samples:,} sample{'s' * (samples > 1)}"
    text += " (batch.global)" if samples == wanted else f", as batch.global = {wanted} cannot be divided equally"
    if limit is None:
        equal = recipe.with_mesh_batches(ranks)
        shares = f"{equal.step.accumulate} x {equal.batch.size}"
        if has_uneven_batch(recipe, ranks):
            shares = f"{samples // ranks} or {samples // ranks + 1}" if samples % ranks else f"{samples // ranks}"
        text += f": {shares} per data-parallel rank"
        if session.mesh is not None and session.mesh.degrees.replicate > 1 and recipe.balance != NO_BALANCE:
            text += ", before load balancing"
    elif ranks > 1 and not session.data_per_host:
        by = "length" if callable(getattr(corpus.train, "sample_size", None)) else "count"
        text += f", dealt to {ranks} workers by {by}"
    if limit is not None and limit.samples < math.inf:
        text += f", in micro-batches of at most {limit.samples:,} (batch.size)"
    elif limit is not None and limit.tokens == math.inf:
        text += ", in one micro-batch per worker, as SyncBatchNorm requires"
    elif limit is not None and limit.fitting == 1:
        text += ", one at a time, because memory is short"
    elif limit is not None and corpus.info.task == "language":
        text += f", in micro-batches of up to {min(limit.tokens, limit.fitting):,} tokens"
    text += "."
    repeats = samples > len(corpus.train) and not session.data_per_host
    if samples == wanted and samples >= ranks and not repeats:
        return Detail(text)
    if samples < ranks:
        text += f" {ranks - samples} of the workers get no sample; raise batch.global to use them."
    if repeats:
        text += f" The data has only {len(corpus.train)}, so a step repeats some; lower batch.global for more steps."
    return text
