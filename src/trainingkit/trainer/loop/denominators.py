"""Find the denominator of a micro-batch's mean loss without waiting for the GPU.

The host needs the denominator before backward, but cross-entropy computes it on the GPU. Reading it would drain the
GPU's queue between forward and backward. Instead, a batch's targets are counted in several ways before it leaves the
host. For the first micro-batches the true value is read, which eliminates the ways that do not match. After that, it is
predicted whenever the remaining ways agree, and read otherwise.

The GPU compares every prediction with the true value and makes the gradient NaN if they differ, so that no rank applies
it. `DenominatorGuard` then repeats the step, and this rank stops predicting.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch

from trainingkit.compat.tensors import CrossEntropyNode, version
from trainingkit.device import HostCopy
from trainingkit.trainer.batch import IGNORED, count_targets, fields, find_labels, first_tensor
from trainingkit.trainer.loss import find_cross_entropy

CALIBRATION_BATCHES = 3


class _HostCounts(NamedTuple):
    """A batch's target counts. They are valid while `tensor` (the labels on the GPU) is still at `version`."""

    tensor: weakref.ref[torch.Tensor]
    version: int
    estimate: int
    by_rule: dict[str, int]


class DenominatorPredictor:
    """Predicts the denominator of each micro-batch's mean loss on the host, to avoid waiting for the GPU.

    Args:
        notify: Receives the notice about a wrong prediction.
    """

    def __init__(self, notify: Callable[[str], object]) -> None:
        self._notify = notify
        self._latest: _HostCounts | None = None
        self._rules: set[str] | None = None
        self._reads = 0
        self._unverified: list[tuple[float, HostCopy]] = []

    def count_on_host(self, batch: Any, on_device: Any) -> None:
        """Count the targets of `batch` on the host. `on_device` is the copy of it that the training step will use."""
        source = _labels_or_first_tensor(batch)
        copy = _labels_or_first_tensor(on_device)
        self._latest = None
        if source is not None and copy is not None and source.is_cpu and not copy.is_inference():
            self._latest = _HostCounts(weakref.ref(copy), version(copy), count_targets(batch), _count_by_rule(batch))

    def weigh(self, loss: torch.Tensor, batch: Any) -> float:
        """Return the denominator of the loss. If it is a wrong prediction, the loss's gradient will be NaN."""
        counts = self._counts_of(batch)
        cross_entropy = find_cross_entropy(loss)
        if cross_entropy is None:
            return float(count_targets(batch) if counts is None else counts.estimate)
        actual = cross_entropy.denominator.detach()
        if counts is None or not _counts_labels(cross_entropy, actual):
            return float(actual)
        by_rule = counts.by_rule | {"all targets": cross_entropy.target.numel()}
        rules = set(by_rule) if self._rules is None else self._rules & set(by_rule)
        candidates = {by_rule[rule] for rule in rules}
        if self._reads < CALIBRATION_BATCHES or len(candidates) != 1 or 0 in candidates:
            weight = float(actual)
            self._rules = {rule for rule in rules if by_rule[rule] == weight}
            self._reads += 1
            return weight
        weight = float(candidates.pop())
        self._unverified.append((weight, HostCopy(actual)))
        cross_entropy.node.register_hook(
            partial(_scale_first_class, torch.ones_like(actual).masked_fill_(actual != weight, math.nan))
        )
        return weight

    def verify(self) -> bool:
        """Return whether the step's predictions were right. Call this after the step has waited for the GPU."""
        unverified, self._unverified = self._unverified, []
        for predicted, copy in unverified:
            if (actual := float(copy.wait())) != predicted:
                self._rules = set()
                self._notify(
                    f"The loss averaged over {actual:g} targets where its batch indicated {predicted:g}, so this "
                    "gradient is discarded and, if possible, recomputed. From now on the count is read from the GPU. "
                    "To avoid both, pass `weight` to kit.step."
                )
                return False
        return True

    def _counts_of(self, batch: Any) -> _HostCounts | None:
        latest = self._latest
        tensor = _labels_or_first_tensor(batch)
        if latest is None or tensor is None or latest.tensor() is not tensor:
            return None
        return latest if version(tensor) == latest.version else None


def _scale_first_class(factor: torch.Tensor, input_gradients: Any, _output_gradients: Any) -> None:
    """Scale the gradient of class 0's log-probability. Unlike scaling the loss, this also affects ignored targets."""
    gradient = input_gradients[0]
    if gradient is not None:
        gradient.select(min(1, gradient.dim() - 1), 0).mul_(factor)


def _labels_or_first_tensor(batch: Any) -> torch.Tensor | None:
    labels = find_labels(batch)
    return first_tensor(batch) if labels is None else labels


def _counts_labels(cross_entropy: CrossEntropyNode, total: torch.Tensor) -> bool:
    """Return whether a cross-entropy's denominator is the exact number of its targets other than `IGNORED`."""
    is_exact = type(total) is torch.Tensor and total.element_size() >= 4
    return is_exact and cross_entropy.ignores(IGNORED) and not cross_entropy.has_class_weights


def _count_by_rule(batch: Any) -> dict[str, int]:
    """Count labels and unpadded positions, with and without the first column, which a causal model never predicts."""
    sources = {"labels": (find_labels(batch), IGNORED), "mask": ((fields(batch) or {}).get("attention_mask"), 0)}
    counts: dict[str, int] = {}
    for name, (tensor, skipped) in sources.items():
        if isinstance(tensor, torch.Tensor) and tensor.is_cpu and not tensor.is_floating_point():
            counted = tensor != skipped
            counts[name] = int(counted.count_nonzero())
            if counted.dim() == 2:
                counts[f"shifted {name}"] = int(counted[:, 1:].count_nonzero())
    return counts
