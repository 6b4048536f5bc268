"""The plain PyTorch side: one model on the CPU, and one backward pass over each step's global batch.

It shares with the trainer how the model, the samples and the optimizer are built, but not the step. Dropout and 16-bit
weights are removed from the models of both sides, so that two processes can compute the same gradient.
"""

from __future__ import annotations

import contextlib
import re
import traceback
from collections.abc import Iterator
from typing import Any
from unittest import mock

import torch
from torch import nn

from trainingkit.compat.modules import BatchNorm
from trainingkit.config.recipe import Recipe
from trainingkit.core.errors import TrainingKitError
from trainingkit.data.batch import Batch, gather
from trainingkit.data.mixture import sample_order
from trainingkit.models.experts.load import ExpertLoad, expert_loads
from trainingkit.models.quantization import round_to_4bit
from trainingkit.trainer.loss import find_loss, loss_weight
from trainingkit.trainer.setup.epochs import expected_samples
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.packing_and_fusion import separate_documents
from trainingkit.trainer.state.rng import seed_all
from trainingkit.verify.result import CannotVerify
from trainingkit.verify.trace import Tensors

_DROPOUT_RATE_NAME = re.compile(r"drop(out|_?path|_prob|_rate|$)|jitter_noise|stochastic_?depth", re.IGNORECASE)
_DROPOUT_FUNCTIONS = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")
PERTURBATION = 4e-6
"""The relative change of the weights that stands in for rounding: about 30 units in the last place of fp32."""


def make_comparable(model: nn.Module) -> list[str]:
    """Zero the model's dropout rates, cast its 16-bit weights to fp32, and describe what changed.

    The model stays in training mode, because `eval()` would also hide code that runs only in training.
    """
    for module in model.modules():
        for owner in (module, getattr(module, "config", None)):
            attributes = getattr(owner, "__dict__", {})
            for name, value in attributes.items():
                label = type(owner).__name__ if name == "p" else name
                if isinstance(value, float) and value and _DROPOUT_RATE_NAME.search(label):
                    attributes[name] = 0.0
    if any(parameter.dtype in (torch.bfloat16, torch.float16) for parameter in model.parameters()):
        model.float()
        return ["dropout is off", "the model is built in fp32"]
    return ["dropout is off"]


def without_functional_dropout() -> contextlib.AbstractContextManager[Any]:
    """Return a context that disables calls such as `F.dropout(x, 0.1)`, whose rate is not an attribute."""
    replacements: dict[str, Any] = dict.fromkeys(_DROPOUT_FUNCTIONS, _identity)
    return mock.patch.multiple(nn.functional, **replacements)


def _identity(input: torch.Tensor, *_args: Any, **_kwargs: Any) -> torch.Tensor:
    return input


