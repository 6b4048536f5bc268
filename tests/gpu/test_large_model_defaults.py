"""The recipe and the plan of the guide for 70B, with fewer layers and ranks, get the tuned path without a setting."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import torch
from torch._dynamo.utils import counters

import simulated_cuda
from ranks import Context, Pool
from support.kind_examples import write_token_folder
from trainingkit.report.rundata import read_run
from trainingkit.trainer.callbacks import Callback
from trainingkit.trainer.trainer import Trainer

GUIDE = Path(__file__).parents[2] / "docs/guides/clusters.md"
LLAMA = {"model_type": "llama", "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2}
SIZES = {"vocab_size": 512, "hidden_size": 64, "intermediate_size": 2080}
"""Only layers with more than 1,024 outputs are faster in fp8."""
PLAN = {"workers": 4, "parallel.tensor": 2, "parallel.shard": 2, "parallel.recompute": "full", "batch.size": 2}
STEPS = 10**9
"""The steps of a run that is long enough with this model. It is stopped early."""
TRACED_STEP = 6
"""The formats have been chosen by then, and this step does not measure them."""


class TraceOneStep(Callback):
    def __init__(self) -> None:
        self.tracing = simulated_cuda.trace()
        self.trace: Any = None
        self.graphs: list[int] = []

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        self.graphs.append(counters["stats"]["unique_graphs"])
        if len(self.graphs) == TRACED_STEP - 1:
            self.trace = self.tracing.__enter__()
        if len(self.graphs) == TRACED_STEP:
            self.tracing.__exit__(None, None, None)
            kit.request_stop()


def train(context: Context, recipe: Path, settings: dict[str, Any]) -> dict[str, Any]:
    torch.compiler.reset()
    counters.clear()
    traced = TraceOneStep()
    result = Trainer(recipe, settings | {"run.folder": str(context.tmp / "run")}, callbacks=[traced]).fit()
    return {
        "uses": read_run(result.run).uses,
        "fp8 matmuls": sum("_scaled_mm" in record.name for record in traced.trace.operations),
        "late graphs": traced.graphs[-1] - traced.graphs[-2],
        "breaks": sum(counters["graph_break"].values()),
    }


@pytest.mark.gpu(4, simulated=True)
def test_the_guides_plan_is_compiled_and_computes_in_fp8(pool: Pool, tmp_path: Path) -> None:
    pytest.importorskip("torchao")
    (recipe,) = re.findall(r'```toml\n(extends = "datacentre".*?)```', GUIDE.read_text(), re.DOTALL)
    (tmp_path / "my.toml").write_text(recipe)
    (tmp_path / "llama70b").mkdir()
    (tmp_path / "llama70b/config.json").write_text(json.dumps(LLAMA | SIZES))
    smaller = {"model.path": str(tmp_path / "llama70b"), "run.steps": STEPS}
    smaller |= {f"data.{key}": value for key, value in write_token_folder(tmp_path).items()}
    settings = PLAN | smaller | {"precision.fp8": True}
    h100 = {"SIMULATED_CUDA_CAPABILITY": "9.0"}

    for result in pool.run(train, 4, tmp_path / "my.toml", settings, env=h100, backend="cpu:gloo,cuda:nccl"):
        assert result["uses"]["torch.compile"] == "on"
        assert result["uses"]["Fused kernels"] == "by torch.compile"
        assert "in fp8" in result["uses"]["Precision"]
        assert result["fp8 matmuls"] > 0
        assert result["late graphs"] == result["breaks"] == 0
