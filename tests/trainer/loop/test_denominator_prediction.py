"""Predicted loss denominators equal those of cross-entropy, and a wrong prediction invalidates the gradient."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch.nn.functional import cross_entropy

from trainingkit.trainer.loop.denominators import DenominatorPredictor
from trainingkit.trainer.loss import loss_weight

Batch = dict[str, torch.Tensor]
SCORES = torch.linspace(-1, 1, 8, requires_grad=True)


def make_batch(padding: int) -> Batch:
    mask = torch.ones(2, 7, dtype=torch.long)
    mask[0, 7 - padding :] = 0
    ids = torch.arange(1, 8) * mask
    return {"input_ids": ids, "attention_mask": mask, "labels": ids.masked_fill(mask == 0, -100)}


def loss_over(targets: torch.Tensor, **options) -> torch.Tensor:
    """Compute the cross-entropy of the fixed logits `SCORES` for these targets."""
    return cross_entropy(SCORES.expand(targets.numel(), -1), targets.flatten(), **options)


LOSSES: dict[str, Callable[[Batch], torch.Tensor]] = {
    "labels": lambda batch: loss_over(batch["labels"]),
    "shifted": lambda batch: loss_over(batch["labels"][:, 1:]),
    "includes padding": lambda batch: loss_over(batch["input_ids"]),
    "own ignore_index": lambda batch: loss_over(batch["input_ids"], ignore_index=0),
    "class weights": lambda batch: loss_over(batch["labels"], weight=torch.arange(8.0)),
    "opaque": lambda batch: loss_over(batch["labels"][:, 1:]).abs(),
    "modified in place": lambda batch: loss_over(batch["labels"].clamp_(min=0)),
}


@pytest.mark.parametrize("name", LOSSES)
def test_loss_weight_is_correct_when_padding_starts_midrun(name: str) -> None:
    predictor = DenominatorPredictor(pytest.fail)
    for padding in (0, 0, 0, 0, 0, 3, 1, 0, 6, 2):
        batch = make_batch(padding)
        predictor.count_on_host(batch, batch)
        loss = LOSSES[name](batch)
        assert predictor.weigh(loss, batch) == loss_weight(loss, batch)
        assert predictor.verify()


@pytest.mark.parametrize("kept", [0, 3])
def test_wrong_prediction_gives_a_nan_gradient_and_disables_prediction(kept: int) -> None:
    notices: list[str] = []
    predictor, batch = DenominatorPredictor(notices.append), make_batch(0)
    predictor.count_on_host(batch, batch)
    for _ in range(5):
        predictor.weigh(loss_over(batch["labels"]), batch)
    fewer = batch["labels"].masked_fill(batch["labels"] > kept, -100)
    loss = loss_over(fewer)
    predictor.weigh(loss, batch)
    assert torch.autograd.grad(loss, SCORES)[0].isnan().all()
    assert not predictor.verify()
    assert len(notices) == 1 and f"over {2 * kept} targets where its batch indicated 14" in notices[0]
    assert predictor.weigh(loss_over(fewer), batch) == 2 * kept
