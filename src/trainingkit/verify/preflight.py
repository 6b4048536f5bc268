"""Check before any worker starts that the reference fits this machine and gives repeatable results."""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import nn

from trainingkit.cluster.machine import available_memory
from trainingkit.config.recipe import Recipe
from trainingkit.core.pyref import load_ref
from trainingkit.core.units import format_bytes
from trainingkit.data.batch import Batch
from trainingkit.recovery.diskspace import free_bytes
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.verify.reference import Reference
from trainingkit.verify.result import CannotVerify

WEIGHT_COPIES = 2
"""The weights and their perturbed copy."""
TRAINABLE_COPIES = 7
"""Two optimizer states, two gradients of the reference, and the run's gradient and weights before and after a step."""
PROBE_SAMPLES = 2
_SMALLER_MODEL = "Verify the same architecture with fewer layers or with LoRA, or use a machine with more memory."


def check_model_fits(recipe: Recipe) -> bool:
    """Check the model's size without allocating it. Return False if it cannot be built on the meta device."""
    info = open_data(recipe).info
    if "ref" in recipe.model:
        load_ref(recipe.model["ref"], field="model.ref")  # tensors that the import creates must be real
    try:
        with torch.device("meta"), warnings.catch_warnings(action="ignore"):
            model = recipe.build_model(info, weights=False)
    except Exception:  # User code may read tensor values. Any other error recurs when the model is really built.
        return False
    _require_memory(_state_bytes(model), "The model", _SMALLER_MODEL)
    return True


def check_reference(reference: Reference, steps: int, folder: Path) -> None:
    """Raise `CannotVerify` if memory or disk space is insufficient, or if the data or model is nondeterministic."""
    weights = _fp32_bytes(reference.model.parameters())
    state = _state_bytes(reference.model) - weights
    _require_memory(state, "The model", _SMALLER_MODEL)
    batches = (batch for step in range(1, steps + 1) for batch in reference.batches(step))
    largest = max(batches, key=lambda batch: sum(value.numel() for value in batch.values()))
    samples = len(next(iter(largest.values())))
    probe = {name: value[:PROBE_SAMPLES] for name, value in largest.items()}
    activations = _activation_bytes(reference, probe) * samples // min(samples, PROBE_SAMPLES)
    advice = "Verify with a smaller batch, for example with --set batch.size=1, or with shorter samples."
    _require_memory(state + activations, f"The model with a batch of {samples} samples", advice)

    # The trace has two tensors per step and the initial weights. The final snapshot adds two optimizer states.
    disk = weights + (2 * steps + 3) * _fp32_bytes(reference.parameters.values())
    if disk > free_bytes(folder):
        raise CannotVerify(
            "The temporary folder has no room for the recorded gradients and weights.",
            found=f"{format_bytes(free_bytes(folder))} free in {folder.parent}",
            expected=format_bytes(disk),
            next_step="Set TMPDIR to a folder on a larger disk, or lower --steps.",
        )
    _check_repeatable(reference, probe)


def _check_repeatable(reference: Reference, probe: Batch) -> None:
    for first, second in zip(reference.batches(1), reference.batches(1), strict=True):
        if not all(_nearly_equal(first[name], second[name]) for name in first):
            raise CannotVerify(
                "The dataset returns different values each time a sample is read.",
                field="data",
                next_step="Turn random augmentation off for the check, for example through data.args.",
            )
    losses = []
    for _ in range(3):
        reference.restore_buffers()
        losses.append(reference.loss(probe).detach())
    if not all(_nearly_equal(losses[0], loss) for loss in losses):
        raise CannotVerify(
            "The model returns different losses for the same batch, even without dropout.",
            field="model",
            found=", ".join(f"{loss.item():.7g}" for loss in losses),
            next_step="Turn its randomness off for the check, or draw the noise in the dataset, seeded by the index.",
        )


def _nearly_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    return first.shape == second.shape and torch.allclose(first, second, rtol=1e-6, atol=0.0, equal_nan=True)


def _activation_bytes(reference: Reference, batch: Batch) -> int:
    """Measure what autograd saves, and add twice the largest tensor for the temporaries of the backward pass."""
    sizes: dict[int, int] = {}

    def pack(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.layout is torch.strided:
            sizes[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor.detach()

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        reference.loss(batch)
    for parameter in reference.model.parameters():
        sizes.pop(parameter.untyped_storage().data_ptr(), None)
    return sum(sizes.values()) + 2 * max(sizes.values(), default=0)


def _fp32_bytes(parameters: Iterable[nn.Parameter]) -> int:
    return 4 * sum(parameter.numel() for parameter in parameters)


def _state_bytes(model: nn.Module) -> int:
    trainable = (parameter for parameter in model.parameters() if parameter.requires_grad)
    return WEIGHT_COPIES * _fp32_bytes(model.parameters()) + TRAINABLE_COPIES * _fp32_bytes(trainable)


def _require_memory(needed_bytes: int, subject: str, advice: str) -> None:
    free = available_memory()
    if needed_bytes > free:
        raise CannotVerify(
            f"{subject} does not fit in one process, so there is nothing to compare the run with.",
            found=f"about {format_bytes(needed_bytes)} needed in fp32",
            expected=f"at most {format_bytes(free)}, which is free now",
            next_step=advice,
        )
