"""A ResNet that `pretrain` builds gets its BatchNorm statistics from whole batches, in any layout and at any speeds."""

from __future__ import annotations

import json
import os
import statistics
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from PIL import Image

import trainingkit
from ranks import Context, Pool
from support.clocks import shifted_step_clock
from trainingkit.trainer.tuning import compiled_forward

FIXED = ["run.tune=false", "run.threads=1", "run.log_every=0", "eval.every=0", "precision.compute=fp32"]
IMAGE_S = 100.0
"""Seconds on a shifted clock, against which the load of the test machine is negligible."""


def write_images(folder: Path, train: int, validation: int) -> Path:
    """Write noisy pictures of eight overlapping colors. Most of their variance lies between the pictures."""
    generator = np.random.default_rng(0)
    colors = generator.uniform(70, 190, (8, 3))
    for number in range(train + validation):
        pixels = colors[number % 8] + generator.normal(0, 12, 3) + generator.normal(0, 20, (32, 32, 3))
        path = folder / ("train" if number < train else "validation") / f"class{number % 8}" / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(path)
    return folder


class StemStatistics(trainingkit.Callback):
    """Keeps the buffers of the first BatchNorm, whose input does not depend on how micro-batches are normalized."""

    def __init__(self) -> None:
        self.buffers: dict[str, torch.Tensor] = {}

    def on_train_end(self, kit: Any, status: Any) -> None:
        for name, buffer in kit.model.named_buffers():
            if "embedder.normalization" in name:
                self.buffers[name.rpartition(".")[2]] = buffer.cpu().clone()


def stem_statistics(_context: Context, settings: list[str]) -> dict[str, torch.Tensor]:
    stem = StemStatistics()
    with mock.patch.object(compiled_forward, "BACKEND", "aot_eager"):
        trainingkit.Trainer("pretrain", settings, callbacks=[stem]).fit()
    return stem.buffers


@pytest.mark.long
@pytest.mark.parametrize(
    "layout",
    [
        "balance=[1,15]",
        "balance=[1,3] batch.size=4 parallel.recompute=full",
        "parallel.shard=2 batch.size=4",
        "parallel.pipeline=2",
        pytest.param("batch.size=4 run.compile=on parallel.recompute=full", marks=pytest.mark.slow),
        pytest.param("balance=[1,3] batch.size=4 run.device=cuda", marks=pytest.mark.gpu(2, simulated=True)),
    ],
)
def test_statistics_equal_those_of_one_process(pool: Pool, tmp_path: Path, layout: str) -> None:
    """The last stage of this ResNet sees one pixel per image, so a micro-batch of one image would fail."""
    shape = {"layer_type": "basic", "embedding_size": 8, "hidden_sizes": [8, 8, 8, 8], "depths": [1, 1, 1, 1]}
    (tmp_path / "resnet.json").write_text(json.dumps({"model_type": "resnet"} | shape))
    common = [*FIXED, f"data.path={write_images(tmp_path / 'images', 64, 16)}", f"model.path={tmp_path}/resnet.json"]
    common += ["run.steps=3", "batch.global=16", "optimizer.lr=1e-9", "optimizer.muon_lr=1e-9", "sync.codec=none"]
    (expected,) = pool.run(stem_statistics, 1, [*common, f"run.folder={tmp_path / 'alone'}"])
    found = pool.run(stem_statistics, 2, [*common, *layout.split(), f"run.folder={tmp_path / 'run'}"])
    assert expected["num_batches_tracked"] == 3
    torch.testing.assert_close(found[0], expected, rtol=1e-4, atol=1e-6)


class SlowWorker(trainingkit.Callback):
    """Lets each training image take `seconds` on the shifted clock, and counts the images."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.images = 0

    def elapsed_s(self) -> float:
        return self.images * self._seconds

    def on_train_start(self, kit: Any) -> None:
        first = next(each for each in kit.model.modules() if isinstance(each, torch.nn.Conv2d))
        first.register_forward_pre_hook(self._count)

    def _count(self, module: torch.nn.Module, args: tuple[torch.Tensor, ...]) -> None:
        self.images += len(args[0]) if module.training else 0


def train_at_speeds(context: Context, settings: list[str], slowdowns: tuple[int, int], cache: str) -> tuple[float, int]:
    """Return the validation accuracy and this rank's number of images. The cache knows no earlier speeds."""
    worker = SlowWorker(IMAGE_S * slowdowns[context.rank])
    with shifted_step_clock(worker.elapsed_s), mock.patch.dict(os.environ, XDG_CACHE_HOME=cache):
        result = trainingkit.Trainer("pretrain", settings, callbacks=[worker]).fit()
    return result.metrics["accuracy"], worker.images


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_accuracy_with_a_ten_times_slower_worker_is_within_a_point(pool: Pool, tmp_path: Path) -> None:
    """Run it with `-s` to see the accuracies."""
    common = [*FIXED, f"data.path={write_images(tmp_path / 'images', 1280, 1600)}", "pretrain.size=100k"]
    common += ["run.epochs=3", "batch.global=64", "sync.codec=none"]
    means = {}
    for slowdowns in ((1, 1), (10, 1), (1, 10)):
        accuracies = []
        for seed in range(3):
            folder = tmp_path / f"{slowdowns[0]}-{slowdowns[1]}-{seed}"
            settings = [*common, f"run.seed={seed}", f"run.folder={folder}"]
            (accuracy, first), (_, second) = pool.run(train_at_speeds, 2, settings, slowdowns, f"{folder}-cache")
            assert first / (first + second) == pytest.approx(slowdowns[1] / sum(slowdowns), abs=0.1)
            accuracies.append(accuracy)
        means[slowdowns] = statistics.mean(accuracies)
        print(f"slowdowns {slowdowns}: accuracy {means[slowdowns]:.4f}, from {accuracies}")
    assert means[1, 1] > 0.8
    assert means[10, 1] == pytest.approx(means[1, 1], abs=0.01)
    assert means[1, 10] == pytest.approx(means[1, 1], abs=0.01)
