"""Datasets and tokenizers by Hub name, through the real client and a local server."""

from pathlib import Path

import pytest

from support.mock_hub import NAME, mock_hub
from support.pretrained import write_chats
from trainingkit.config.recipe import load_recipe, resolved_text
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.data.text.build import BuildOptions, build_tokens
from trainingkit.trainer.setup.open_data import open_data


@pytest.fixture
def server(monkeypatch, tmp_path):
    """Yield an empty mock Hub."""
    monkeypatch.chdir(tmp_path)
    with mock_hub(monkeypatch, tmp_path / "hub") as running:
        yield running


def chats_as_jsonl(count: int) -> bytes:
    return write_chats(Path("chats.jsonl"), count).read_bytes()


def test_a_recipe_keeps_the_commit_of_its_dataset(server, models) -> None:
    commit = server.publish(
        {"README.md": b"card", "data/train.jsonl": chats_as_jsonl(5), "data/valid.jsonl": chats_as_jsonl(2)}
    )
    recipe = load_recipe("finetune", [f"model.path={models['decoder']}", f"data.path={NAME}"])
    server.publish({"train.jsonl": chats_as_jsonl(9)})
    server.requests.clear()
    info = open_data(recipe).info
    assert (recipe.data["revision"], info.name, info.train_samples, info.validation_samples) == (commit, NAME, 5, 2)
    assert not server.requests


def test_validation_data_loads_by_hub_name(server, models) -> None:
    server.publish({"train.jsonl": chats_as_jsonl(5), "validation.jsonl": chats_as_jsonl(2)})
    chats_as_jsonl(7)
    settings = [f"model.path={models['decoder']}", "data.path=chats.jsonl", f"data.validation_path={NAME}"]
    Path("stored.toml").write_text(resolved_text(load_recipe("finetune", settings)))
    server.publish({"validation.jsonl": b"changed"})
    info = open_data(load_recipe("stored.toml")).info
    assert (info.train_samples, info.validation_samples) == (7, 2)


def test_dataset_with_multiple_configs_requires_a_subset(server, prepare) -> None:
    server.publish({"en/train.jsonl": chats_as_jsonl(5), "de/train.jsonl": chats_as_jsonl(3)})
    assert prepare(NAME, subset="de").info.train_samples == 2
    with pytest.raises(DataError, match="several subsets"):
        prepare(NAME)


def test_missing_and_gated_datasets_are_explained(server, prepare) -> None:
    server.publish({"train.jsonl": chats_as_jsonl(3)})
    with pytest.raises(DataError, match="nothing at this path"):
        prepare("data/chats.jsonl")
    assert not server.requests
    server.gated = True
    with pytest.raises(ConfigError, match="dataset is gated"):
        prepare(NAME)


def test_tokenizers_by_name_record_their_commit(server, models) -> None:
    commit = server.publish(models["decoder"])
    chats_as_jsonl(40)
    manifest = build_tokens("chats.jsonl", Path("tokens"), BuildOptions(tokenizer=Path(NAME)), lambda *_: None)
    assert any(commit in note for note in manifest.notes)
    recipe = load_recipe(
        "finetune", [f"model.path={models['decoder']}", "data.path=chats.jsonl", f"data.tokenizer={NAME}"]
    )
    assert recipe.data["tokenizer_revision"] == commit and open_data(recipe).info.objective == "sft"
    assert not any("safetensors" in request for request in server.requests)
