"""The fast model traversal matches the iterators of `nn.Module`, including their order."""

from __future__ import annotations

import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from trainingkit.models.parameters import ModuleCache, modules_of, parameters_of


def tree(shape: list[int], shared: nn.Module) -> nn.Module:
    """Build nested modules with shared children, `None` children and a tied parameter."""
    root = nn.Sequential(nn.Linear(2, 2))
    open_ends = [root]
    for index, place in enumerate(shape):
        child = shared if index % 3 == 2 else nn.ModuleList([nn.Linear(1, 2, bias=index % 2 == 0)])
        parent = open_ends[place % len(open_ends)]
        parent.add_module(f"child{index}", child)
        parent.register_module(f"none{index}", None)
        if child is not shared:
            open_ends.append(child)
    root[0].tied = next(shared.parameters())
    return root


@given(st.lists(st.integers(0, 20), max_size=12))
@settings(max_examples=40)
def test_traversal_matches_module_iterators(shape: list[int]) -> None:
    model = tree(shape, nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)))
    assert modules_of(model) == list(model.modules())
    assert [id(p) for p in parameters_of(model)] == [id(p) for p in model.parameters()]


def test_traversal_is_repeated_only_after_a_model_change() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    walk = ModuleCache(model)
    assert walk.changed() and not walk.changed()
    changes = {
        "a module replaced": lambda: model.__setitem__(0, nn.Linear(2, 2)),
        "a module added": lambda: model.append(nn.Linear(2, 1)),
        "a parameter replaced": lambda: setattr(model[0], "weight", nn.Parameter(torch.ones(2, 2))),
        "a buffer replaced": lambda: setattr(model[1], "running_mean", torch.ones(2)),
        "a buffer added": lambda: model[0].register_buffer("mask", None),
        "a module taken away": lambda: model.__delitem__(2),
    }
    for what, change in changes.items():
        change()
        assert walk.changed() and not walk.changed(), what
        assert walk.modules == list(model.modules())
        assert [id(p) for p in walk.parameters] == [id(p) for p in model.parameters()]
