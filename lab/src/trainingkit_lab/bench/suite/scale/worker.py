"""The model of `bench scale`, and what its hosts import before they are forked (see `netlab.preload`)."""

from __future__ import annotations

import importlib
import socket
import time

import torch
from torch import nn

from trainingkit.codec import Codec
from trainingkit.core.datainfo import DataInfo
from trainingkit.launch.workers.fork_server import TRANSFORMERS_MODULES, WORKER_MODULE, import_without_cuda
from trainingkit.models.registry import MODELS, ModelSection


class WaitingSection(ModelSection):
    """Settings of a `WaitingModel`. As a registered kind, it needs no `join --allow-code`."""

    shapes: list[list[int]]
    sample_s: float
    slowdowns: dict[str, float]
    pretrained: bool = False

    def is_pretrained(self) -> bool:
        """Return whether the model stands in for a pretrained one, for which "auto" has other rules."""
        return self.pretrained

    def build(self, info: DataInfo) -> nn.Module:
        """Build the model with this host's speed."""
        return WaitingModel(self.shapes, self.sample_s * self.slowdowns.get(socket.gethostname(), 1.0))

    def parameter_count(self, info: DataInfo) -> int:
        """Count the elements of the three matrices."""
        return sum(rows * columns for rows, columns in self.shapes)


class WaitingModel(nn.Module):
    """An MLP that predicts a sample's last token. In training, its forward pass lasts `sample_s` per sample."""

    def __init__(self, shapes: list[list[int]], sample_s: float) -> None:
        super().__init__()
        (vocabulary, embedding), (width, inputs), _ = shapes
        self.embedding = nn.Embedding(vocabulary, embedding)
        self.hidden = nn.Linear(inputs, width, bias=False)
        self.head = nn.Linear(width, vocabulary, bias=False)
        self.sample_s = sample_s

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        """Return the mean loss."""
        due_s = time.monotonic() + len(input_ids) * self.sample_s
        features = nn.functional.gelu(self.hidden(self.embedding(input_ids[:, :-1]).flatten(1)))
        loss = nn.functional.cross_entropy(self.head(features), labels[:, -1])
        if self.training:
            time.sleep(max(0.0, due_s - time.monotonic()))
        return loss


def preload(*codecs: str) -> None:
    """Register the model, import what `train` and `join` import, and compile the kernels of `codecs`."""
    MODELS.register("waiting")(WaitingSection)
    import_without_cuda([*TRANSFORMERS_MODULES, "peft", WORKER_MODULE])
    torch.optim.SGD([torch.zeros(1)])  # the first optimizer imports the compiler
    for module in ("cli.join", "launch.start", "launch.hosts.roles", "launch.hosts.open_run", "trainer.trainer"):
        importlib.import_module(f"trainingkit.{module}")
    for codec in codecs:
        Codec(codec).warm()
