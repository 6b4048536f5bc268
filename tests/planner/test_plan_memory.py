"""Predicted memory: states by ZeRO stage, activations against the published formula, and pipeline stages."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
import transformers

from trainingkit.compat.tensors import TorchDispatchMode
from trainingkit.parallel.activation_checkpointing import SAVED_OPERATIONS
from trainingkit.planner.cluster import cluster_of
from trainingkit.planner.cluster.spec import typical_workers
from trainingkit.planner.layout import Layout, Recompute, Software, TrainerSettings, TrainingJob
from trainingkit.planner.memory import PROCESS_BYTES, layer_bytes, peak_memory, stage_memory
from trainingkit.planner.models import Transformer, find_model

CLASSIC = Software(flash=False, fp32_grads=False)
GPT = find_model("gpt3-175b")
JOB = TrainingJob(GPT, 2048, 1536, "fp16", CLASSIC)
WHERE = cluster_of({"gpu": "a100-80g", "nodes": 128, "per_node": 8})


@pytest.mark.parametrize(
    ("recompute", "sequence"), [("none", False), ("none", True), ("selective", True), ("full", True)]
)
@pytest.mark.parametrize("tp", [1, 8])
def test_activation_memory_matches_the_published_formula(recompute: Recompute, sequence: bool, tp: int) -> None:
    """Korthikanti et al. 2022, table 2, with s b h = tokens * hidden."""
    assert isinstance(GPT, Transformer)
    layout = Layout(tp=tp, micro_batch=2, recompute=recompute, sequence_parallel=sequence)
    s, b, h, a, t = 2048, 2, GPT.hidden, GPT.heads, tp
    wanted = {
        ("none", False): s * b * h * (10 + 24 / t + 5 * a * s / (h * t)),
        ("none", True): s * b * h / t * (34 + 5 * a * s / h),
        ("selective", True): 34 * s * b * h / t,
        ("full", True): 2 * s * b * h / t,
    }
    assert layer_bytes(JOB, layout).saved == pytest.approx(wanted[recompute, sequence], rel=1e-6)


class SavedOutputs(TorchDispatchMode):
    """Adds up the outputs that the trainer's selective checkpointing would keep."""

    total = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if func in SAVED_OPERATIONS:
            self.total += (result[0] if isinstance(result, tuple) else result).nbytes
        return result


def test_selective_checkpointing_counts_what_the_trainer_saves() -> None:
    sizes = {"hidden_size": 64, "intermediate_size": 160, "num_attention_heads": 8, "num_key_value_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, num_hidden_layers=1, vocab_size=32))
    hidden = torch.randn(1, 16, 64)
    positions = model.model.rotary_emb(hidden, torch.arange(16)[None])
    with SavedOutputs() as saved:
        model.model.layers[0](hidden, position_embeddings=positions)
    job = TrainingJob(find_model(model), 16, 1, "fp32", Software(fused=False), trainer=TrainerSettings())
    assert layer_bytes(job, Layout(recompute="selective")).saved == hidden.nbytes + saved.total


def test_state_memory_follows_the_zero_stage() -> None:
    """Of 16 bytes per parameter, ZeRO stage 1 shards 12, stage 2 shards 14, and stage 3 shards all."""
    model = find_model("llama3-8b")
    job = TrainingJob(model, 4096, 64, software=Software(fp32_grads=False), state_bytes=8)
    n = model.params()
    for shard, bytes_each in ((0, 16), (1, 4 + 12 / 64), (2, 2 + 14 / 64), (3, 16 / 64)):
        memory = peak_memory(job, WHERE, Layout(dp=64, shard=shard, recompute="full"))
        assert memory.weights + memory.gradients + memory.states == pytest.approx(bytes_each * n, rel=0.01)


def test_higher_sharding_stages_use_less_memory() -> None:
    job = TrainingJob(find_model("llama3-8b"), 4096, 64)
    states = [peak_memory(job, WHERE, Layout(dp=64, shard=shard, recompute="full")) for shard in (0, 1, 2)]
    assert states[0].total > states[1].total > states[2].total


def test_first_stage_stores_more_activations_and_last_stage_stores_logits() -> None:
    layout = Layout(tp=8, pp=8, dp=16, recompute="full")
    first, last = (stage_memory(JOB, WHERE, layout, stage) for stage in (0, 7))
    assert first.activations > last.activations
    assert first.logits == 0 < last.logits


def test_memory_bounds_enclose_the_estimate() -> None:
    memory = peak_memory(JOB, WHERE, Layout(tp=8, pp=8, dp=16, recompute="full"))
    assert memory.low < memory.total < memory.high


def test_cpu_error_bar_does_not_widen_measured_library_memory() -> None:
    cluster = WHERE.model_copy(update={"workers": typical_workers("fp32")})
    memory = peak_memory(TrainingJob(find_model("gpt2"), 64, 16, "fp32"), cluster, Layout(pp=4))
    tensors = memory.total - PROCESS_BYTES
    assert memory.high - memory.total == pytest.approx((memory.bar.high - 1) * tensors)
    assert memory.total - memory.low == pytest.approx((1 - memory.bar.low) * tensors)


def test_gpt3_memory_matches_published_figures() -> None:
    """Korthikanti et al. 2022, figure 1: 175 B on tp 8, pp 8: 45.6 GiB of states, 12.4 of activations."""
    job = replace(JOB, global_batch=64, software=replace(CLASSIC, fp32_grads=True))
    piped = Layout(tp=8, pp=8, schedule="interleaved", virtual=3)
    memory = peak_memory(job, WHERE, replace(piped, recompute="selective", sequence_parallel=True))
    states = (memory.weights + memory.gradients + memory.states) / 2**30
    assert states == pytest.approx(45.6, rel=0.12)
    assert memory.activations / 2**30 == pytest.approx(12.4, rel=0.08)


@pytest.mark.parametrize(("tp", "ep"), [(1, 1), (1, 4), (1, 16), (2, 8), (2, 32)])
def test_the_shards_of_a_mixture_of_experts_add_up_to_the_model(tp: int, ep: int) -> None:
    model = find_model("qwen3-30b-a3b")
    layout = Layout(tp=tp, dp=16, ep=ep, shard=3)
    memory = peak_memory(TrainingJob(model, 4096, 64), WHERE, layout)
    assert layout.devices * (memory.weights + memory.gradients + memory.states) == pytest.approx(18 * model.params())
