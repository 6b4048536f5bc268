"""The rival of `bench titan`: Llama 3 in a hand-tuned PyTorch loop, in the manner of torchtitan.

    torchrun --nproc-per-node 4 plain_loop.py job.json

It imports nothing of TrainingKit or transformers. It has compiled blocks, FSDP2 (bf16 parameters, fp32 reduction),
tensor parallelism with sequence-parallel norms, a compiled chunked loss over a split vocabulary, causal attention
without a mask, gradient clipping, and fused AdamW or PyTorch's Muon. Its batches are already in memory.

Whole replicas use DDP with autocast and a bf16 hook, because FSDP2 overlaps nothing with backward on a CPU.
Each rank appends one JSON line per step to `rank-N.jsonl`, in the job's folder.
"""

from __future__ import annotations

import contextlib
import json
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._functorch import config as autograd_config
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    PrepareModuleInput,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)
from torch.nn.functional import scaled_dot_product_attention, silu
from torch.nn.parallel import DistributedDataParallel

CHUNK_ROWS = 256
"""The tokens whose logits exist at once. A split vocabulary allows proportionally more."""
WEIGHT_DECAY = 0.1
CLIP_NORM = 1.0


@dataclass(frozen=True)
class Job:
    """The contents of job.json.

    Attributes:
        config: The model's sizes, with the names of a transformers configuration.
        inputs: A file with the initial `weights`, the `train` tokens [steps, batch, seq_len], and `validation` tokens.
        muon_lr: Muon's rate for the blocks' matrices, or 0 to use AdamW for everything.
        exchanges: Whether whole replicas average their gradients. Without that, a step is only its computation.
    """

    config: dict[str, Any]
    inputs: str
    steps: int
    warmup_steps: int
    lr: float
    muon_lr: float = 0.0
    momentum: float = 0.9
    shard: int = 1
    tensor: int = 1
    checkpointing: bool = False
    exchanges: bool = True
    evaluates: bool = False


class Attention(nn.Module):
    """Causal grouped-query attention with rotary positions."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        width = config["hidden_size"]
        self.head_dim = width // config["num_attention_heads"]
        self.q_proj = nn.Linear(width, width, bias=False)
        self.k_proj = nn.Linear(width, config["num_key_value_heads"] * self.head_dim, bias=False)
        self.v_proj = nn.Linear(width, config["num_key_value_heads"] * self.head_dim, bias=False)
        self.o_proj = nn.Linear(width, width, bias=False)

    def forward(self, x: Tensor, angles: Tensor) -> Tensor:
        """Transform `x` [batch, seq_len, width]. `angles` [2, seq_len, head_dim] holds cosines and sines."""
        query, key, value = (
            projection(x).unflatten(-1, (-1, self.head_dim)).transpose(1, 2)
            for projection in (self.q_proj, self.k_proj, self.v_proj)
        )
        query, key = _rotate(query, angles), _rotate(key, angles)
        attended = scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=True)
        return self.o_proj(attended.transpose(1, 2).flatten(2))


def _rotate(x: Tensor, angles: Tensor) -> Tensor:
    first, second = x.chunk(2, -1)
    return (x * angles[0] + torch.cat([-second, first], -1) * angles[1]).to(x.dtype)


class Mlp(nn.Module):
    """A SwiGLU feed-forward layer."""

    def __init__(self, width: int, hidden: int) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(width, hidden, bias=False)
        self.up_proj = nn.Linear(width, hidden, bias=False)
        self.down_proj = nn.Linear(hidden, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        """Transform `x` [batch, seq_len, width]."""
        return self.down_proj(silu(self.gate_proj(x)) * self.up_proj(x))


class Block(nn.Module):
    """Attention and an MLP, each after an RMSNorm."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        self.input_layernorm = nn.RMSNorm(config["hidden_size"], config["rms_norm_eps"])
        self.self_attn = Attention(config)
        self.post_attention_layernorm = nn.RMSNorm(config["hidden_size"], config["rms_norm_eps"])
        self.mlp = Mlp(config["hidden_size"], config["intermediate_size"])

    def forward(self, x: Tensor, angles: Tensor) -> Tensor:
        """Transform `x` [batch, seq_len, width], or this rank's part of the sequence."""
        x = x + self.self_attn(self.input_layernorm(x), angles)
        return x + self.mlp(self.post_attention_layernorm(x))


@torch.compile(dynamic=False)
def _softmax_statistics(logits: Tensor, targets: Tensor) -> Tensor:
    """Return [2, rows]: the log-sum-exp of these columns, and the target's logit, or 0 if it is not among them."""
    is_here = (targets >= 0) & (targets < logits.shape[1])
    picked = logits.gather(1, targets.clamp(0, logits.shape[1] - 1)[:, None])[:, 0]
    return torch.stack([logits.float().logsumexp(1), picked.float() * is_here])


@torch.compile(dynamic=False)
def _to_probabilities(logits: Tensor, normalizers: Tensor, targets: Tensor, weights: Tensor) -> None:
    """Overwrite the logits with the gradient of the weighted loss."""
    is_target = torch.arange(logits.shape[1]) == targets[:, None]
    logits.copy_(((logits.float() - normalizers[:, None]).exp() - is_target.float()) * weights[:, None])


