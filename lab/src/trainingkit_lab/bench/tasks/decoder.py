"""Train a byte-level Llama-style decoder (0.84 M parameters) on Python's standard library, and measure held-out loss.

The embedding and the head are tied. Otherwise these bf16 tensors would be 7 % of this small model and dominate its
traffic, which they do not in a large model.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn

from trainingkit.core.section import choose
from trainingkit.data import SOURCES
from trainingkit.data.batch import Batch, gather
from trainingkit.data.contract import Corpus
from trainingkit.data.order import SampleOrder
from trainingkit.models import MODELS
from trainingkit_lab.bench.tasks import TASKS, Metric, Task

EVAL_BATCH = 64


@TASKS.register("decoder")
class DecoderTask(Task):
    """Settings of the decoder."""

    title: ClassVar[str] = "byte decoder on text"
    metric: ClassVar[Metric] = "loss"

    steps: int = Field(default=400, ge=1, description="steps of a run")
    batch_size: int = Field(default=2, ge=1, description="windows of one worker in one step")
    lr: float = Field(default=1e-3, gt=0, description="peak learning rate of AdamW")
    muon_lr: float = Field(default=2e-2, gt=0, description="peak learning rate of Muon's matrices")
    warmup_steps: int = Field(default=20, ge=0, description="steps of linear warm-up")
    weight_decay: float = Field(default=0.1, ge=0, description="weight decay of matrices")
    seq_len: int = Field(default=80, ge=2, description="bytes in a window")
    layers: int = Field(default=4, ge=1, description="blocks")
    hidden: int = Field(default=128, ge=8, description="width")
    feed_forward: int = Field(default=352, ge=8, description="width of the feed-forward part")
    eval_windows: int = Field(default=640, ge=1, description="held-out windows")

    def open(self, cache: Path) -> LoadedDecoder:
        """Open the standard library's source, which needs no download."""
        corpus: Corpus = choose(SOURCES, {"kind": "stdlib", "seq_len": self.seq_len}, field="data").open()
        return LoadedDecoder(self, corpus)


class LoadedDecoder:
    """Provides the model, batches and evaluation of the language modeling task."""

    def __init__(self, task: DecoderTask, corpus: Corpus) -> None:
        self._task = task
        self._corpus = corpus
        rows = SampleOrder(len(corpus.validation), seed=0).indices(0, task.eval_windows)
        self._held_out = np.array_split(rows, -(-len(rows) // EVAL_BATCH))
        self.facts: dict[str, Any] = corpus.info.summary()

    def build(self, seed: int) -> nn.Module:
        """Initialize the decoder from the seed."""
        torch.manual_seed(seed)
        task = self._task
        shape = {"layers": task.layers, "hidden": task.hidden, "feed_forward": task.feed_forward}
        section = choose(MODELS, {"kind": "llama", "tie_embeddings": True, **shape}, field="model")
        return section.build(self._corpus.info)

    def batch(self, number: int, seed: int) -> Batch:
        """Return int64 `input_ids` and `labels` of shape [batch_size, seq_len]."""
        size = self._task.batch_size
        return gather(self._corpus.train, SampleOrder(len(self._corpus.train), seed).indices(number * size, size))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the loss in nats per byte."""
        return model(**batch).loss

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> float:
        """Return the held-out loss in nats per byte."""
        sums = [float(self.loss(model, gather(self._corpus.validation, rows))) * len(rows) for rows in self._held_out]
        return sum(sums) / sum(len(rows) for rows in self._held_out)

    @torch.no_grad()
    def validation_loss(self, model: nn.Module, samples: int) -> float:
        """Return the loss of the first held-out windows."""
        return float(self.loss(model, gather(self._corpus.validation, np.concatenate(self._held_out)[:samples])))
