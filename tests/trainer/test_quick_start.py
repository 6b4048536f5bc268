"""Start-up opens the data once and compiles only the codecs that training uses."""

from pathlib import Path

import pytest

from support.pretrained import tiny_chat_model, write_chats
from trainingkit.config.recipe import load_recipe, source_overrides
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.auto.policy import FixedPolicy
from trainingkit.trainer.setup.open_data import open_data, open_data_once


def test_open_data_once_reuses_the_corpus_only_for_equal_data_settings(tmp_path: Path) -> None:
    model, data = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl")
    overrides = source_overrides("finetune", model=str(model), data=str(data))
    recipe = load_recipe("finetune", overrides)
    with open_data_once():
        corpus = open_data(recipe)
        assert open_data(load_recipe("finetune", [*overrides, "batch.size=2"])) is corpus
        assert open_data(recipe, fixed_length=True) is not corpus
        more = write_chats(tmp_path / "more.jsonl", 48)
        other = load_recipe("finetune", source_overrides("finetune", model=str(model), data=str(more)))
        assert len(open_data(other).train) > len(corpus.train)
    assert open_data(recipe) is not corpus


@pytest.mark.parametrize("warmup_steps", [0, 1, 5])
def test_initial_compression_levels_match_the_levels_used_in_training(warmup_steps: int) -> None:
    policy = FixedPolicy(Level("all|int4", False), Level("all|int8", False), warmup_steps)
    assert set(policy.initial_levels) == {policy.at(step) for step in range(10)}