@torch.compile(dynamic=False)
def _accumulate(total: Tensor, part: Tensor) -> None:
    total.add_(part)


class ChunkedLoss(torch.autograd.Function):
    """The mean cross-entropy of a linear head. Forward computes the gradients too, so nothing is recomputed."""

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, targets: Tensor, mesh: DeviceMesh | None) -> Tensor:
        """Take `hidden` [tokens, width], this rank's rows of the head, and `targets`. Negative ones are ignored."""
        ranks = 1 if mesh is None else mesh.size()
        weights = (targets >= 0) / (targets >= 0).sum()
        targets = targets if mesh is None else targets - mesh.get_local_rank() * len(weight)
        hidden, weight = hidden.bfloat16(), weight.bfloat16()
        ctx.grad_hidden = torch.empty_like(hidden)
        ctx.grad_weight = torch.zeros_like(weight, dtype=torch.float32)
        buffer = hidden.new_empty(CHUNK_ROWS * ranks, len(weight))
        part = torch.empty_like(weight)
        loss = torch.zeros(())
        for start in range(0, len(hidden), len(buffer)):
            rows = slice(start, start + len(buffer))
            logits = torch.mm(hidden[rows], weight.T, out=buffer[: len(hidden[rows])])
            statistics = _softmax_statistics(logits, targets[rows])
            normalizers, picked = statistics if mesh is None else _combine_statistics(statistics, mesh)
            loss += ((normalizers - picked) * weights[rows]).sum()
            if any(ctx.needs_input_grad):
                _to_probabilities(logits, normalizers, targets[rows], weights[rows])
                torch.mm(logits, weight, out=ctx.grad_hidden[rows])
                _accumulate(ctx.grad_weight, torch.mm(logits.T, hidden[rows], out=part))
        return loss

    @staticmethod
    def backward(ctx: Any, *_: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the stored gradients unscaled, because the loop calls `backward` on this loss itself."""
        gradients = ctx.grad_hidden, ctx.grad_weight, None, None
        del ctx.grad_hidden, ctx.grad_weight
        return gradients


def _combine_statistics(statistics: Tensor, mesh: DeviceMesh) -> tuple[Tensor, Tensor]:
    gathered = [torch.empty_like(statistics) for _ in range(mesh.size())]
    dist.all_gather(gathered, statistics, mesh.get_group())
    normalizers, picked = torch.stack(gathered, 1)
    return normalizers.logsumexp(0), picked.sum(0)


class Head(nn.Linear):
    """The output layer, which returns the loss."""

    def forward(self, hidden: Tensor, targets: Tensor) -> Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Take `hidden` [batch, seq_len, width] and `targets` [batch, seq_len]."""
        weight, mesh = self.weight, None
        if isinstance(weight, DTensor) and isinstance(hidden, DTensor):
            mesh = weight.device_mesh
            weight = weight.to_local()
            hidden = hidden.redistribute(placements=[Replicate()]).to_local(grad_placements=[Partial()])
        loss: Any = ChunkedLoss.apply(hidden.flatten(0, 1), weight, targets.flatten(), mesh)
        return loss


class Llama(nn.Module):
    """A decoder with an untied head. Its parameters have the names that transformers gives them, without `model.`."""

    def __init__(self, config: dict[str, Any], seq_len: int) -> None:
        super().__init__()
        width = config["hidden_size"]
        self.embed_tokens = nn.Embedding(config["vocab_size"], width)
        self.layers = nn.ModuleList(Block(config) for _ in range(config["num_hidden_layers"]))
        self.norm = nn.RMSNorm(width, config["rms_norm_eps"])
        self.lm_head = Head(width, config["vocab_size"], bias=False)
        head_dim = width // config["num_attention_heads"]
        frequencies = config["rope_theta"] ** -(torch.arange(0, head_dim, 2) / head_dim)
        angles = torch.outer(torch.arange(seq_len), frequencies).repeat(1, 2)
        self.angles = torch.stack([angles.cos(), angles.sin()])

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the mean loss of predicting each of `tokens` [batch, seq_len] but the first."""
        x = self.embed_tokens(tokens)
        for block in self.layers:
            x = block(x, self.angles)
        return self.lm_head(self.norm(x), nn.functional.pad(tokens[:, 1:], (0, 1), value=-1))


def apply_tensor_parallelism(model: Llama, mesh: DeviceMesh) -> None:
    """Split the vocabulary, the heads and the MLPs. Between those, each rank holds a part of the sequence."""
    ends = {
        "embed_tokens": RowwiseParallel(input_layouts=Replicate(), output_layouts=Shard(1)),
        "norm": SequenceParallel(),
    }
    parallelize_module(model, mesh, ends)
    model.lm_head.weight = nn.Parameter(distribute_tensor(model.lm_head.weight, mesh, [Shard(0)]))
    whole, split = Replicate(), Shard(1)
    for block in model.layers:
        plan = {
            "input_layernorm": SequenceParallel(),
            "self_attn": PrepareModuleInput(input_layouts=(split, None), desired_input_layouts=(whole, None)),
            "self_attn.[qkv]_proj": ColwiseParallel(),
            "self_attn.o_proj": RowwiseParallel(output_layouts=split),
            "post_attention_layernorm": SequenceParallel(),
            "mlp": PrepareModuleInput(input_layouts=(split,), desired_input_layouts=(whole,)),
            "mlp.gate_proj": ColwiseParallel(),
            "mlp.up_proj": ColwiseParallel(),
            "mlp.down_proj": RowwiseParallel(output_layouts=split),
        }
        parallelize_module(block, mesh, plan)


def parallelize(model: Llama, job: Job, mesh: DeviceMesh) -> nn.Module:
    """Apply tensor parallelism, activation checkpointing, compilation and data parallelism, in torchtitan's order."""
    if job.tensor > 1:
        apply_tensor_parallelism(model, mesh["tensor"])
    if job.checkpointing:
        # Each block saves only its inputs. PyTorch 2.13 cannot compile `checkpoint` around tensor-parallel attention.
        autograd_config.activation_memory_budget = 0.0
    for block in model.layers:
        block.compile(fullgraph=True, dynamic=False)
    if job.shard == job.tensor == 1:
        if mesh.size() == 1 or not job.exchanges:
            return model
        replicated = DistributedDataParallel(model, gradient_as_bucket_view=True)
        # DDP refuses this hook by its name without NCCL, although Gloo can sum bf16.
        replicated.register_comm_hook(None, lambda group, bucket: bf16_compress_hook(group, bucket))  # noqa: PLW0108
        return replicated
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32, cast_forward_inputs=False)
    fully_shard(model.embed_tokens, mesh=mesh["data"], mp_policy=policy).set_unshard_in_backward(False)
    for block in model.layers:
        fully_shard(block, mesh=mesh["data"], mp_policy=policy)
    # Backward needs these at once, so they stay gathered.
    fully_shard([model.norm, model.lm_head], mesh=mesh["data"], mp_policy=policy, reshard_after_forward=False)
    fully_shard(model, mesh=mesh["data"], mp_policy=policy)
    return model


