"""The contract of every registered model kind. A new file in `models/kinds` is picked up, and needs an example."""

import tomllib
from typing import Any

import pytest
import torch

from support.kind_examples import MODEL_EXAMPLES
from trainingkit.core import toml
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.section import choose
from trainingkit.models import MODELS, ModelSection
from trainingkit.trainer.loss import call_model, find_loss

TEXT = DataInfo("text", "language", "", "", 10, 10, vocab_size=64, seq_len=16, bytes_per_token=1.0)
IMAGES = DataInfo("images", "images", "", "", 10, 10, classes=3, image_shape=(1, 8, 8))


def make_batch(info: DataInfo) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(1)
    if info.task == "language":
        tokens = torch.randint(0, 64, (4, 16), generator=generator)
        return {"input_ids": tokens, "labels": tokens}
    labels = torch.randint(0, 3, (4,), generator=generator)
    return {"pixel_values": torch.randn(4, 1, 8, 8, generator=generator), "labels": labels}


@pytest.fixture(params=MODELS.names(), scope="module")
def table(request, tmp_path_factory) -> dict[str, Any]:
    """Return the example [model] table of each registered model kind."""
    return {"kind": request.param, **MODEL_EXAMPLES[request.param](tmp_path_factory.mktemp(request.param))}


@pytest.fixture(scope="module")
def section(table: dict[str, Any]) -> ModelSection:
    """Return the example table parsed into its config section."""
    return choose(MODELS, table, field="model")


@pytest.fixture(scope="module")
def info(section: ModelSection) -> DataInfo:
    """Return the first data description that the example accepts. It must refuse the others with an error."""
    for each in (TEXT, IMAGES):
        try:
            section.build(each)
        except TrainingKitError as error:
            assert error.field and error.next_step
        else:
            return each
    raise AssertionError("the example is built neither for text nor for images")


def test_every_model_kind_reduces_its_loss(section: ModelSection, info: DataInfo) -> None:
    """Every parameter is in fp32 and has a gradient, and the loss of one batch falls."""
    torch.manual_seed(0)
    model, batch = section.build(info), make_batch(info)
    assert {p.dtype for p in model.parameters()} == {torch.float32}
    optimizer, losses = torch.optim.AdamW(model.parameters(), lr=0.01), []
    for _ in range(8):
        optimizer.zero_grad()
        loss = find_loss(call_model(model, batch))
        loss.backward()
        assert not [name for name, p in model.named_parameters() if p.requires_grad and p.grad is None]
        optimizer.step()
        losses.append(float(loss.detach()))
    assert losses[-1] < losses[0]


def test_parameter_count_matches_the_built_model(section: ModelSection, info: DataInfo) -> None:
    count = section.parameter_count(info)
    assert count is None or count == sum(p.numel() for p in section.build(info).parameters())


def test_the_saved_recipe_builds_the_same_model(table: dict[str, Any], section: ModelSection, info: DataInfo) -> None:
    """The same seed gives the same weights, and they load into a model that was built without weights."""
    saved = tomllib.loads(toml.dump({"kind": table["kind"], **section.model_dump(mode="json")}))
    states = []
    for each in (section, choose(MODELS, saved, field="model")):
        torch.manual_seed(7)
        states.append(each.build(info).state_dict())
    assert states[0].keys() == states[1].keys()
    assert all(torch.equal(value, states[1][name]) for name, value in states[0].items())
    section.without_weights().build(info).load_state_dict(states[0])
