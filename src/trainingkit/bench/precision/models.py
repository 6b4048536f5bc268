"""The two models of the precision benchmark, which train on the frontier benchmark's data."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from trainingkit.bench.suite.frontier.tasks import Job
from trainingkit.bench.suite.frontier.tasks.decoder import DecoderTask
from trainingkit.bench.suite.frontier.tasks.downloads import debian_folder
from trainingkit.bench.suite.frontier.tasks.resnet import CLASSES, FOLDER, PACKAGE, ResnetJob, ResnetTask
from trainingkit.data.batch import Batch

HELD_OUT = 10_000
"""The number of validation images."""


def decoder(scale: str, cache: Path) -> Job:
    """Create the job that trains a 0.84M-parameter byte decoder on Python's standard library."""
    small = {"layers": 1, "hidden": 32, "feed_forward": 64, "seq_len": 16, "eval_windows": 8}
    return DecoderTask(**(small if scale == "tiny" else {})).open(cache)


def vit(scale: str, cache: Path) -> Job:
    """Create the job that trains a vision transformer on Fashion-MNIST."""
    return VitJob(scale, debian_folder(PACKAGE, FOLDER, cache))


class VitJob(ResnetJob):
    """Trains a transformers ViT with 0.2M parameters and 17 positions instead of the ResNet.

    Weight initialization is scaled to the model's width. The default of 0.02 suits a width of 2500. With it, a 240-step
    run would end while the loss is still falling fast, where noise dominates the comparison.
    """

    def __init__(self, scale: str, folder: Path) -> None:
        super().__init__(ResnetTask(batch_size=4 if scale == "tiny" else 32), folder)
        self._sizes = {"hidden_size": 64, "intermediate_size": 256, "num_hidden_layers": 4, "num_attention_heads": 4}
        if scale == "tiny":
            self._sizes = {name: 1 if "layers" in name else size // 4 for name, size in self._sizes.items()}
        self._spread = self._sizes["hidden_size"] ** -0.5

    def build(self, seed: int) -> nn.Module:
        """Create the model from a seed."""
        from transformers import ViTConfig, ViTForImageClassification

        torch.manual_seed(seed)
        config = ViTConfig(
            image_size=28,
            patch_size=7,
            num_channels=1,
            num_labels=CLASSES,
            initializer_range=self._spread,
            **self._sizes,
        )
        return ViTForImageClassification(config)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the cross-entropy of a batch."""
        return cross_entropy(model(pixel_values=batch["pixels"]).logits, batch["labels"])

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> float:
        """Return the cross-entropy on the validation images."""
        parts = np.array_split(np.arange(HELD_OUT), 20)
        return sum(float(self.loss(model, self.held_out(rows))) * len(rows) for rows in parts) / HELD_OUT


MODELS = {"decoder": decoder, "vit": vit}
