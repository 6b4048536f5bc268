"""Muon chooses its Newton-Schulz form by device, equally on all ranks, and keeps it on resume."""

from unittest import mock

import pytest
from muon_nets import loss_of, make, put_gradients, state_bits

import trainingkit as tk
from trainingkit.optim import muon_adamw


def cpu(*, bf16):
    """Return a patch that tells Muon whether the CPU has fast bf16 matmuls."""
    return mock.patch.object(muon_adamw, "has_fast_bf16", lambda: bf16)


def train_without_attach(*, bf16, prepare=lambda optimizer: None, **settings):
    """Take one Muon step, and return a digest of the weights and the optimizer state."""
    model = make("words")
    with cpu(bf16=bf16):
        optimizer = tk.muon(model, **settings)
        prepare(optimizer)
        put_gradients(model, 0)
        optimizer.step()
    return state_bits(model, optimizer)


def train_attached(folder, steps, *, bf16, **settings):
    """Train with `attach`. Return the Newton-Schulz form and a digest of the weights and the optimizer state."""
    model = make("words")
    optimizer = tk.muon(model, **settings)
    config = {"run": {"folder": str(folder), "steps": steps, "threads": 1, "device": "cpu"}, "sync": {"codec": "none"}}
    with cpu(bf16=bf16), tk.attach(model, optimizer, config) as kit:
        for batch in kit.batches(list(range(20))):
            kit.step(loss_of, batch)
    return optimizer.param_groups[0].get("ns_form", "iterated"), state_bits(model, optimizer)


def test_muon_form_defaults_by_device_and_can_be_overridden():
    iterated, gram = (
        train_without_attach(bf16=False, ns_form="iterated"),
        train_without_attach(bf16=True, ns_form="gram"),
    )
    assert train_without_attach(bf16=True) == iterated != gram == train_without_attach(bf16=False)


def attach_on_mixed_cpus(context, bf16):
    """Attach with per-rank bf16 support. Return the chosen Newton-Schulz form and an unattached run's digest."""
    model = make("words")
    optimizer = tk.muon(model)
    config = {"run": {"folder": str(context.tmp / "run"), "threads": 1, "device": "cpu"}, "sync": {"codec": "none"}}
    with cpu(bf16=bf16[context.rank]), tk.attach(model, optimizer, config):
        return optimizer.param_groups[0]["ns_form"], train_without_attach(bf16=bf16[context.rank])


@pytest.mark.parametrize(("bf16", "form"), [((True, False), "gram"), ((True, True), "iterated")])
def test_ranks_agree_on_the_muon_form_with_and_without_attach(pool, bf16, form):
    first, second = pool.run(attach_on_mixed_cpus, 2, bf16)
    assert first == second and first[0] == form


@pytest.mark.long_variants
@pytest.mark.parametrize("bf16", [False, True])
def test_resume_on_another_cpu_keeps_the_muon_form(tmp_path, bf16):
    expected = train_attached(tmp_path / "straight", 4, bf16=bf16)
    train_attached(tmp_path / "moved", 2, bf16=bf16)
    assert train_attached(tmp_path / "moved", 4, bf16=not bf16) == expected


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.parametrize(("capability", "form"), [("7.5", "gram"), ("8.0", "iterated")])
def test_a_gpu_without_bf16_uses_the_gram_form(monkeypatch, capability, form):
    monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", capability)
    model = make("words")
    put_gradients(model, 0)
    optimizer = tk.muon(model.cuda())
    optimizer.step()
    assert optimizer.param_groups[0]["ns_form"] == form
