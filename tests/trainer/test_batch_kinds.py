"""Batches of every kind are moved and counted alike, and an evaluation does not depend on how samples are batched."""

from __future__ import annotations

from collections import OrderedDict, UserDict, namedtuple
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace
from typing import Any

import attrs
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pack_sequence
from transformers import BatchEncoding

from trainingkit.core.datainfo import DataInfo
from trainingkit.precision.compute import ComputePrecision
from trainingkit.trainer.batch import count_samples, count_tokens, to_device
from trainingkit.trainer.evaluate import evaluate

CPU = torch.device("cpu")
FP32 = ComputePrecision("fp32", CPU)
META = torch.device("meta")
"""Stands for a card: a tensor that is not moved is found."""
IDS = torch.arange(12).view(3, 4)
LABELS = torch.tensor([[1, 2, -100, -100], [1, 2, 3, -100], [1, 2, 3, 4]])

Named = namedtuple("Named", ["ids", "labels"])


@dataclass(frozen=True, slots=True)
class FrozenDataclassBatch:
    ids: torch.Tensor
    labels: torch.Tensor
    name: str = "kept"


@attrs.frozen
class AttrsBatch:
    ids: torch.Tensor
    labels: torch.Tensor


class CustomBatch:
    """A custom batch class, as in PyTorch's documentation on pinned memory."""

    def __init__(self, ids: torch.Tensor, labels: torch.Tensor) -> None:
        self.ids, self.labels = ids, labels


class InPlace(CustomBatch):
    """Moves its tensors in place in `to`, which returns None."""

    def to(self, device: torch.device) -> None:
        self.ids, self.labels = self.ids.to(device), self.labels.to(device)


def make_mapping_batch(kind: Any) -> Any:
    return kind({"ids": IDS, "labels": LABELS})


KINDS = {
    "dict": make_mapping_batch(dict),
    "OrderedDict": make_mapping_batch(OrderedDict),
    "UserDict": make_mapping_batch(UserDict),
    "BatchEncoding": make_mapping_batch(BatchEncoding),
    "read-only": make_mapping_batch(MappingProxyType),
    "namedtuple": Named(IDS, LABELS),
    "dataclass": FrozenDataclassBatch(IDS, LABELS),
    "attrs": AttrsBatch(IDS, LABELS),
    "namespace": SimpleNamespace(ids=IDS, labels=LABELS),
    "own class": CustomBatch(IDS, LABELS),
    "own .to": InPlace(IDS, LABELS),
    "tuple": (IDS, LABELS),
    "nested": {"text": UserDict({"ids": IDS, "labels": LABELS}), "names": ["a", "b", "c"]},
    "nested encoding": BatchEncoding({"inner": {"ids": IDS}, "labels": LABELS}),
}


def tensors(batch: Any) -> list[torch.Tensor]:
    """Collect the tensors of a batch of any container type, recursively."""
    if isinstance(batch, torch.Tensor):
        return [batch]
    held = getattr(batch, "__dict__", None) if not hasattr(batch, "keys") else dict(batch)
    if held is None and hasattr(batch, "ids"):
        held = {"ids": batch.ids, "labels": batch.labels}
    parts = held.values() if held else batch if isinstance(batch, (tuple, list)) else ()
    return [found for part in parts for found in tensors(part)]


@pytest.mark.parametrize("kind", KINDS)
def test_batch_containers_are_moved_and_counted(kind: str) -> None:
    batch = KINDS[kind]
    moved = to_device(batch, META)
    assert type(moved) is (dict if kind == "read-only" else type(batch))
    assert len(tensors(moved)) == 2 and all(found.device == META for found in tensors(moved))
    assert len(tensors(batch)) == 2 and not any(found.is_meta for found in tensors(batch)), "the loader's own stays"
    assert (count_samples(batch), count_tokens(batch)) == (3, 9)


