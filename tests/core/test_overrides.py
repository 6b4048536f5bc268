"""Overrides of a recipe: their order does not matter, and none is lost."""

from itertools import permutations

import pytest

from trainingkit.core.errors import ConfigError
from trainingkit.core.toml import apply_overrides

RECIPE = {"seed": 3, "data": {"kind": "stdlib", "seq_len": 256}, "optimizer": {"kind": "adamw", "lr": 0.1}}


@pytest.mark.parametrize("order", list(permutations(["data.kind=text", 'data.path="books/"', "data.seq_len=8"])))
def test_override_is_kept_when_the_section_kind_is_set_afterwards(order):
    data = apply_overrides(RECIPE, order)["data"]
    assert data == {"kind": "text", "path": "books/", "seq_len": 8}


def test_changing_the_kind_resets_only_that_table():
    changed = apply_overrides(RECIPE, ["data.kind=text"])
    assert changed == RECIPE | {"data": {"kind": "text"}}
    assert RECIPE["data"] == {"kind": "stdlib", "seq_len": 256}


def test_last_override_wins():
    assert apply_overrides(RECIPE, ["seed=4", "seed=5"])["seed"] == 5
    assert apply_overrides(RECIPE, ["optimizer.lr=1", "optimizer={lr = 2, eps = 3}"])["optimizer"] == {
        "kind": "adamw",
        "lr": 2,
        "eps": 3,
    }


def test_non_toml_value_is_read_as_a_string():
    assert apply_overrides({}, ["a.b=books/"]) == {"a": {"b": "books/"}}


@pytest.mark.parametrize(
    ("text", "field", "words"),
    [
        ("seed", "--set", "must name a setting and a value"),
        ("data..path=1", "--set", "must name a setting and a value"),
        ("seed.x=1", "seed.x", "'seed' is a value, not a section"),
        ("optimizer.lr.x=1", "optimizer.lr.x", "'optimizer.lr' is a value, not a section"),
    ],
)
def test_bad_overrides_are_explained(text, field, words):
    with pytest.raises(ConfigError) as caught:
        apply_overrides(RECIPE, [text])
    assert caught.value.field == field
    assert words in caught.value.problem
    assert caught.value.next_step
