"""Compare a recorded run with the single-process reference, one step at a time.

Final weights are a poor test: Adam and clipping hide a gradient's scale, and Adam turns the rounding noise of a zero
gradient into a full-sized update. Each step is therefore checked in two halves that start from the run's own values:

1. At the run's weights, the reference must compute the run's gradients before clipping.
2. Given the run's gradients, a plain optimizer step must arrive at the run's next weights.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch

from trainingkit.core.status import ShowStatus, Status
from trainingkit.data.batch import Batch
from trainingkit.verify.reference import Reference
from trainingkit.verify.result import CannotVerify, Difference, Result, StepComparison
from trainingkit.verify.trace import Tensors, Trace

TOLERANCE = 1e-3
NORM_TOLERANCE = 2e-2
"""PyTorch sums a gradient norm in fp32, which is inexact for large tensors."""
MUON_TOLERANCE = 0.1
"""Orthogonalization amplifies the rounding errors of a low-rank gradient."""
NOISE_MARGIN = 4.0
NOISE_FLOOR = 1e-6
"""The fraction of the whole gradient's norm below which a difference counts as noise."""
MAX_NOISE = 0.25
"""A gradient does not count as compared if noise could hide a relative error of this size."""
_CHUNK = 1 << 20

SPLIT_DEPENDENT = (
    "The run does match a process that computes the same micro-batches one by one, so the model's loss depends on how "
    "the batch is split. Look for a sum instead of a mean, a mean over another count than the labels, statistics or "
    "negatives taken across samples, and padding that is not masked."
)


class _Gap(NamedTuple):
    """The distance between two values, the larger of their norms, and the distance that rounding can explain."""

    distance: float
    size: float
    allowed: float

    @property
    def error(self) -> float:
        return self.distance / self.size if self.size else 0.0

    @property
    def differs(self) -> bool:
        return not (math.isfinite(self.distance) and self.distance <= self.allowed)

    @property
    def informative(self) -> bool:
        return self.differs or self.allowed < MAX_NOISE * self.size


def compare(reference: Reference, trace: Trace, result: Result, show: ShowStatus) -> None:
    """Add the comparison of each step to `result`, up to the first step that differs."""
    result.differences = _compare_initial_weights(reference, trace.tensors("weights", 0))
    compared: set[str] = set()
    for step in range(1, len(trace.steps) + 1):
        if result.differences:
            break
        show(Status("Comparing with one plain process", (step - 1) / len(trace.steps)))
        compared |= _compare_step(reference, trace, step, result)
    result.compared = [name for name in reference.parameters if name in compared]
    result.not_compared = [name for name in reference.parameters if name not in compared]


def _compare_initial_weights(reference: Reference, weights: Tensors) -> list[Difference]:
    own = reference.parameters
    return [
        Difference(0, "initial value", name)
        for name in {**own, **weights}
        if name not in own
        or name not in weights
        or own[name].shape != weights[name].shape
        or _gap(weights[name], own[name]).differs
    ]


