"""The memory model agrees with real tensors, and advice promises only savings that exist."""

import re

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from support.sized_runs import sized_checkpoint, sized_settings
from trainingkit.config.recipe import load_recipe
from trainingkit.core.units import parse_bytes
from trainingkit.models.quantization import QuantizedLinear
from trainingkit.trainer.balance.stage_memory import StageMemory, StepTokens
from trainingkit.trainer.memory.accounting import MemoryAccounting
from trainingkit.trainer.memory.footprint import build_on_meta
from trainingkit.trainer.memory_model import ActivationBytes, MemoryModel
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import cast_for_prediction, prepare_local_model

CPU = torch.device("cpu")


def load(folder, *settings, layers=2):
    """Write a checkpoint and chats, and return a bf16 recipe for them, its data info and the prepared model."""
    base = sized_checkpoint(folder / "base", layers=layers)
    recipe = load_recipe("finetune", [*sized_settings(folder, base, [20, 30]), "precision.compute=bf16", *settings])
    info = open_data(recipe).info
    model = recipe.build_model(info)
    prepare_local_model(model, recipe, CPU)
    return recipe, info, model


@pytest.mark.parametrize("setting", ["lora.rank=0", "lora.rank=8", "model.quantization=nf4"])
def test_meta_device_memory_estimate_matches_the_loaded_tensors(tmp_path, setting):
    recipe, info, model = load(tmp_path, setting)
    shapes = build_on_meta(lambda: recipe.build_model(info, weights=False))
    cast_for_prediction(shapes, recipe, on_gpu=True)
    before, after = (MemoryModel.of(each, recipe, ranks=1, on_gpu=True, compute="bf16") for each in (shapes, model))
    assert before == after
    optimizer = recipe.optimizer_section().build(model)
    sum(each.sum() for each in model.parameters() if each.requires_grad).backward()
    optimizer.step()
    tensors = [*model.parameters(), *model.buffers(), *(each.grad for each in optimizer.state)]
    tensors += [each.scales for each in model.modules() if isinstance(each, QuantizedLinear)]
    tensors += [value for state in optimizer.state.values() for value in state.values() if value.dim()]
    assert before.frozen + before.training_state == sum(each.nbytes for each in tensors)


@given(st.integers(-10, 10**8), st.integers(0, 12))
def test_max_tokens_is_the_largest_size_that_fits(room, checkpointed):
    activations = ActivationBytes(12, 900.5, 64, 128, 5000, backward=300, logits=8000, logit_rows=256, casts=700)
    tokens = activations.max_tokens(room, checkpointed)
    assert activations.peak(tokens + 1, checkpointed) > room
    assert tokens == 0 or activations.peak(tokens, checkpointed) <= room


def test_advice_before_the_first_step_does_not_count_a_frozen_base_as_trained(tmp_path):
    recipe, _, model = load(tmp_path, "lora.rank=1")
    advice = MemoryAccounting(model, recipe.optimizer_section().build(model), CPU, recipe, ranks=1).advice(0)
    savings = {key: parse_bytes(size, field=key) for key, size in re.findall(r"(\S+) saves about (.+?):", advice)}
    assert savings.pop("model.quantization=nf4") > (tmp_path / "base/model.safetensors").stat().st_size / 4
    assert max(savings.values()) < 2 * sum(each.nbytes for each in model.parameters() if each.requires_grad)


@pytest.mark.parametrize(("free", "expected"), [((3, 3), [8, 8]), ((1, 0.5), [6, 3]), ((0.4, 3), [2, 8])])
def test_frozen_block_limit_per_pipeline_stage_depends_on_free_memory(tmp_path, monkeypatch, free, expected):
    """`free` is each stage's memory, as a multiple of the checkpoint's size."""
    recipe, _, model = load(tmp_path, "lora.rank=1", "parallel.pipeline=2", layers=8)
    size = (tmp_path / "base/model.safetensors").stat().st_size
    memory = MemoryModel.of(model, recipe, ranks=1, on_gpu=False, compute="bf16")
    stages = StageMemory(model, recipe, memory, recipe.degrees(2), StepTokens())
    assert stages.block_limits([each * size for each in free]) == expected
    assert sum(stages.block_limits([0, 1])) >= 8
    with_long_samples = StageMemory(model, recipe, memory, recipe.degrees(2), StepTokens(4, longest=10_000))
    assert not with_long_samples.fits([each * size for each in free])
