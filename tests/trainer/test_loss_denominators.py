"""Batches are weighted by their number of targets even when neither the graph nor the logits reveal it."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from trainingkit.data.batch import collate
from trainingkit.models.masking import MaskInputs
from trainingkit.precision.compute import ComputePrecision
from trainingkit.trainer.evaluate import evaluate
from trainingkit.trainer.loss import loss_weight

CPU = torch.device("cpu")
LENGTHS = (2, 3, 40, 2, 9, 30)


class LossOnly(nn.Module):
    """Returns a bare loss tensor without logits, with the labels shifted by `shift`."""

    def __init__(self, shift: int) -> None:
        super().__init__()
        self.scores, self.shift = nn.Embedding(32, 32), shift

    def forward(self, input_ids, labels, attention_mask=None):
        scores = self.scores(input_ids[:, : input_ids.shape[1] - self.shift])
        return cross_entropy(scores.flatten(0, 1), labels[:, self.shift :].flatten())


def batches(size: int) -> list[dict[str, torch.Tensor]]:
    draw = torch.Generator().manual_seed(0)
    rows = [torch.randint(1, 31, (length,), generator=draw).numpy() for length in LENGTHS]
    samples = [{"input_ids": ids, "labels": ids, "attention_mask": ids * 0 + 1} for ids in rows]
    return [collate(samples[start : start + size]) for start in range(0, len(rows), size)]


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("size", [1, 2, 4])
def test_evaluation_equals_the_loss_of_one_large_batch(masked: bool, size: int) -> None:
    torch.manual_seed(0)
    model = LossOnly(shift=0 if masked else 1).eval()
    if masked:
        model.register_forward_pre_hook(MaskInputs(31, 31), with_kwargs=True)
    metrics, _ = evaluate(
        model, batches(size), info=None, group=None, compute=ComputePrecision("fp32", CPU), device=CPU
    )
    assert metrics["loss"] == pytest.approx(model(**batches(len(LENGTHS))[0]).item(), rel=1e-6)


def test_mlm_masking_hook_skips_padding() -> None:
    (batch,) = batches(len(LENGTHS))
    _, masked = MaskInputs(31, 31)(nn.Identity(), (), batch | {"labels": batch["input_ids"]})
    assert (masked["labels"] != -100).sum(1).tolist() == [1, 1, 6, 1, 1, 4] and not (masked["labels"] == 0).any()


def test_loss_weight_is_unchanged_by_postprocessing_the_loss() -> None:
    (batch,) = batches(len(LENGTHS))
    loss = LossOnly(shift=1)(**batch)
    assert loss_weight(loss.abs(), batch) == loss_weight(loss, batch) == sum(LENGTHS) - len(LENGTHS)
