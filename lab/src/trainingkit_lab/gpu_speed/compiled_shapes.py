"""Check `torch.compile` with several batch shapes on the first GPU."""

from __future__ import annotations

from typing import Any

import torch
import torch.version

from trainingkit.device import (
    gpu_supports,
)
from trainingkit.gpu_check.report import CheckResult, make_check_result
from trainingkit.gpu_check.worker import CheckJob
from trainingkit.models.speedups import COMPILE, TALLY
from trainingkit.precision.compute import forward_context
from trainingkit.trainer.tuning.compiled_forward import compile_blocks
from trainingkit.trainer.tuning.compiling import missing_compiler
from trainingkit_lab.gpu_speed.workload import choose_workload

VOCABULARY = 256


def check_compiled_shapes(job: CheckJob) -> CheckResult:
    """Check that compiled blocks serve a small batch, one sample, and a batch beyond Inductor's guards on size."""
    from transformers import LlamaConfig, LlamaForCausalLM

    workload = choose_workload(job)
    device, width = torch.device("cuda", 0), workload.hidden
    if not job.quick and (reason := missing_compiler(device)):
        return CheckResult(status="skipped", summary=reason)
    sizes = {"hidden_size": width, "intermediate_size": width, "num_hidden_layers": 1, "num_attention_heads": 8}
    model: Any = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, use_cache=False, **sizes))
    backend = "eager" if job.quick else "inductor"
    compile_blocks(model.to(device).model.layers, dynamic=True, backend=backend)
    TALLY.reset(is_counting=True)
    for samples in (4, 1, 8 * workload.batch):
        tokens = torch.randint(VOCABULARY, (samples, workload.seq_len)).to(device)
        with forward_context("bf16" if gpu_supports(device, torch.bfloat16) else "fp16", device):
            loss = model(input_ids=tokens, labels=tokens).loss
        loss.backward()
    problem = TALLY.missed.get(COMPILE)
    return make_check_result(COMPILE in TALLY.used and not problem, problem or f"3 batch shapes ran with {backend}")
