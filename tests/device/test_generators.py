"""Seeding the generators of one device."""

import torch

from trainingkit.device.generators import seeded


def test_seeded_context_draws_as_a_fresh_generator_and_leaves_no_trace() -> None:
    before = torch.get_rng_state()
    with seeded(7, "cpu"):
        drawn = torch.rand(4)
    assert torch.equal(drawn, torch.rand(4, generator=torch.Generator().manual_seed(7)))
    assert torch.equal(torch.get_rng_state(), before)
