"""Seeding the generators of one device."""

import torch

from trainingkit.device.generators import seed_all_devices, seeded


def test_seeded_context_draws_as_a_fresh_generator_and_leaves_no_trace() -> None:
    before = torch.get_rng_state()
    with seeded(7, "cpu"):
        drawn = torch.rand(4)
    assert torch.equal(drawn, torch.rand(4, generator=torch.Generator().manual_seed(7)))
    assert torch.equal(torch.get_rng_state(), before)


def test_seeding_all_devices_matches_pytorch_and_reaches_the_gpus(monkeypatch):
    torch.manual_seed(7)
    expected = torch.rand(3)
    gpu_seeds = []
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "manual_seed_all", gpu_seeds.append)
    seed_all_devices(7)
    assert torch.equal(torch.rand(3), expected)
    assert gpu_seeds == [7]
