"""Experts, compiled blocks and older GPUs really compute in the precision that a run reports."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from parallel import tiny_models
from trainingkit.precision.build import build_compute
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.matmuls import shared_graph_limit
from trainingkit.precision.section import PrecisionSection
from trainingkit.trainer.tuning.compiled_forward import compile_blocks

CPU = torch.device("cpu")


class MatmulDtypes(TorchDispatchMode):
    """Collects the dtypes of linear layers and grouped matmuls."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: set[torch.dtype] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.overloadpacket.__name__ in ("mm", "addmm", "_grouped_mm"):
            self.seen.add(args[1].dtype)
        return func(*args, **(kwargs or {}))


def counting_backend(calls: list[Any]) -> Callable[..., Any]:
    """Return a backend of `torch.compile` that runs each graph eagerly and records the run in `calls`."""

    def backend(graph: Any, _inputs: Any) -> Any:
        return lambda *inputs: calls.append(graph) or graph(*inputs)

    torch.compiler.reset()
    return backend


@pytest.mark.parametrize(("kind", "dtype"), [("bf16", torch.bfloat16), ("fp16", torch.float16)])
def test_moe_experts_use_the_autocast_dtype(kind: str, dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    experts = tiny_models.mixtral().get_submodule("model.layers.0.mlp.experts")
    inputs = (10 * torch.randn(6, 16), torch.arange(12).view(6, 2) % 4, torch.rand(6, 2))
    expected = torch.autograd.grad(experts(*inputs).sum(), list(experts.parameters()))
    with MatmulDtypes() as matmuls:
        with ComputePrecision(kind, CPU).forward():
            output = experts(*inputs)
        output.sum().backward()
    assert matmuls.seen == {dtype}
    for parameter, gradient in zip(experts.parameters(), expected, strict=True):
        assert parameter.grad is not None and (parameter.grad - gradient).norm() < 0.03 * gradient.norm()


class Block(nn.Module):
    def __init__(self, width: int = 8) -> None:
        super().__init__()
        self.linear = nn.Linear(8, width)

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        return self.linear(hidden).tanh()


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # Dynamo hides this warning unless it is an error
def test_auto_precision_runs_compiled_code_unless_a_layer_is_measured_or_pinned() -> None:
    torch.manual_seed(0)
    model, calls, per_step = nn.Sequential(nn.Linear(8, 8), Block(), nn.Linear(8, 1)), [], []
    compile_blocks([model[1]], backend=counting_backend(calls))
    compute = build_compute(PrecisionSection(), "bf16", CPU, model, max_reduce=list, gather=lambda offer: [offer])
    for step in range(1, 8):
        calls.clear()
        compute.pin_to_fp32(["1.linear"] if step == 7 else [])
        with compute.forward():
            loss = model(torch.randn(32, 8)).square().mean()
        loss.backward()
        compute.after_step(loss.item(), committed=True)
        per_step.append(len(calls))
    assert per_step == [0, 0, 1, 0, 1, 1, 0]


@pytest.mark.slow
def test_layers_of_many_shapes_all_stay_compiled() -> None:
    calls: list[Any] = []
    compiler = partial(torch.compile, backend=counting_backend(calls), dynamic=False)
    for width in range(2, 12):
        with shared_graph_limit():
            compiler(Block(width))(torch.ones(2, 8))
    assert len(calls) == 10


@pytest.mark.gpu(simulated=True)
@pytest.mark.parametrize(
    ("capability", "usual", "dtypes"),
    [("7.5", "fp32", {torch.float16, torch.float32}), ("8.0", "bf16", {torch.bfloat16})],
)
def test_gpu_without_bf16_uses_fp16_in_a_mixed_gpu_run(
    monkeypatch: pytest.MonkeyPatch, capability: str, usual: str, dtypes: set[torch.dtype]
) -> None:
    monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", capability)
    torch.manual_seed(0)
    device = torch.device("cuda", 0)
    model = nn.Sequential(nn.Linear(8, 8), Block(), nn.Linear(8, 1)).to(device)
    offers = [[[name, "fp32"], ["1.linear"]] for name in ("bf16", "fp16")]
    compute = build_compute(PrecisionSection(), usual, device, model, max_reduce=list, gather=lambda _: offers)
    matmuls = MatmulDtypes()
    for _ in range(3):
        with matmuls, compute.forward():
            loss = model(torch.randn(32, 8).to(device)).square().sum()
        loss.backward()
        compute.after_step(loss.item(), committed=True)
    assert compute.needs_scaling and matmuls.seen == dtypes
