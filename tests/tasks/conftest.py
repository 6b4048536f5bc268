from pathlib import Path

import pytest

from support import pretrained
from trainingkit.core.section import choose
from trainingkit.data import SOURCES
from trainingkit.models import MODELS
from trainingkit.tasks import open_corpus


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch) -> None:
    """Point `XDG_CACHE_HOME` at a temporary folder."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))


@pytest.fixture(scope="session")
def models(tmp_path_factory) -> dict[str, Path]:
    """Return the folder of one tiny pretrained model per family."""
    builders = {
        "decoder": pretrained.tiny_chat_model,
        "encoder": pretrained.tiny_encoder,
        "encoder-decoder": pretrained.tiny_seq2seq_model,
        "vision": pretrained.tiny_image_model,
    }
    return {family: build(tmp_path_factory.mktemp(family)) for family, build in builders.items()}


@pytest.fixture
def prepare(models):
    """Return a function that opens data for a model family or folder, with [data] settings as keyword arguments."""

    def open_for_model(path, model="decoder", *, fixed_length=False, **settings):
        table = {"kind": "auto", "path": path, **settings}
        table = {key: str(value) if isinstance(value, Path) else value for key, value in table.items() if value}
        section = choose(MODELS, {"kind": "hf", "path": str(models.get(model, model))}, field="model")
        return open_corpus(choose(SOURCES, table, field="data"), section, fixed_length=fixed_length)

    return open_for_model
