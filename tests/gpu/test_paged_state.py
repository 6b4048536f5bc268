"""The CPU does not read the optimizer state that bitsandbytes pages while the GPU may be running."""

import pytest
import torch

from simulated_cuda.tracing import trace
from trainingkit.recovery.training_state import restore_training, training_tensors
from trainingkit.trainer.checkpoint.optimizer_settings import probe

pytestmark = pytest.mark.gpu(1, simulated=True)


def paged_training():
    """Return a model and an optimizer whose large state looks like CUDA managed memory."""
    model = torch.nn.Linear(400, 250, device="cuda")
    optimizer = torch.optim.SGD(model.parameters())
    optimizer.is_paged = True
    optimizer.state[model.bias]["state1"] = torch.zeros_like(model.bias)
    optimizer.state[model.weight]["state1"] = torch.zeros(250, 400, dtype=torch.uint8)
    optimizer.state[model.weight]["state1"].is_paged = True
    return model, optimizer


def test_the_checksum_omits_paged_state_and_its_restored_copy():
    model, optimizer = paged_training()
    before = probe(optimizer)
    optimizer.state[model.weight]["state1"].add_(1)
    assert probe(optimizer) == before
    restore_training(model, optimizer, *training_tensors(model, optimizer))
    assert optimizer.state[model.weight]["state1"].is_cuda and probe(optimizer) == before
    optimizer.state[model.bias]["state1"].add_(1)
    assert probe(optimizer) != before


def test_a_snapshot_waits_for_the_gpu_before_it_reads_paged_state():
    model, optimizer = paged_training()
    with trace() as traced:
        training_tensors(model, optimizer)
    assert traced.synchronizations
