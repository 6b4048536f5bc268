"""Weighted sources: shares, purity of the order, and the recipe's syntax."""

from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trainingkit.config.changed_settings import resumed_recipe
from trainingkit.config.local_settings import as_overrides, input_paths, with_inputs_at
from trainingkit.config.recipe import load_recipe, source_overrides
from trainingkit.config.saved import resolved_text, save_recipe
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.loader import Loader
from trainingkit.data.mixture import Mixture, interleave


@dataclass
class Numbered:
    label: int
    size: int

    def __len__(self):
        return self.size

    def sample(self, index):
        assert 0 <= index < self.size
        return {"x": np.array([self.label, index])}


@given(st.lists(st.floats(0.001, 1000), min_size=1, max_size=40), st.integers(0, 10**12))
def test_any_ten_thousand_samples_have_each_share(weights, start):
    mixture = Mixture([Numbered(label, 1000) for label in range(len(weights))], weights)
    labels = mixture.sample_order(3).indices(start, 10_000) % len(mixture) // 1000
    expected = 10_000 * np.array(weights) / sum(weights)
    assert np.abs(np.bincount(labels, minlength=len(weights)) - expected).max() <= np.log2(len(weights)) + 1


@given(st.lists(st.integers(0, 9), min_size=1, max_size=9).filter(any), st.integers(0, 60), st.integers(1, 60))
def test_turns_continue_the_counts_of_all_earlier_positions(weights, start, count):
    whole = np.empty(max(start + count, sum(weights)), int)
    for number, offsets, _ in interleave(weights, 0, len(whole)):
        whole[offsets] = number
    assert np.bincount(whole[: sum(weights)], minlength=len(weights)).tolist() == weights
    for number, offsets, before in interleave(weights, start, count):
        assert offsets.tolist() == np.flatnonzero(whole[start : start + count] == number).tolist()
        assert before == np.count_nonzero(whole[:start] == number)


def test_each_source_has_its_own_epochs_on_any_number_of_ranks_and_after_a_resume():
    mixture = Mixture([Numbered(0, 500), Numbered(1, 7)], [3, 1])
    alone = Loader(mixture, 12, seed=5, threads=0)
    rows = np.concatenate([next(alone)["x"] for _ in range(14)])
    small = rows[rows[:, 0] == 1, 1].reshape(6, 7)
    assert (np.sort(small) == np.arange(7)).all() and len(set(map(tuple, small))) > 1
    assert max(Counter(rows[rows[:, 0] == 0, 1].tolist()).values()) == 1

    ranks = [Loader(mixture, 4, seed=5, rank=rank, world_size=3, threads=0) for rank in range(3)]
    for loader in ranks:
        loader.load_state_dict(alone.state_dict() | {"samples": 60})
    assert (np.concatenate([next(loader)["x"] for loader in ranks]) == rows[60:72]).all()


@pytest.fixture
def corpora(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("web", "code"):
        Path(name).mkdir()
        Path(name, "a.txt").write_text("".join(f"{name} line {number}\n" for number in range(900)))


def load_mixed(*data, settings=()):
    return load_recipe("pretrain", [*source_overrides("pretrain", data=data), "pretrain.size=100K", *settings])


def test_the_short_form_and_the_tables_give_the_same_recipe(corpora, tmp_path):
    tables = "".join(f'[[data.sources]]\npath = "{name}"\nweight = {w}\n' for name, w in (("web/", 70), ("code", 30)))
    Path("mix.toml").write_text(f'extends = "pretrain"\n[pretrain]\nsize = "100K"\n{tables}')
    recipe = load_mixed("70:web/", "30%:code")
    assert resolved_text(recipe) == resolved_text(load_recipe("mix.toml"))
    info = recipe.data_section().open().info
    assert [(each["name"], each["share"]) for each in info.sources] == [("web", 0.7), ("code", 0.3)]
    assert load_recipe("mix.toml", ["data.path=web"]).data_section().sources is None

    Path("stored.toml").write_text(resolved_text(recipe))
    table = toml.load(Path("stored.toml"))
    assert input_paths(table) == {"data.sources[0].path": tmp_path / "web", "data.sources[1].path": tmp_path / "code"}
    moved = with_inputs_at(table, {"data.sources[1].path": Path("/other")})["data.sources"]
    assert [(each["name"], each["path"]) for each in moved] == [("web", str(tmp_path / "web")), ("code", "/other")]


def test_a_resume_may_move_a_source_but_not_change_its_weight(corpora, tmp_path):
    run = RunFolder(tmp_path / "run")
    run.create()
    save_recipe(run, load_mixed("70:web", "30:code"))
    web, code = toml.load(run.recipe)["data"]["sources"]
    _, changes = resumed_recipe(run, as_overrides({"data.sources": [web, code | {"path": "/other"}]}))
    assert [change.setting for change in changes] == ["data.path"]
    with pytest.raises(ConfigError) as error:
        resumed_recipe(run, as_overrides({"data.sources": [web, code | {"weight": 31.0}]}))
    assert error.value.field == "data.sources"


@pytest.mark.parametrize(
    ("data", "settings", "field"),
    [
        (("70:web", "code"), (), "data.path"),
        (("70:web", "0:code"), (), "data.sources.1.weight"),
        (("70:web", "-3:code"), (), "data.sources.1.weight"),
        (("70:web", "30:s3://key:secret@bucket/code"), (), "data.sources"),
        (("70:web", "30:code"), ("data.validation_path=web",), "data.validation_path"),
    ],
)
def test_invalid_sources_are_refused(corpora, data, settings, field):
    with pytest.raises(ConfigError) as error:
        load_mixed(*data, settings=settings)
    assert error.value.field == field and "secret@" not in str(error.value)


def test_weights_are_refused_where_they_would_be_ignored(corpora):
    with pytest.raises(ConfigError) as error:
        load_recipe("default", source_overrides("default", data=["70:web", "30:code"]))
    assert error.value.field == "data.sources"
