"""Runs with a chunked loss match plain PyTorch, and older runs resume without it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import trainingkit as tk
from parallel import combinations as runs
from trainingkit.config.recipe import load_kit_config
from trainingkit.core.errors import StepError


def never_materialized() -> nn.Module:
    """Return a tied Llama whose head fails if it computes its full logits."""

    def assert_no_full_logits(_model: nn.Module, _args: Any, output: Any) -> None:
        assert output.logits.call.full is None

    model = runs.tied()
    model.register_forward_hook(assert_no_full_logits)
    return model


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"parallel.shard": 2}, id="shard", marks=pytest.mark.long),
        pytest.param({"parallel.pipeline": 2, "parallel.micro_batches": 4}, id="pipeline", marks=pytest.mark.long),
        pytest.param({"batch.size": 2, "step.accumulate": 2}, id="replicas", marks=pytest.mark.long),
    ],
)
def test_padded_batches_train_as_in_plain_pytorch(tmp_path: Path, settings: dict[str, Any]) -> None:
    chunked = {"memory.chunked_loss": "on", "model.ref": f"{__file__}:never_materialized"}
    runs.train(tmp_path, "tied", "padded", settings | chunked)
    assert runs.update_error(tmp_path, "tied", "padded") < 1e-3


def test_logits_cannot_be_computed_from_an_updated_head(tmp_path: Path) -> None:
    def loss_fn(model: nn.Module, ids: torch.Tensor) -> torch.Tensor:
        outputs.append(model(ids, labels=ids))
        return outputs[-1].loss

    model, outputs = runs.tied(), []
    settings = {"run": {"folder": str(tmp_path)}, "memory": {"chunked_loss": "on"}}
    with tk.attach(model, torch.optim.SGD(model.parameters()), settings) as kit:
        kit.step(loss_fn, torch.ones(1, 4, dtype=torch.int64))
    with pytest.raises(StepError, match="cannot be read after their training step"):
        outputs[0].logits.argmax(-1)


def test_chunked_loss_defaults_to_off_for_scripts() -> None:
    assert load_kit_config(None).memory.chunked_loss == "off"