class Reference:
    """Computes a recipe's gradients and updates in this process.

    Attributes:
        parameters: The trainable parameters.
        changes: How the model was changed to make it comparable.
        batch_statistic: The part of the model that by design depends on the other samples of a micro-batch, or None.
    """

    def __init__(self, recipe: Recipe) -> None:
        self.recipe = recipe
        corpus = open_data(recipe)
        self._source = corpus.train
        self._order = sample_order(corpus.train, recipe.run.seed).expecting(expected_samples(recipe, corpus.info), 0)
        seed_all(recipe.run.seed)
        with _model_failures():
            self.model = recipe.build_model(corpus.info).cpu()
        self.model.train()
        self.changes = make_comparable(self.model)
        if recipe.precision.weights is not None:
            self.model.float()
        if recipe.quantization:
            round_to_4bit(self.model, recipe.quantization)
        separate_documents(self.model, recipe, corpus, torch.device("cpu"))
        self.parameters = {name: each for name, each in self.model.named_parameters() if each.requires_grad}
        self._optimizer = recipe.optimizer_section().build(self.model)
        self._buffers = self._copy_buffers()
        self._loads = expert_loads(self.model)
        self._counts: dict[ExpertLoad, torch.Tensor] = {}
        self.batch_statistic: str | None = None
        if any(isinstance(module, BatchNorm) and module.training for module in self.model.modules()):
            self.batch_statistic = "Batch normalization"
        elif getattr(getattr(self.model, "config", None), "output_router_logits", False):
            self.batch_statistic = "The router's load-balancing loss"

    def batches(self, step: int, *, split: bool = False) -> list[Batch]:
        """Return a step's global batch: whole, or in the run's micro-batches if `split` or the model requires it."""
        recipe, replicas = self.recipe, self.recipe.degrees(self.recipe.workers).data_ranks
        size = total = recipe.samples_per_step(replicas)
        if split or self.batch_statistic:
            size = recipe.with_equal_batches(replicas).batch.size
            size //= recipe.parallel.micro_batches if recipe.parallel.pipeline > 1 else 1
        order = self._order
        starts = range((step - 1) * total, step * total, size)
        return [gather(self._source, order.indices(start, min(size, step * total - start)), start) for start in starts]

    def loss(self, batch: Batch) -> torch.Tensor:
        """Run the forward pass on a copy of the batch, which the model may modify."""
        with _model_failures():
            return find_loss(self.model(**{name: value.clone() for name, value in batch.items()}))

    def gradients(self, batches: list[Batch]) -> tuple[float, Tensors]:
        """Return the mean loss and its gradients. Every call within a step starts from the same buffers."""
        self.restore_buffers()
        self.model.zero_grad()
        loss_sum = weight_sum = 0.0
        for load in self._loads:
            load.begin()
        for batch in batches:
            loss = self.loss(batch)
            weight = loss_weight(loss, batch) if len(batches) > 1 else 1.0
            if weight:
                with _model_failures():
                    (loss * weight).backward()
                loss_sum += loss.item() * weight
                weight_sum += weight
        counts = {load: load.end().double() for load in self._loads}
        self._counts = self._counts or counts  # A step's later calls only measure rounding noise.
        sums = {name: each.grad for name, each in self.parameters.items() if each.grad is not None}
        self.model.zero_grad()
        return loss_sum / (weight_sum or 1.0), {name: each.to_dense().div_(weight_sum) for name, each in sums.items()}

    def update(self, gradients: Tensors) -> None:
        """End the step by applying `gradients`."""
        for name, parameter in self.parameters.items():
            parameter.grad = torch.empty_like(parameter).copy_(gradients[name]) if name in gradients else None
        self._optimizer.step()
        for load, counts in self._counts.items():
            load.apply(counts)
        self._counts = {}
        self.model.zero_grad()
        self._buffers = self._copy_buffers()

    def load(self, weights: Tensors) -> None:
        """Replace the trainable weights."""
        for name, parameter in self.parameters.items():
            parameter.data.copy_(weights[name])

    def restore_buffers(self) -> None:
        """Undo what forward passes have done to the buffers since the last update."""
        for name, buffer in self.model.named_buffers():
            if name in self._buffers and buffer.shape == self._buffers[name].shape:
                buffer.data = self._buffers[name].clone()

    @contextlib.contextmanager
    def perturbed(self, sign: int) -> Iterator[None]:
        """Move all weights slightly along a fixed random direction (`sign` 1) or against it (-1)."""
        generator = torch.Generator().manual_seed(0)
        originals = {each: each.data for each in self.model.parameters() if each.is_floating_point()}
        for parameter, data in originals.items():
            parameter.data = data * torch.randn(data.shape, generator=generator).mul_(sign * PERTURBATION).add_(1)
        try:
            yield
        finally:
            for parameter, data in originals.items():
                parameter.data = data

    def _copy_buffers(self) -> Tensors:
        return {name: buffer.detach().clone() for name, buffer in self.model.named_buffers()}


@contextlib.contextmanager
def _model_failures() -> Iterator[None]:
    """Report an exception from the user's model as `CannotVerify`."""
    try:
        yield
    except TrainingKitError:
        raise
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        raise CannotVerify(
            "The model fails in one plain process.",
            field="model",
            found=f"{type(error).__name__}: {error} ({frame.filename}, line {frame.lineno})",
            next_step="Make the model run on the CPU, with any batch size and without a process group.",
        ) from error
