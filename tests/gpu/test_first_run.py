"""What a first run meets on real machines: a T4, WSL2, broken peer-to-peer transfers and a nearly full GPU."""

import contextlib
import copy
import gc
import json
import os
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model
from torch.nn.attention import varlen

from simulated_cuda.faults import broken_peer_to_peer, wsl_driver
from support.families import tiny_checkpoint, tiny_model
from support.lora_runs import IDS, run_settings
from trainingkit.cluster import nccl
from trainingkit.cluster.devices import agree_device
from trainingkit.config.recipe import read_recipe
from trainingkit.core.errors import ClusterError
from trainingkit.core.runfolder import RunFolder
from trainingkit.device import gpus, unreserved_bytes
from trainingkit.models.fused import FUSED, find_fusions
from trainingkit.models.packing import Form, attention, remove_padding
from trainingkit.models.packing.layout import PackedLayout
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks
from trainingkit.precision.build import build_compute
from trainingkit.precision.override import weights_in_fp32
from trainingkit.precision.section import PrecisionSection
from trainingkit.trainer.callbacks import Callback
from trainingkit.trainer.setup import packing_and_fusion
from trainingkit.trainer.trainer import Trainer
from trainingkit.tuning import ChoiceCache, Tuner, TuningBudget

pytestmark = pytest.mark.gpu(1, simulated=True)
GPU = torch.device("cuda", 0)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """Return the folder of a tiny bf16 Qwen3 model with grouped-query attention."""
    return tiny_checkpoint(tmp_path_factory.mktemp("base"), "qwen3", dtype=torch.bfloat16, num_key_value_heads=1)


def finetune_on_gpu(folder, base, *settings, callbacks=()):
    defaults = ("precision.compute=auto", "run.device=cuda", "eval.answers=0")
    return Trainer("finetune", run_settings(folder, base, *defaults, *settings), callbacks=callbacks).fit()


def allocated_gpu_bytes():
    gc.collect()
    return torch.cuda.memory_allocated()


def limit_free_memory(nbytes):
    return mock.patch.dict(os.environ, SIMULATED_CUDA_MEMORY=str(allocated_gpu_bytes() + nbytes))


def lora_model():
    return inject_adapter_in_model(LoraConfig(r=4, target_modules=".*_proj"), tiny_model("qwen3")).to(GPU)


def test_deterministic_mode_works_with_auto_precision(tmp_path, base):
    assert finetune_on_gpu(tmp_path, base, "run.deterministic=true", "run.steps=2").steps == 2


@pytest.mark.parametrize(
    ("capability", "setting"),
    [
        ("7.5", "run.seed=0"),
        ("7.5", "batch.packing=off"),
        ("7.5", "precision.frozen=int8"),
        ("8.9", "precision.compute=fp32"),
    ],
)
def test_grouped_query_attention_avoids_the_sdpa_math_kernel(tmp_path, base, monkeypatch, capability, setting):
    kernels, attend = set(), torch.nn.functional.scaled_dot_product_attention

    def record_attention_kernel(*args, **options):
        output = attend(*args, **options)
        if output.is_cuda and output.requires_grad and output.dim() == 4:
            kernels.add(output.grad_fn.name())
        return output

    monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", capability)
    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", record_attention_kernel)
    finetune_on_gpu(tmp_path, base, setting, *(["batch.size=1"] if "packing" in setting else []))
    assert kernels and all("Flash" in name for name in kernels)


@pytest.mark.parametrize("causal", [False, True])
def test_packed_attention_avoids_the_cudnn_backend(monkeypatch, causal):
    monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", "9.0")
    for name in ("_should_use_cudnn", "_cudnn_version_and_major_capability"):  # They cache the capability.
        monkeypatch.setattr(varlen, name, getattr(varlen, name).__wrapped__)
    monkeypatch.setattr(torch._C, "_get_cudnn_sdp_enabled", lambda: True)  # An earlier run may have disabled it.
    layout, x = PackedLayout(np.array([150, 10]), 150, GPU), torch.randn(160, 1, 8, device=GPU).half()
    output = attention._varlen(attention.Segments(layout, layout), x, x, x, causal=causal, scale=None)
    first = x[:150, 0].float()
    scores = first @ first.T / 8**0.5
    if causal:
        scores += torch.full_like(scores, -torch.inf).triu(1)
    torch.testing.assert_close(output[:150, 0], (scores.softmax(1) @ first).half())


def test_an_fp16_base_takes_as_little_memory_as_a_bf16_base(tmp_path):
    peaks = []

    class PeakMemoryRecorder(Callback):
        def on_step_end(self, _kit, _metrics):
            peaks[-1] = torch.cuda.max_memory_allocated() - before
            torch.cuda.reset_peak_memory_stats()

    for dtype in (torch.bfloat16, torch.float16):
        folder, before = tmp_path / str(dtype), allocated_gpu_bytes()
        sizes = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 6}
        model = tiny_checkpoint(folder / "base", "llama", dtype=dtype, **sizes)
        peaks.append(0)
        finetune_on_gpu(
            folder,
            model,
            "run.steps=2",
            "batch.size=1",
            "lora.rank=1",
            "lora.dropout=0.1",
            callbacks=[PeakMemoryRecorder()],
        )
    assert peaks[1] < 1.05 * peaks[0]


