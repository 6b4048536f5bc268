"""Parameter group settings are recorded and restored, or reported if that is impossible."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from trainingkit.recovery import jsonstate
from trainingkit.trainer.checkpoint.optimizer_settings import (
    find_unencoded_setting,
    get_hyperparameters,
    set_hyperparameters,
)


def make_optimizer(**settings: Any) -> torch.optim.AdamW:
    """Build AdamW with two parameter groups. The second has its own learning rate and `settings`."""
    layers = nn.Linear(2, 2), nn.Linear(2, 2)
    groups: list[dict[str, Any]] = [{"params": list(layer.parameters())} for layer in layers]
    return torch.optim.AdamW([groups[0], {**groups[1], "lr": 1.0, **settings}], lr=0.1)


def saved_settings(optimizer: torch.optim.Optimizer) -> Any:
    """Return the optimizer's settings after a round trip through the journal."""
    return jsonstate.loads(jsonstate.dumps(list(get_hyperparameters(optimizer)), where="groups"), where="groups")


def test_hyperparameters_are_restored_with_their_types() -> None:
    optimizer = make_optimizer(scale=torch.tensor(2.0), label="a")
    group = optimizer.param_groups[1]
    group.update(weight_decay=0.5, betas=(0.8, 0.9), label="b")
    group["scale"].fill_(3.0)
    kept = saved_settings(optimizer)
    other = make_optimizer(scale=torch.tensor(2.0), label="a")
    tensor = other.param_groups[1]["scale"]
    assert set_hyperparameters(other, kept) is None
    assert get_hyperparameters(other) == get_hyperparameters(optimizer)
    assert other.param_groups[1]["betas"] == (0.8, 0.9) and other.param_groups[1]["label"] == "b"
    assert other.param_groups[1]["scale"] is tensor and tensor == 3.0
    assert [group["lr"] for group in other.param_groups] == [0.1, 1.0], "rates are recorded for themselves"


VALUES = [None, True, 1, 1.0, -0.0, math.inf, "a", (1, 2), [1, 2], (), {"a": 1}, {"a": 2}, {"a": (1, {2: 0.5})}, {}]
VALUES += [np.float32(0.1), np.float32(0.2), np.float64(0.1), np.int64(3), np.bool_(True), ("tuple", 1), ["unknown"]]


@pytest.mark.parametrize("after", VALUES, ids=repr)
@pytest.mark.parametrize("before", [0.5, {"a": 1}, (1, 2)], ids=repr)
def test_restored_values_replace_values_of_any_type(before: Any, after: Any) -> None:
    optimizer = make_optimizer(extra=before)
    assert set_hyperparameters(optimizer, saved_settings(make_optimizer(extra=after))) is None
    found = optimizer.param_groups[1]["extra"]
    assert (type(found), repr(found)) == (type(after), repr(after))
    assert find_unencoded_setting(get_hyperparameters(optimizer)) is None


def test_nested_tensor_is_restored_in_place() -> None:
    tensor = torch.tensor(2.0)
    optimizer = make_optimizer(extra={"a": [tensor, 1]})
    assert set_hyperparameters(optimizer, saved_settings(make_optimizer(extra={"a": [torch.tensor(5.0), 2]}))) is None
    assert optimizer.param_groups[1]["extra"] == {"a": [5.0, 2]}
    assert optimizer.param_groups[1]["extra"]["a"][0] is tensor


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (torch.zeros(2), torch.ones(2)),
        (torch.zeros(2), torch.zeros(2, dtype=torch.int32)),
        (torch.zeros(2), torch.zeros(1, 2)),
        (0.0, torch.tensor(0.0)),
        (torch.tensor(0.0), torch.tensor(0.0, dtype=torch.float64)),
        (sum, max),
        (math.sin, math.cos),
        (torch.float32, torch.bfloat16),
        ((torch.zeros(2), 1), (torch.ones(2), 1)),
        ({"a": torch.zeros(2)}, {"a": torch.ones(2)}),
    ],
    ids=["tensor", "its type", "its shape", "number", "number's type", "builtin", "function", "dtype", "tuple", "dict"],
)
def test_unrestorable_setting_is_reported(before: Any, after: Any) -> None:
    kept = saved_settings(make_optimizer(extra=after))
    assert set_hyperparameters(make_optimizer(extra=after), kept) is None
    assert set_hyperparameters(make_optimizer(extra=before), kept) == "extra"


class Changed:
    """An object with state that JSON cannot serialize."""

    def __init__(self, value: int) -> None:
        self.value = value

    def method(self) -> int:
        return self.value


@pytest.mark.parametrize(
    "value",
    [lambda x: x, Changed(1), Changed(1).method, {"a": Changed(1)}, (1, [lambda: 2]), {(1, 2): 3}, np.zeros(2)],
    ids=["lambda", "object", "method", "in a dict", "in a list", "keys", "array"],
)
def test_unserializable_setting_is_reported_as_changed(value: Any) -> None:
    optimizer = make_optimizer(extra=value)
    kept = saved_settings(optimizer)
    assert find_unencoded_setting(kept) == "extra"
    assert set_hyperparameters(optimizer, kept) == "extra"
