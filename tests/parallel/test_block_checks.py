"""Models that cannot be pipelined are refused early, and activation checkpointing has no side effects."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn

from parallel import combinations, tiny_models
from trainingkit.core.errors import ConfigError, ModelError
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks
from trainingkit.parallel.blocks import check_pipeline_cuts, check_side_paths, model_blocks, outline_model
from trainingkit.parallel.stubs import OutputForm


class TupleOutputBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 4)

    def forward(self, hidden: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return self.linear(hidden), hidden.sum()


class BlockModel(nn.Module):
    """A model whose blocks run in order, in reverse, with tuple outputs or with a skip connection."""

    def __init__(self, how: str) -> None:
        super().__init__()
        self.how = how
        self.embed = nn.Linear(4, 4)
        self.has_tuples = how in ("tuples", "second item")
        self.blocks = nn.ModuleList(TupleOutputBlock() if self.has_tuples else nn.Linear(4, 4) for _ in range(4))
        self.head = nn.Linear(4, 1)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        hidden = first = self.embed(inputs)
        order: Any = reversed(self.blocks) if self.how == "reversed" else self.blocks
        for block in order:
            hidden = block(2 * hidden if self.how == "scaled" else hidden)
            if self.has_tuples:
                hidden, second = hidden
                first = first + second if self.how == "second item" else first
        return self.head(hidden + first if self.how in ("skip", "second item") else hidden).mean()


def check_block_chain(how: str) -> None:
    torch.manual_seed(0)
    model, inputs = BlockModel(how), torch.randn(2, 4)
    found = outline_model(model)
    assert found is not None
    check_pipeline_cuts(model, found, [2], lambda: model(inputs))


@pytest.mark.parametrize("how", ["chain", "tuples"])
def test_sequential_blocks_can_be_pipelined(how: str) -> None:
    check_block_chain(how)


def test_model_that_fails_on_its_sample_is_reported_as_a_model_error() -> None:
    model = BlockModel("chain")
    with pytest.raises(ModelError) as refused:
        check_pipeline_cuts(model, outline_model(model), [2], lambda: model(torch.ones(2, 5)))
    assert refused.value.field == "model"


def test_stub_refuses_to_repeat_sizes_that_belong_to_another_input() -> None:
    hidden = torch.ones(1, 4, 8)
    form = OutputForm.of((hidden, (2, 2), hidden), torch.ones(1, 3, 8, 8))
    assert form.wrap(hidden, torch.ones(5, 3, 8, 8))[1:] == ((2, 2), None)
    with pytest.raises(ConfigError):
        form.wrap(hidden, torch.ones(1, 3, 4, 16))


@pytest.mark.parametrize(
    ("how", "why"),
    [
        ("second item", "more than one tensor is needed"),
        ("scaled", "does not take one tensor"),
        ("reversed", "in order"),
        ("skip", r"more than one tensor is needed after blocks\[1\]"),
    ],
)
def test_non_sequential_blocks_are_refused(how: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        check_block_chain(how)


@pytest.mark.parametrize("how", ["selective", "full"])
def test_activation_checkpointing_preserves_gradients_and_batch_norm_statistics(how: str) -> None:
    found = []
    for each in ("none", how):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh()) for _ in range(3)))
        checkpoint_blocks(model, model_blocks(model, outline_model(model)), each)
        model(torch.randn(8, 4)).square().mean().backward()
        found.append([p.grad for p in model.parameters()] + list(model.buffers()))
    for plain, again in zip(*found, strict=True):
        torch.testing.assert_close(again, plain, rtol=0, atol=0)


class Stateful(nn.Module):
    """Mutates a counter, a shared list and a buffer in forward, and uses all three in its output."""

    def __init__(self, log: list[int]) -> None:
        super().__init__()
        self.linear, self.log, self.calls = nn.Linear(4, 4), log, 0
        self.register_buffer("shift", torch.zeros(4))

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        self.log.append(self.calls)
        self.shift = self.shift + 0.1 * len(self.log)
        return (self.linear(hidden) * self.calls + self.shift).tanh()


@pytest.mark.parametrize("how", ["selective", "full"])
def test_activation_checkpointing_does_not_repeat_side_effects(how: str) -> None:
    found = []
    for mode in ("none", how):
        torch.manual_seed(0)
        log: list[int] = []
        model = nn.Sequential(Stateful(log), Stateful(log))
        checkpoint_blocks(model, model, mode)
        for loss in [model(torch.randn(8, 4)).sum() for _ in range(2)]:  # two micro-batches in flight
            loss.backward()
        assert log == [1, 1, 2, 2]
        found.append([p.grad for p in model.parameters()] + list(model.buffers()))
    torch.testing.assert_close(*found, rtol=0, atol=0)


class Bypass(BlockModel):
    """Adds a loss term that bypasses later blocks, but does not show in the initial evaluation loss."""

    def __init__(self, how: str) -> None:
        super().__init__(how)
        self.gate = nn.Parameter(torch.zeros(1))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        embedded = self.embed(inputs)
        first = self.blocks[0](embedded)
        output = self.blocks[3](self.blocks[2](self.blocks[1](first)))
        penalty = first.square().mean()
        terms = {
            "tiny": 1e-8 * penalty,
            "training only": penalty if self.training else 0.0,
            "gradient only": penalty - penalty.detach(),
            "gated skip": (self.gate * embedded).mean(),
            "switched off": 0.0 * penalty,
        }
        return self.head(output).mean() + terms[self.how]


def has_side_paths(model: nn.Module, starts: list[int], run: Any) -> bool:
    found, before = outline_model(model), copy.deepcopy(model.state_dict())
    assert found is not None
    try:
        return check_side_paths(model, found, starts, run)
    finally:
        torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
        assert all(module.training for module in model.modules())


@pytest.mark.parametrize("starts", [[2], [1, 2, 3]])
@pytest.mark.parametrize("how", ["tiny", "training only", "gradient only", "gated skip"])
def test_a_gradient_that_bypasses_a_stage_is_refused(how: str, starts: list[int]) -> None:
    model = Bypass(how)
    with pytest.raises(ConfigError, match=r"sends a gradient to (embed|blocks\.0)"):
        has_side_paths(model, starts, lambda: model(torch.ones(1, 4)))


def test_stage_bypass_without_a_gradient_is_detected_but_allowed() -> None:
    model = Bypass("switched off")
    assert has_side_paths(model, [2], lambda: model(torch.ones(1, 4)))


@pytest.mark.parametrize("name", ["drifting", "balanced"])
def test_pipeline_refuses_blocks_with_auxiliary_losses(name: str) -> None:
    model = getattr(combinations, name)()
    with pytest.raises(ConfigError, match="auxiliary loss"):
        has_side_paths(model, [1], lambda: model(**tiny_models.batch("llama", 1))["loss"])


@pytest.mark.parametrize("family", ["tied", "neox", "mixtral", "bert", "vit", "resnet"])
def test_standard_models_have_no_tensors_that_bypass_a_pipeline_stage(family: str) -> None:
    model = tiny_models.MODELS[family]()
    assert not has_side_paths(model, [1], lambda: model(**tiny_models.batch(family, 1)).loss)
