"""Find the loss in a model's output, and weight it so that a step's gradient is the mean over all target tokens.

A loss function returns a mean, and micro-batches have different numbers of targets. Each is therefore weighted by the
denominator of its mean. With equal weights the result is bitwise equal to a plain average. Ranks are weighted here only
if the gradient synchronizer does not do it (`Sync.weighs`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from trainingkit.compat.tensors import CrossEntropyNode, local_tensor, multiply
from trainingkit.core.errors import StepError
from trainingkit.models.parameters import ModuleCache
from trainingkit.sync.contract import Sync
from trainingkit.trainer.batch import count_targets

LossFn = Callable[[Any, Any], Any]
"""`loss_fn(model, batch)` returns the mean loss over the batch, or an output that contains it."""
TRANSPARENT_NODES = (
    "ToCopyBackward0",
    "CloneBackward0",
    "MulBackward0",
    "DivBackward0",
    "AddBackward0",
    "ViewBackward0",
)
"""Autograd nodes that may lie between a loss and its cross-entropy: casts, scaling and auxiliary terms."""


def call_model(module: Any, batch: Any) -> Any:
    """Call a model that computes its own loss. A mapping is passed as keyword arguments."""
    return module(**batch) if isinstance(batch, Mapping) else module(batch)


def find_loss(output: Any) -> torch.Tensor:
    """Return the first scalar tensor among `output`, `output.loss`, `output["loss"]` and `output[0]`.

    Raises:
        StepError: If there is none.
    """
    if isinstance(output, torch.Tensor) and output.ndim == 0:
        return output
    candidates: list[Any] = [getattr(output, "loss", None)]
    if isinstance(output, Mapping):
        candidates.append(output.get("loss"))
    elif isinstance(output, (tuple, list)) and output:
        candidates.append(output[0])
    for candidate in candidates:
        if isinstance(candidate, torch.Tensor) and candidate.dim() == 0:
            return candidate
    raise StepError(
        "The model or the loss function did not return a loss.",
        field="loss",
        found=_describe_output(output),
        expected="a 0-dim tensor, or an output with `.loss`",
        next_step="Return the mean loss over the batch, and check that the model receives its labels.",
    )


def detached_loss_error(where: str) -> StepError:
    """Build the error for a loss that does not require gradients. `where` names the affected ranks."""
    return StepError(
        "The loss has no gradient, so no parameter can be updated.",
        field="loss",
        found=f"requires_grad is False on {where}",
        expected="a loss that is computed from trainable parameters",
        next_step="Look for torch.no_grad(), .detach() and .item() in the loss function, and for a frozen model.",
    )


def loss_weight(loss: torch.Tensor, batch: Any) -> float:
    """Return the denominator of a mean loss: read from its cross-entropy node, or else estimated from the batch."""
    cross_entropy = find_cross_entropy(loss)
    return float(count_targets(batch) if cross_entropy is None else cross_entropy.denominator)


def find_cross_entropy(loss: torch.Tensor) -> CrossEntropyNode | None:
    """Return the autograd node of the mean cross-entropy that a loss consists of, or None."""
    node: Any = loss.grad_fn
    while type(node).__name__ in TRANSPARENT_NODES:
        node = node.next_functions[0][0]
    cross_entropy = CrossEntropyNode(node)
    return cross_entropy if type(node).__name__.startswith("NllLoss") and cross_entropy.is_mean else None


def mean_loss(losses: list[torch.Tensor], weights: list[float]) -> float:
    """Return the weighted mean of a rank's micro-batch losses."""
    if len(losses) == 1:
        return float(losses[0])
    together = torch.stack([loss.float() for loss in losses])
    if len(set(weights)) == 1:
        return float(together.mean())
    counted = [(float(loss), weight) for loss, weight in zip(together, weights, strict=True) if weight]
    return sum(loss * weight for loss, weight in counted) / sum(weights)


class StepWeights:
    """Scales the loss of each micro-batch in a step.

    Attributes:
        total: The sum of this rank's weights in the current step.
        previous_total: The previous step's mean `total` per rank. It scales gradients until the true total is known.
        weights_ranks: Whether this class, not `Sync`, weights the ranks. If so, call `set_total` after backward.
    """

    def __init__(self, sync: Sync, model: nn.Module, accumulate: int) -> None:
        self.total = 0.0
        self._loss_factor = sync.loss_factor
        self._module_cache = ModuleCache(model)
        self._accumulate = accumulate
        self._plain_ranks = 0 if sync.weighs else sync.ranks
        self.weights_ranks = self._plain_ranks > 1
        self._alone = not isinstance(sync.module, nn.parallel.DistributedDataParallel)
        self._first = 0.0
        self.previous_total = 0.0
        self._rescaled_by = 1.0

    @property
    def lacks_previous_total(self) -> bool:
        """Whether `set_total` must also be called before the backward pass, because there is no previous total."""
        return self.weights_ranks and not self.previous_total

    @property
    def rank_share(self) -> float:
        """The factor that weights this rank's mean gradient before the exchange."""
        return self.total / self.previous_total if self.weights_ranks and self.total else 1.0

    def scale_accumulated(self) -> None:
        """Weight a complete mean gradient that was computed without `scale_loss`."""
        self._scale_gradients(self.rank_share)

    def begin(self, weights: Sequence[float] = ()) -> None:
        """Start a step. To retry a step partway through, pass the weights of its completed micro-batches."""
        self.total = self._first = 0.0
        for weight in weights:
            self.add(weight)
        if weights:  # The last micro-batch rescaled the earlier gradients before it failed.
            self._scale_gradients(1 / self._rescaled_by)
        self._rescaled_by = 1.0

    def resize(self, accumulate: int) -> None:
        """Set the number of micro-batches, before the first one of a step."""
        self._accumulate = accumulate

    def add(self, weight: float) -> None:
        """Record the weight of the next micro-batch."""
        self.total += weight
        self._first = self._first or weight

    def scale_loss(self, loss: torch.Tensor, weight: float, *, last: bool) -> torch.Tensor:
        """Return the loss to call backward on. For the last micro-batch, also rescale the accumulated gradients."""
        factor = self._loss_factor(weight)
        if factor is not None:
            return (loss if weight else loss.nan_to_num()) * factor  # A mean over no targets is NaN.
        if not weight and not (self._alone and self._accumulate == 1):
            loss = torch.zeros((), requires_grad=True, device=loss.device)  # A mean over no targets is NaN.
        share = self.total / self.previous_total if self.weights_ranks and last else 1.0
        even = self.total == self._first * self._accumulate
        if last and self.total and (not even or share != 1.0):
            self._rescaled_by = self._first * self._accumulate / self.total * share
            self._scale_gradients(self._rescaled_by)
            return loss * (weight / self.total * share)
        if weight and weight != self._first:
            loss = loss * (weight / self._first)
        return loss / self._accumulate if self._accumulate > 1 else loss

    def set_total(self, total: float) -> None:
        """Record the total weight of all ranks, and correct gradients that were scaled by the previous total."""
        if self.previous_total and total and total != self.previous_total * self._plain_ranks:
            self._scale_gradients(self.previous_total * self._plain_ranks / total)
        self.previous_total = total / self._plain_ranks or 1.0

    def _scale_gradients(self, factor: float) -> None:
        if factor != 1.0:
            gradients = list(map(local_tensor, self._module_cache.list_gradients()))
            multiply(gradients, [factor] * len(gradients))


def _describe_output(output: Any) -> str:
    shape = getattr(output, "shape", None)
    return type(output).__name__ + (f" of shape {list(shape)}" if shape is not None else "")
