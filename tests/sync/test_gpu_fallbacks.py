"""A script that calls `compress(model)` on GPUs keeps training in circumstances that the codecs do not expect."""

import contextlib
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from trainingkit.kernels import choice, self_check
from trainingkit.kernels.self_check import KernelCheck, SelfCheck


def train(context, situation):
    """Run one GPU backward pass in the named situation. Return whether it compresses and reports a CPU fallback."""
    torch.cuda.set_device(context.rank)
    model = DistributedDataParallel(torch.nn.Linear(64, 64).cuda())
    inputs = torch.full((1, 64), 2.0 * context.rank, device="cuda")
    with contextlib.ExitStack() as stack:
        choice._codec_check.cache_clear()
        if situation == "bf16 default":
            torch.set_default_dtype(torch.bfloat16)
            stack.callback(torch.set_default_dtype, torch.float32)
        elif situation == "built-in hook":
            model._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
        else:
            stack.enter_context(mock.patch.object(SelfCheck, "fastest", None))
            failed = KernelCheck("codec", "torch", "failed", "it differs from the reference")
            stack.enter_context(mock.patch.object(SelfCheck, "result", return_value=failed))
        sync = stack.enter_context(contextlib.closing(tk.compress(model)))
        model(inputs).sum().backward()
        assert model.module.weight.grad.eq(1).all()
        return sync.compresses, any("runs on the CPU" in text for text in self_check.take_notices())


@pytest.mark.gpu(2)
@pytest.mark.parametrize(
    ("situation", "compresses", "on_host"),
    [("bf16 default", True, False), ("built-in hook", False, False), ("no working kernel", True, True)],
)
def test_gpu_fallbacks_still_average_gradients(pool, situation, compresses, on_host):
    assert pool.run(train, 2, situation, backend="cpu:gloo,cuda:nccl") == [(compresses, on_host)] * 2