def build_optimizers(model: Llama, job: Job) -> list[torch.optim.Optimizer]:
    """Return fused AdamW, and Muon if the job has a rate for it. Vectors have no weight decay."""
    hidden = [each for each in model.layers.parameters() if each.dim() == 2]
    ends = [model.embed_tokens.weight, model.lm_head.weight]
    groups = [
        {"params": ends if job.muon_lr else ends + hidden, "weight_decay": WEIGHT_DECAY},
        {"params": [each for each in model.parameters() if each.dim() == 1], "weight_decay": 0.0},
    ]
    adamw = torch.optim.AdamW(groups, job.lr, betas=(job.momentum, 0.95), fused=True)
    if not job.muon_lr:
        return [adamw]
    return [adamw, torch.optim.Muon(hidden, job.muon_lr, WEIGHT_DECAY, job.momentum)]


def train(job: Job, folder: Path) -> None:
    """Train with a rate that warms up, holds, and falls to zero over the second half. Then evaluate."""
    mesh = init_device_mesh("cpu", (dist.get_world_size() // job.tensor, job.tensor), mesh_dim_names=("data", "tensor"))
    inputs = torch.load(job.inputs, weights_only=True)
    model = Llama(job.config, inputs["train"].shape[-1])
    model.load_state_dict(inputs.pop("weights"))
    module = parallelize(model, job, mesh)
    optimizers = build_optimizers(model, job)

    def factor(step: int) -> float:
        return min((step + 1) / job.warmup_steps, 1.0, 2 * (job.steps - step) / job.steps)

    schedules = [torch.optim.lr_scheduler.LambdaLR(optimizer, factor) for optimizer in optimizers]
    is_whole = job.shard == job.tensor == 1
    precision = torch.autocast("cpu", torch.bfloat16) if is_whole else contextlib.nullcontext()
    with (folder / f"rank-{dist.get_rank()}.jsonl").open("w", buffering=1, encoding="utf-8") as log:
        for step in range(job.steps):
            began_s = time.time()
            with precision:
                loss = module(inputs["train"][step].chunk(mesh["data"].size())[mesh["data"].get_local_rank()])
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM, foreach=True)
            for optimizer, schedule in zip(optimizers, schedules, strict=True):
                optimizer.step()
                optimizer.zero_grad()
                schedule.step()
            print(json.dumps({"began_s": began_s, "loss": loss.item(), "ended_s": time.time()}), file=log)
    if job.evaluates:
        batches = inputs["validation"].split(inputs["train"].shape[1])
        with precision:  # Gradients stay enabled, so that the blocks are not compiled again.
            loss = sum(model(batch).item() * len(batch) for batch in batches) / sum(map(len, batches))
        (folder / "validation.json").write_text(json.dumps(loss), encoding="utf-8")


if __name__ == "__main__":
    job_file = Path(sys.argv[1])
    dist.init_process_group("gloo")
    train(Job(**json.loads(job_file.read_text(encoding="utf-8"))), job_file.parent)
    dist.destroy_process_group()
