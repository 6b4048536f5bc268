"""Measure a training step's memory: saved activations, weights, gradients and optimizer state."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import nn

from trainingkit.bench.precision.trainings import compute_of
from trainingkit.bench.suite.frontier.tasks import Job
from trainingkit.optim.small_states import SmallStates
from trainingkit.precision.section import PrecisionSection
from trainingkit.precision.updates import cast_weights, make_updates


def memory_of(job: Job, section: PrecisionSection, *, small: bool) -> dict[str, int]:
    """Return the bytes used by each category in the second step. `small` selects 8-bit optimizer states."""
    model = job.build(0)
    model.train()
    cast_weights(model, section.weights)
    optimizer: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    optimizer = SmallStates(optimizer) if small else optimizer
    names = {parameter: name for name, parameter in model.named_parameters()}
    updates = make_updates(optimizer, names, weights=section.weights, seed=0, notify=lambda _: None) or optimizer
    compute, counter, activations = compute_of(section, model), _SavedTensorCounter(model), 0
    for step in range(2):
        optimizer.zero_grad()
        with torch.autograd.graph.saved_tensors_hooks(counter.add, lambda saved: saved):
            with compute.forward():
                loss = job.loss(model, job.batch(step, 0))
            activations = counter.take()
        loss.backward()
        updates.step()
    state = (value for held in optimizer.state.values() for value in held.values() if isinstance(value, torch.Tensor))
    return {
        "activations": activations,
        "weights": _bytes(model.parameters()),
        "gradients": _bytes(each.grad for each in model.parameters() if each.grad is not None),
        "optimizer": _bytes(state),
    }


class _SavedTensorCounter:
    """Counts the memory saved for backward, without duplicates or parameters."""

    def __init__(self, model: nn.Module) -> None:
        self._parameter_storages = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
        self._storages: dict[int, int] = {}

    def add(self, saved: torch.Tensor) -> torch.Tensor:
        """Count a tensor that autograd saves for backward."""
        storage = saved.untyped_storage()
        if storage.data_ptr() not in self._parameter_storages:
            self._storages[storage.data_ptr()] = storage.nbytes()
        return saved

    def take(self) -> int:
        """Return the bytes counted since the previous call."""
        storages, self._storages = self._storages, {}
        return sum(storages.values())


def _bytes(tensors: Iterable[torch.Tensor]) -> int:
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)
