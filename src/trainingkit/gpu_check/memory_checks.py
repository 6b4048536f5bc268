"""The GPU checks of peak memory and pinning, which depend on CUDA's allocators and bitsandbytes' kernels."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from trainingkit.device.gpus import allocated_bytes, gpu_supports, peak_allocated_bytes, reset_peak_allocated
from trainingkit.gpu_check.report import CheckResult, make_check_result
from trainingkit.gpu_check.worker import CheckJob
from trainingkit.models.chunked_loss import chunk_loss
from trainingkit.models.quantization import QuantizedLinear
from trainingkit.models.streaming import HOST_MEMORY, load_within, weight_stream
from trainingkit.models.token_rows import avoid_merged_weights

GPU = torch.device("cuda", 0)
VOCABULARY, HIDDEN, WIDTH = 32768, 128, 1024
MAX_HEAD_COPIES = 0.5
MAX_BYTES_PER_WEIGHT = 3
"""A dequantized weight takes 2 bytes in 16 bits, and 6 if it goes through fp32."""


def check_memory(_job: CheckJob) -> CheckResult:
    """Check the peak memory of a trained token row and of a 4-bit backward pass, and that streaming is pinned."""
    copies, source = _head_copies_of_a_trained_row(), _streaming_source()
    per_weight = _bytes_per_4bit_weight() if importlib.util.find_spec("bitsandbytes") else None
    quantized = "needs bitsandbytes" if per_weight is None else f"takes {per_weight:.1f} bytes per weight"
    passed = copies < MAX_HEAD_COPIES and f"from {HOST_MEMORY}" in source and (per_weight or 0) < MAX_BYTES_PER_WEIGHT
    summary = f"a trained row adds {copies:.2f} copies of the head; {source}; the 4-bit backward {quantized}"
    return make_check_result(passed, summary, head_copies=copies, bytes_per_4bit_weight=per_weight)


def _peak_bytes(function: Callable[[], object]) -> int:
    """Return the memory that a second call needs. The first also allocates cuBLAS's workspace."""
    function()
    reset_peak_allocated(GPU)
    before = allocated_bytes(GPU)
    function()
    return peak_allocated_bytes(GPU) - before


def _head_copies_of_a_trained_row() -> float:
    from peft import LoraConfig, inject_adapter_in_model
    from transformers import LlamaConfig, LlamaForCausalLM

    def measure(tokens: list[int] | None) -> int:
        sizes = {"vocab_size": VOCABULARY, "hidden_size": HIDDEN, "intermediate_size": HIDDEN, "num_hidden_layers": 1}
        model: Any = LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True))
        inject_adapter_in_model(LoraConfig(target_modules=["q_proj"], trainable_token_indices=tokens), model)
        avoid_merged_weights(model)
        chunk_loss(model.to(GPU), "on", fused=True)
        ids = torch.arange(8, device=GPU)[None]
        return _peak_bytes(lambda: torch.autograd.backward(model(input_ids=ids, labels=ids, use_cache=False).loss))

    return (measure([3]) - measure(None)) / (4 * VOCABULARY * HIDDEN)


def _streaming_source() -> str:
    blocks = [nn.Linear(WIDTH, WIDTH).requires_grad_(False) for _ in range(4)]
    model, x = nn.Sequential(*blocks), torch.randn(8, WIDTH)
    expected = model(x)
    load_within(model, GPU, 0, blocks=blocks, frozen=dict(model.named_parameters()))
    stream, is_right = weight_stream(model), torch.allclose(model(x.to(GPU)).cpu(), expected, atol=1e-3)
    return stream.describe() if stream is not None and is_right else "streamed weights give a wrong result"


def _bytes_per_4bit_weight() -> float:
    layer = QuantizedLinear(nn.Linear(WIDTH, WIDTH, bias=False), "nf4", GPU)
    dtype = torch.bfloat16 if gpu_supports(GPU, torch.bfloat16) else torch.float16
    x = torch.randn(8, WIDTH, device=GPU, dtype=dtype, requires_grad=True)
    loss = layer(x).sum()
    return _peak_bytes(lambda: loss.backward(retain_graph=True)) / WIDTH**2
