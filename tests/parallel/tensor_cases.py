"""Tiny models on tensor-parallel meshes, with the speedups that a run would install."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from transformers import AutoConfig, AutoModelForCausalLM

from parallel import tiny_models
from trainingkit.compat.parallel import dtensor_like
from trainingkit.models.chunked_loss import chunk_loss
from trainingkit.models.fused import FUSED, find_fusions
from trainingkit.models.packing import remove_padding
from trainingkit.parallel import Degrees
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.parallel_model import ParallelModel, shard_model
from trainingkit.parallel.splitting import split_model
from trainingkit.trainer.batch import count_targets
from trainingkit.trainer.loss import find_loss, loss_weight

VOCABULARY = 53


@dataclass(frozen=True)
class Case:
    """A model and the way in which it runs. `family` is one of `tiny_models`, or a model type of transformers."""

    family: str
    config: dict[str, Any] = field(default_factory=dict)
    degrees: dict[str, int] = field(default_factory=lambda: {"tensor": 2})
    loss: str = "fused"
    lora: bool = False
    fuses_layers: bool = False
    packs: bool = False
    recompute: str = "none"
    schedule: str = "1f1b"

    @property
    def ranks(self) -> int:
        return Degrees(**self.degrees).ranks


def build(case: Case) -> Any:
    torch.manual_seed(0)
    if case.family in ("gpt2", "bert", "vit"):
        model = tiny_models.MODELS[case.family]()
    else:
        sizes = {"hidden_size": 16, "intermediate_size": 30, "num_hidden_layers": 2, "head_dim": 4}
        sizes |= {"num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": VOCABULARY}
        if "moe" in case.family:
            sizes |= {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
        tokens = {"pad_token_id": None, "bos_token_id": None, "eos_token_id": None, "use_cache": False}
        config = AutoConfig.for_model(case.family, **{**sizes, **tokens, **case.config})
        model = AutoModelForCausalLM.from_config(config, experts_implementation="eager")
    for parameter in model.parameters():  # Initial values of 0 or 1 would hide errors.
        if parameter.dim() == 1:
            parameter.data += 0.1 * torch.randn_like(parameter)
    if case.lora:
        from peft import LoraConfig, inject_adapter_in_model

        is_gpt2 = case.family == "gpt2"
        targets = r".*\.(c_attn|c_fc|\w+_proj)"
        adapters = LoraConfig(
            r=2, lora_alpha=1, target_modules=targets, fan_in_fan_out=is_gpt2, init_lora_weights=False
        )
        model = inject_adapter_in_model(adapters, model)
    return model.train()


def batch_of(case: Case, rows: int, seed: int) -> dict[str, torch.Tensor]:
    """Return rows of 7 tokens, so that the ranks cannot divide an odd number of them. Some tokens have no label."""
    if case.family == "vit":
        return tiny_models.batch("vit", rows)
    tokens = torch.randint(50, (rows, 7), generator=torch.Generator().manual_seed(seed))
    batch = {"input_ids": tokens, "labels": tokens.masked_fill(tokens % 5 == 0, -100)}
    if case.packs:
        mask = torch.arange(7) < torch.tensor([7, 3, 5, 4])[:rows, None]
        batch |= {"attention_mask": mask.long(), "labels": tokens.masked_fill(~mask, -100)}
    return batch


def parallelize(case: Case) -> ParallelModel:
    model, mesh = build(case), Mesh(Degrees(**case.degrees), "cpu")
    if case.loss != "full" and case.family != "vit":
        assert chunk_loss(model, "on", tensor_parallel=True, fused=case.loss == "fused") is None
    if case.packs:
        assert remove_padding(model, batch_of(case, 2, 0)).remover is not None
    options: dict[str, Any] = {"schedule": case.schedule, "micro_batches": 4, "sample": batch_of(case, 1, 0)}
    split = split_model(model, mesh, loss=find_loss, weigh=count_targets, denominator=loss_weight, **options)
    for chunk in split.chunks:
        checkpoint_blocks(chunk.model, chunk.blocks, case.recompute)
    fusions = find_fusions(split.module) if case.fuses_layers else []
    assert bool(fusions) == case.fuses_layers
    for fusion in fusions:
        if dist.get_rank() == 0:  # A trial needs no other rank.
            fusion.trial(FUSED, 5, torch.device("cpu")).forward()
        fusion.install(FUSED)
    return shard_model(split)


def whole_gradients(placed: ParallelModel) -> dict[str, torch.Tensor]:
    placed.shards.take_gradients()
    placed.sum_partial_gradients()
    placed.all_reduce_tied_gradients()
    trained = [(name, shard, spread) for name, shard, spread in placed.shards.named_shards() if shard.grad is not None]
    return {
        name: shard.grad if spread is None else dtensor_like(shard.grad, spread).full_tensor()
        for name, shard, spread in trained
    }