@pytest.mark.parametrize("checkpointing", ["none", "full"])
def test_precision_measurement_adds_no_peak_memory_and_keeps_gradients(checkpointing):
    model, tokens = lora_model(), IDS.repeat(8, 1).to(GPU)
    checkpoint_blocks(model, model.model.layers, checkpointing)
    for fusion in find_fusions(model):
        fusion.install(FUSED)
    compute = build_compute(PrecisionSection(), "bf16", GPU, model, max_reduce=list, gather=lambda own: [own])
    peaks, gradients = {}, {}
    gc.collect()
    for step in range(1, 5):
        torch.cuda.reset_peak_memory_stats()
        with compute.forward():
            loss = model(input_ids=tokens, labels=tokens).loss
        loss.backward()
        compute.after_step(loss.item(), committed=True)
        peaks[step] = torch.cuda.max_memory_allocated()
        gradients[step] = [each.grad.cpu() for each in model.parameters() if each.requires_grad]
        model.zero_grad()
    assert peaks[4] <= peaks[3]
    torch.testing.assert_close(gradients[4], gradients[3], rtol=0, atol=0)


@pytest.mark.parametrize("free", [0, 100_000, 2_500_000])
def test_a_nearly_full_gpu_keeps_the_fused_kernels(tmp_path, base, monkeypatch, free):
    monkeypatch.setattr(packing_and_fusion, "MIN_TIMED_PARAMETERS", 0)
    monkeypatch.setattr(packing_and_fusion, "GPU_MIN_GAIN", float("inf"))
    monkeypatch.setattr(packing_and_fusion, "gc", SimpleNamespace(collect=lambda: gc.collect(1)))
    model, run = lora_model(), RunFolder(tmp_path)
    tuner, place = Tuner(ChoiceCache(tmp_path / "cache.json")), SimpleNamespace(local_rank=0)
    session = SimpleNamespace(device=GPU, compute="bf16", mesh=None, tuner=tuner, run=run, place=place, attempt=1)
    session.tuning_budget = TuningBudget()
    recipe = read_recipe("finetune", run_settings(tmp_path, base))
    with limit_free_memory(free):
        line = packing_and_fusion.apply_fused_kernels(model, recipe, session)
    assert line == "Fused kernels: LoRA, merged projections, gated MLP, RMSNorm, rotary embeddings."
    assert not any(row["winner"]["refused"] for row in json.loads(run.choices.read_text()).values())


@pytest.mark.parametrize("family", ["llama", "gpt2", "falcon", "gpt_neo", "bloom", "mpt"])
def test_packing_self_check_works_when_fp32_weights_do_not_fit(family):
    model, batch = tiny_model(family).to(GPU), {"input_ids": IDS.to(GPU), "labels": IDS.to(GPU)}
    model.config.use_cache = False
    expected = remove_padding(copy.deepcopy(model), batch).form
    model.unused = torch.nn.Parameter(torch.zeros(1_000_000, device=GPU, dtype=torch.bfloat16))
    with limit_free_memory(1_000_000):
        assert remove_padding(model, batch, in_fp32=lambda: weights_in_fp32(model)).form is expected is not Form.PADDED


def test_wsl_runs_out_of_memory_instead_of_spilling(monkeypatch):
    monkeypatch.setattr(gpus, "_CAPS", {})
    total = 2 * allocated_gpu_bytes() + 1_000_000
    with wsl_driver(total):
        torch.empty(total, device=GPU)
        assert agree_device("auto", None).note.startswith("WSL2: using at most")
        assert torch.empty(unreserved_bytes(GPU), dtype=torch.uint8, device=GPU).nbytes > 900_000
        with pytest.raises(torch.OutOfMemoryError):
            torch.empty(total, dtype=torch.uint8, device=GPU)


def fit_with_broken_peer_to_peer(_context, folder, base, hangs):
    is_broken = "NCCL_P2P_DISABLE" not in os.environ
    with broken_peer_to_peer(hangs=hangs), contextlib.ExitStack() as stack:
        if hangs and is_broken:
            stack.enter_context(mock.patch.multiple(nccl, CONNECT_S=0.1, CONNECT_SHARE=0.0))
        try:
            return finetune_on_gpu(folder, base, "sync.codec=none").steps
        except ClusterError as error:
            return str(error)


@pytest.mark.gpu(2)
@pytest.mark.parametrize(("hangs", "symptom"), [(True, "did not finish"), (False, "wrong sum")])
def test_broken_peer_to_peer_transfers_stop_the_run_with_working_advice(pool, tmp_path, base, hangs, symptom):
    run_settings(tmp_path, base)  # writes the data before the ranks read it
    for message in pool.run(fit_with_broken_peer_to_peer, 2, tmp_path, base, hangs):
        assert symptom in message and "NCCL_P2P_DISABLE=1" in message
    pool.close()
    assert pool.run(fit_with_broken_peer_to_peer, 2, tmp_path, base, hangs, env={"NCCL_P2P_DISABLE": "1"}) == [1, 1]