def _compare_step(reference: Reference, trace: Trace, step: int, result: Result) -> set[str]:
    """Compare one recorded step with the reference, and add any differences to `result`.

    Returns:
        The names of the parameters whose gradients could be checked. A gradient is omitted if its rounding noise is so
        large that a match proves nothing.
    """
    record, batches = trace.steps[step - 1], reference.batches(step)
    before, clipped = trace.tensors("weights", step - 1), trace.tensors("gradients", step)
    reference.load(before)
    loss, expected = reference.gradients(batches)
    if not math.isfinite(loss + _total_norm(expected)):
        raise CannotVerify(
            f"The loss or the gradient of step {step} is NaN or Inf even in one plain process.",
            next_step="Check that the samples have labels, or lower optimizer.lr: the check uses no warm-up.",
        )
    if record["skipped"]:
        result.differences.append(Difference(step, "gradient"))
        result.message = f"The run skipped this step ({record['skipped']}), but the plain gradient is finite."
        return set()

    limit = reference.recipe.step.clip_norm
    unclip = max(1.0, (record["grad_norm"] + 1e-6) / limit) if limit else 1.0
    gradients = _gradient_gaps(reference, batches, expected, clipped, unclip)
    used = set(expected)
    differences = [Difference(step, "gradient", name, gap.error) for name, gap in gradients.items() if gap.differs]
    if differences and len(pieces := reference.batches(step, split=True)) > len(batches):
        _, expected = reference.gradients(pieces)
        if not any(gap.differs for gap in _gradient_gaps(reference, pieces, expected, clipped, unclip).values()):
            result.message = SPLIT_DEPENDENT
    if not math.isclose(record["loss"], loss, rel_tol=TOLERANCE, abs_tol=1e-5):
        differences.append(Difference(step, "loss"))
    if not math.isclose(record["grad_norm"], _total_norm(clipped) * unclip, rel_tol=NORM_TOLERANCE):
        differences.append(Difference(step, "gradient norm"))

    reference.update({name: gradient for name, gradient in clipped.items() if name in used})
    updates = _update_gaps(reference, before, trace.tensors("weights", step))
    differences += [Difference(step, "update", name, gap.error) for name, gap in updates.items() if gap.differs]
    result.differences += differences
    result.steps.append(StepComparison(step, record["loss"], loss, _largest_error(gradients), _largest_error(updates)))
    return {name for name, gap in gradients.items() if gap.informative}


def _gradient_gaps(
    reference: Reference, batches: list[Batch], expected: Tensors, clipped: Tensors, unclip: float
) -> dict[str, _Gap]:
    """Compare gradients. If one exceeds the tolerance, measure its rounding noise and allow for that.

    The noise is how far a gradient moves when the weights are perturbed. Both directions are tried, so that a near tie
    in a ReLU or a router flips in one of them.
    """
    zero = torch.zeros(())
    gaps = {name: _gap(clipped.get(name, zero) * unclip, expected.get(name, zero)) for name in reference.parameters}
    noise = {name: 0.0 for name, gap in gaps.items() if gap.differs}
    for sign in (1, -1) if noise else ():
        with reference.perturbed(sign):
            _, moved = reference.gradients(batches)
        noise = {name: max(old, _norm(moved.pop(name, zero) - expected.get(name, zero))) for name, old in noise.items()}
        del moved
    floor = NOISE_FLOOR * _total_norm(expected)
    for name, distance in noise.items():
        gaps[name] = gaps[name]._replace(allowed=gaps[name].allowed + NOISE_MARGIN * distance + floor)
    return gaps


def _update_gaps(reference: Reference, before: Tensors, after: Tensors) -> dict[str, _Gap]:
    tolerance = MUON_TOLERANCE if reference.recipe.optimizer["kind"] == "muon" else TOLERANCE
    gaps = {}
    for name, parameter in reference.parameters.items():
        gap = _gap(after[name] - before[name], parameter.detach() - before[name])
        rounding = 2 * torch.finfo(parameter.dtype).eps * _norm(parameter)
        gaps[name] = gap._replace(allowed=tolerance * gap.size + rounding)
    return gaps


def _gap(actual: torch.Tensor, expected: torch.Tensor) -> _Gap:
    size = max(_norm(actual), _norm(expected))
    return _Gap(_norm(actual - expected), size, TOLERANCE * size)


def _largest_error(gaps: dict[str, _Gap]) -> float:
    return max((gap.error for gap in gaps.values() if gap.informative), default=0.0)


def _total_norm(tensors: Tensors) -> float:
    return math.hypot(*map(_norm, tensors.values()))


def _norm(tensor: torch.Tensor) -> float:
    """Return the Euclidean norm in fp64, without a full copy in that dtype."""
    return math.hypot(*(chunk.abs().double().norm().item() for chunk in tensor.detach().reshape(-1).split(_CHUNK)))
