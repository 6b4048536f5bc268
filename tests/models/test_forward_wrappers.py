"""Wrappers of `forward` nest by slot, in whatever order they are added and removed."""

from __future__ import annotations

import random

from torch import nn

from trainingkit.models.forward_wrappers import Slot, unwrap_forward, wrap_forward


def test_forward_wrapper_nesting_is_independent_of_registration_order() -> None:
    generator = random.Random(0)
    for _ in range(1000):
        added, removed = (generator.sample(list(Slot), len(Slot)) for _ in range(2))
        module = nn.Identity()
        for slot in added:
            wrap_forward(module, slot, lambda forward, trace, slot=slot: [*forward(trace), slot])
        for count, slot in enumerate(removed):
            assert module([]) == sorted(removed[count:])
            unwrap_forward(module, slot)
        assert vars(module).keys() == vars(nn.Identity()).keys()


def test_wrapping_forward_preserves_a_third_party_patch() -> None:
    module = nn.Identity()
    module.__dict__["forward"] = lambda value: value + 1
    wrap_forward(module, Slot.PRECISION, lambda forward, value: 2 * forward(value))
    assert module(1) == 4
    unwrap_forward(module, Slot.PRECISION)
    assert module(1) == 2
