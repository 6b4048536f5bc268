"""The baseline of `bench papers`: a transformers model in a plain PyTorch loop, with a published recipe.

It shares only the samples and the model's configuration with TrainingKit's run.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from functools import partial
from typing import Any

import torch
import transformers
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, AdamW, Optimizer

from trainingkit.config.schema import Recipe
from trainingkit.data.batch import Batch, eval_batches, gather
from trainingkit.data.contract import IGNORED
from trainingkit.data.order import SampleOrder
from trainingkit.trainer.setup.open_data import open_data
from trainingkit_lab.bench.loop import StockLoop
from trainingkit_lab.bench.suite.papers.workloads import PublishedRecipe

BIAS_SPEED = 1e-3
"""The change of a router's bias in one step (DeepSeek-AI, "DeepSeek-V3 Technical Report", 2024)."""
EVAL_BATCH = 128


def train(recipe: Recipe, published: PublishedRecipe, rate: float) -> dict[str, float]:
    """Train the recipe's model on its data for its steps, and return the validation loss and accuracy."""
    corpus = open_data(recipe)
    steps, size = recipe.total_steps(corpus.info, 1), recipe.samples_per_step(1)
    config = transformers.AutoConfig.for_model(**json.loads(recipe.model["config"]), use_cache=False)
    if corpus.info.classes:
        config.num_labels = corpus.info.classes
    if hasattr(config, "router_aux_loss_coef"):
        config.output_router_logits = True
    torch.manual_seed(recipe.run.seed)
    model = getattr(transformers, corpus.info.model_class or "AutoModelForImageClassification").from_config(config)
    for module in model.modules():
        if hasattr(module, "e_score_correction_bias"):
            module.register_forward_hook(_move_bias)

    optimizer = _build_optimizer(model, published, rate)
    loop = StockLoop(model, optimizer, clip_norm=published.clip_norm, lr_factor=partial(lr_factor, published, steps))
    order = SampleOrder(len(corpus.train), recipe.run.seed)
    model.train()
    for position in range(0, steps * size, size):
        loop.step(gather(corpus.train, order.indices(position, size), position))

    assert isinstance(recipe.eval.samples, int)
    batches = eval_batches(corpus.validation, EVAL_BATCH, limit=recipe.eval.samples or None)
    return _evaluate(model, batches, is_causal=corpus.info.objective == "causal_lm")


def lr_factor(published: PublishedRecipe, steps: int, step: int) -> float:
    """Return the share of the peak rate in the 0-based `step` of `steps`."""
    warmup = math.ceil(published.warmup * steps)
    if step < warmup:
        return (step + 1) / warmup
    done = (step - warmup) / (steps - warmup)
    left = 1 - done if published.decay == "linear" else (1 + math.cos(math.pi * done)) / 2
    return published.final + (1 - published.final) * left


def _build_optimizer(model: nn.Module, published: PublishedRecipe, rate: float) -> Optimizer:
    groups = [
        {"params": [p for p in model.parameters() if p.dim() > 1], "weight_decay": published.weight_decay},
        {"params": [p for p in model.parameters() if p.dim() <= 1], "weight_decay": 0.0},
    ]
    if published.betas is None:
        return SGD(groups, rate, momentum=0.9, nesterov=True)
    return AdamW(groups, rate, betas=published.betas, eps=published.eps, fused=True)


def _move_bias(router: Any, _inputs: Any, outputs: tuple[Tensor, ...]) -> None:
    """Raise the bias of the experts that got fewer tokens than the average, and lower that of the others."""
    if router.training:
        bias = router.e_score_correction_bias
        load = outputs[-1].flatten().bincount(minlength=len(bias)).float()
        bias += BIAS_SPEED * (load.mean() - load).sign()


@torch.no_grad()
def _evaluate(model: nn.Module, batches: Iterable[Batch], *, is_causal: bool) -> dict[str, float]:
    """Return the cross-entropy, without any balancing loss, and the accuracy over all targets."""
    model.eval()
    loss = correct = targets = 0.0
    for batch in batches:
        labels = batch.pop("labels")
        logits = model(**batch).logits
        if is_causal:
            logits, labels = logits[:, :-1], labels[:, 1:]
        loss += cross_entropy(logits.flatten(0, -2), labels.flatten(), reduction="sum").item()
        correct += (logits.argmax(-1) == labels).sum().item()
        targets += (labels != IGNORED).sum().item()
    return {"loss": loss / targets, "accuracy": correct / targets}
