"""Train a small ResNet on Fashion-MNIST, and measure accuracy on the 10,000 test images.

The network has a stride-2 stem and three residual blocks (He et al., "Deep Residual Learning for Image Recognition",
CVPR 2016). It uses GroupNorm, because BatchNorm statistics would differ between workers. Fashion-MNIST (Xiao, Rasul and
Vollgraf, 2017) comes from Debian's `dataset-fashion-mnist`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional as F

from trainingkit.data.batch import Batch
from trainingkit.data.files import DataFile, digest_files
from trainingkit.data.images.idx import find_idx, read_idx
from trainingkit.data.order import SampleOrder
from trainingkit_lab.bench.tasks import TASKS, Metric, Task, debian_folder

PACKAGE, FOLDER = "dataset-fashion-mnist", "/usr/share/datasets/fashion-mnist"
LICENSE = "MIT (Expat)"
CLASSES = 10
GROUPS = 8
EVAL_BATCH = 500
MEAN, STD = 0.286, 0.353
"""The pixel statistics of the training images, on a scale from 0 to 1."""


@TASKS.register("resnet")
class ResnetTask(Task):
    """Settings of the residual network."""

    title: ClassVar[str] = "ResNet on Fashion-MNIST"
    metric: ClassVar[Metric] = "accuracy"

    steps: int = Field(default=400, ge=1, description="steps of a run")
    batch_size: int = Field(default=32, ge=1, description="images of one worker in one step")
    lr: float = Field(default=4e-3, gt=0, description="peak learning rate of AdamW")
    muon_lr: float = Field(default=2e-2, gt=0, description="peak learning rate of Muon's matrices")
    warmup_steps: int = Field(default=20, ge=0, description="steps of linear warm-up")
    weight_decay: float = Field(default=0.05, ge=0, description="weight decay of matrices")
    width: int = Field(default=24, ge=GROUPS, multiple_of=GROUPS, description="channels of the first block")

    def open(self, cache: Path) -> LoadedResnet:
        """Load the images, downloading them if needed. Raise DataError if they are unavailable or corrupt."""
        return LoadedResnet(self, debian_folder(PACKAGE, FOLDER, cache))


class LoadedResnet:
    """Provides the model, batches and evaluation of the image classification task."""

    def __init__(self, task: ResnetTask, folder: Path) -> None:
        self._task = task
        self._train = _load_split(folder, "train")
        self._test = _load_split(folder, "t10k")
        files = [DataFile(path.name, path, path.stat().st_size) for path in sorted(folder.glob("*-ubyte*"))]
        self.facts: dict[str, Any] = {
            "name": "Fashion-MNIST",
            "package": PACKAGE,
            "licence": LICENSE,
            "sha256": digest_files(files),
            "train_samples": len(self._train[1]),
            "test_samples": len(self._test[1]),
        }

    def build(self, seed: int) -> nn.Module:
        """Initialize the network from the seed."""
        torch.manual_seed(seed)
        return SmallResnet(self._task.width)

    def batch(self, number: int, seed: int) -> Batch:
        """Return fp32 `pixels` of shape [batch_size, 1, 28, 28] and int64 `labels` of shape [batch_size]."""
        size = self._task.batch_size
        rows = SampleOrder(len(self._train[1]), seed).indices(number * size, size)
        return _make_batch(self._train, rows)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the cross-entropy."""
        return F.cross_entropy(model(batch["pixels"]), batch["labels"])

    def held_out(self, rows: np.ndarray) -> Batch:
        """Return the test images at the given indices."""
        return _make_batch(self._test, rows)

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> float:
        """Return the test accuracy in percent."""
        correct = 0
        for rows in np.array_split(np.arange(len(self._test[1])), -(-len(self._test[1]) // EVAL_BATCH)):
            batch = _make_batch(self._test, rows)
            correct += int((model(batch["pixels"]).argmax(dim=1) == batch["labels"]).sum())
        return 100.0 * correct / len(self._test[1])

    @torch.no_grad()
    def validation_loss(self, model: nn.Module, samples: int) -> float:
        """Return the cross-entropy of the first test images."""
        parts = np.array_split(np.arange(samples), -(-samples // EVAL_BATCH))
        return sum(float(self.loss(model, self.held_out(rows))) * len(rows) for rows in parts) / samples


class SmallResnet(nn.Module):
    """A stem, residual blocks with 1, 2 and 4 times `width` channels, global average pooling and a linear head."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(1, width, 5, stride=2, padding=2, bias=False), nn.GroupNorm(GROUPS, width))
        self.blocks = nn.Sequential(
            _Block(width, width, 1), _Block(width, 2 * width, 2), _Block(2 * width, 4 * width, 2)
        )
        self.head = nn.Linear(4 * width, CLASSES)

    def forward(self, pixels: Tensor) -> Tensor:
        """Map images of shape [n, 1, 28, 28] to logits of shape [n, 10]."""
        return self.head(self.blocks(F.relu(self.stem(pixels))).mean(dim=(2, 3)))


class _Block(nn.Module):
    """A residual block with two convolutions, and a 1x1 convolution as the shortcut if the shape changes."""

    def __init__(self, into: int, out: int, stride: int) -> None:
        super().__init__()
        self.first = nn.Conv2d(into, out, 3, stride=stride, padding=1, bias=False)
        self.first_norm = nn.GroupNorm(GROUPS, out)
        self.second = nn.Conv2d(out, out, 3, padding=1, bias=False)
        self.second_norm = nn.GroupNorm(GROUPS, out)
        changes = stride != 1 or into != out
        self.shortcut = nn.Conv2d(into, out, 1, stride=stride, bias=False) if changes else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        """Map [n, into, h, w] to [n, out, h / stride, w / stride]."""
        inner = self.second_norm(self.second(F.relu(self.first_norm(self.first(x)))))
        return F.relu(inner + self.shortcut(x))


Split = tuple[np.ndarray, np.ndarray]


def _load_split(folder: Path, part: str) -> Split:
    """Load the uint8 images [n, 28, 28] and labels [n] of the split "train" or "t10k"."""
    names = ((f"{part}-images-idx3-ubyte", 3), (f"{part}-labels-idx1-ubyte", 1))
    images, labels = (read_idx(find_idx(folder, name) or folder / name, dimensions) for name, dimensions in names)
    return images, labels


def _make_batch(split: Split, indices: np.ndarray) -> Batch:
    images, labels = split
    pixels = torch.from_numpy(images[indices]).unsqueeze(1).float().div_(255).sub_(MEAN).div_(STD)
    return {"pixels": pixels, "labels": torch.from_numpy(labels[indices].astype(np.int64))}