def test_packed_sequences_and_nested_batches_are_supported() -> None:
    packed = to_device(pack_sequence([torch.ones(3), torch.ones(2)]), META)
    assert packed.data.device == META and packed.batch_sizes.device.type == "cpu", "its own `.to` knows better"
    pictures = ([torch.ones(3, 8, 8), torch.ones(3, 9, 8)], [{"box": torch.ones(1, 4)}, {"box": torch.ones(2, 4)}])
    assert count_samples(pictures) == 2, "a list holds one thing a sample"
    assert count_samples(((torch.ones(5, 2), torch.ones(5, 3)), torch.ones(5))) == 5
    assert count_tokens((torch.ones(5, 2), torch.tensor([1, 0, -100, 2, 1]))) == 4
    assert to_device("text", META) == "text" and to_device(None, META) is None


class Words(nn.Module):
    """Predicts the next token if `shifts`, or else the same one. Its unused layer `frozen` starts in eval mode."""

    def __init__(self, shifts: bool, ignored: int = -100) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.ignored = ignored
        self.layers = nn.Sequential(nn.Embedding(9, 8), nn.Linear(8, 9))
        self.frozen = nn.BatchNorm1d(2).eval()
        self.shifts = shifts

    def forward(self, ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        logits = self.layers(ids)
        said, meant = (logits[:, :-1], labels[:, 1:]) if self.shifts else (logits, labels)
        loss = cross_entropy(said.flatten(0, 1), meant.flatten().long(), ignore_index=self.ignored)
        return {"loss": loss, "logits": logits}


def evaluate_in_batches(model: nn.Module, sizes: list[int]) -> tuple[dict[str, float], int]:
    """Evaluate the model on ten rows with 1 to 6 labels, in batches of these sizes."""
    ids = torch.randint(9, (10, 6), generator=torch.Generator().manual_seed(4))
    labels = ids.masked_fill(torch.arange(6) > torch.arange(10).view(-1, 1) % 6, -100)
    parts = zip(ids.split(sizes), labels.split(sizes), strict=True)
    batches = [BatchEncoding({"ids": a, "labels": b}) for a, b in parts]
    return evaluate(model, batches, info=None, group=None, compute=FP32, device=CPU)


@pytest.mark.parametrize("shifts", [True, False])
def test_evaluation_is_independent_of_batching(shifts: bool) -> None:
    model = Words(shifts)
    whole, samples = evaluate_in_batches(model, [10])
    assert samples == 10
    for sizes in ([1] * 10, [4, 4, 2], [9, 1]):
        found, samples = evaluate_in_batches(model, sizes)
        assert samples == 10 and found["loss"] == pytest.approx(whole["loss"], rel=1e-5)
    assert model.training and not model.frozen.training


def test_evaluation_accepts_other_ignore_indices_and_label_dtypes() -> None:
    """The labels have another integer dtype, and mark ignored tokens with a value other than -100."""
    labels = torch.tensor([[1, 2, -1], [3, -1, -1]], dtype=torch.int32)
    batch = {"ids": labels.clamp(0), "labels": labels}
    model = Words(False, ignored=-1)
    found, _ = evaluate(model, [batch], info=None, group=None, compute=FP32, device=CPU)
    assert found["loss"] == pytest.approx(float(model(**batch)["loss"].detach()), rel=1e-6)


def test_evaluation_halves_a_batch_after_a_failed_cpu_allocation() -> None:
    def loss(model: nn.Module, batch: Any) -> Any:
        """Run the model, but run out of memory on batches of more than two rows."""
        torch.empty(1 << 60 if len(batch["ids"]) > 2 else 0, dtype=torch.uint8)
        return model(**batch)

    model, ids = Words(False), torch.randint(9, (7, 6))
    batch, info = {"ids": ids, "labels": ids}, DataInfo("words", "custom", "", "", 7, 7)
    found, samples = evaluate(model, [batch], loss_fn=loss, info=info, group=None, compute=FP32, device=CPU)
    assert samples == 7 and found["loss"] == pytest.approx(model(**batch)["loss"].item(), rel=1e-5)
