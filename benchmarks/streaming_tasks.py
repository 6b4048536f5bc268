"""The eight small tasks of `streaming.py`.

Weights and batches come from PyTorch's global generator, which the caller seeds. Lower metrics are better.
"""

from __future__ import annotations

import copy
import gzip
import itertools
import math
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy, mse_loss, normalize

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
WORDNET_NOUNS = Path("/usr/share/wordnet/data.noun")
MINILM = "sentence-transformers/all-MiniLM-L6-v2"


def _warmup_cosine(progress: float) -> float:
    return min(progress / 0.05, 0.5 + 0.5 * math.cos(math.pi * progress))


@dataclass(frozen=True)
class Task:
    """A model, and how to train and evaluate it.

    Attributes:
        loss: Draws one rank's batch, and returns the wrapped model's loss on it.
        schedule: Maps the completed fraction of the run to a factor on the learning rate.
    """

    model: nn.Module
    optimizer: torch.optim.Optimizer
    loss: Callable[[nn.Module], Tensor]
    metric: Callable[[], Tensor]
    steps: int
    max_norm: float | None = None
    schedule: Callable[[float], float] = _warmup_cosine
    after_step: Callable[[], None] = lambda: None


class _Denoiser(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(196, 256)
        self.time = nn.Linear(15, 256)
        self.block = _mlp(256, 256, 256)
        self.last = nn.Linear(256, 196)

    def forward(self, images: Tensor, angles: Tensor) -> Tensor:
        hidden = self.first(images)
        gain = 1 + self.time(torch.cos(angles * torch.arange(15.0)))
        return self.last(hidden + self.block(hidden * gain))


class _Towers(nn.Module):
    def __init__(self, build_tower: Callable[[], nn.Module], scale: float) -> None:
        super().__init__()
        self.query = build_tower()
        self.key = build_tower()
        self.scale = scale

    def forward(self, queries: Tensor, keys: Tensor) -> Tensor:
        return self.scale * normalize(self.query(queries)) @ normalize(self.key(keys)).T


class _LoraLinear(nn.Module):
    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base
        self.down = nn.Linear(base.in_features, 16, bias=False)
        self.up = nn.Linear(16, base.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.base(inputs) + 2 * self.up(self.down(inputs))


class _Lambda(nn.Module):
    def __init__(self, function: Callable[..., Tensor]) -> None:
        super().__init__()
        self.forward = function


def diffusion() -> Task:
    """Predict the noise in Fashion-MNIST images. The metric is the MSE of the weights' moving average."""
    model = _Denoiser()
    average = copy.deepcopy(model).requires_grad_(False)

    def loss(model: nn.Module, count: int = 64, split: str = "train") -> Tensor:
        images, _ = _sample(count, *_read_fashion(split))
        angles = torch.rand(count, 1) * math.pi / 2
        noise = torch.randn_like(images)
        return mse_loss(model(angles.cos() * images + angles.sin() * noise, angles), noise)

    def update_average() -> None:
        for averaged, weight in zip(average.parameters(), model.parameters(), strict=True):
            averaged.lerp_(weight.detach(), 0.03)

    def metric() -> Tensor:
        return loss(average, 4000, "t10k")

    return Task(model, _adamw(model, 3e-3), loss, metric, steps=400, max_norm=1.0, after_step=update_average)


def convnet() -> Task:
    """Classify Fashion-MNIST with BatchNorm and SGD. The metric is the error in percent."""
    model = nn.Sequential(nn.Unflatten(1, (1, 14, 14)))
    for before, after in itertools.pairwise((1, 16, 64, 128)):
        model.extend([nn.Conv2d(before, after, 3, stride=2, padding=1, bias=False), nn.BatchNorm2d(after), nn.ReLU()])
    model.extend([nn.Flatten(), nn.Linear(512, 10)])
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=5e-4, fused=True)
    loss = _classification_loss(32, *_read_fashion("train"))
    images, labels = _read_fashion("t10k")

    def step_decay(progress: float) -> float:
        return 0.1 ** sum(progress > milestone for milestone in (0.6, 0.85))

    return Task(model, optimizer, loss, lambda: _error_percent(model(images), labels), steps=300, schedule=step_decay)


def contrastive() -> Task:
    """Match the halves of Fashion-MNIST images. The metric is the retrieval error among 1,000, in percent."""
    model = _Towers(lambda: _mlp(98, 256, 96), scale=20)

    def loss(model: nn.Module) -> Tensor:
        images, _ = _sample(64, *_read_fashion("train"))
        return cross_entropy(model(*images.chunk(2, dim=1)), torch.arange(64))

    def metric() -> Tensor:
        images, _ = _read_fashion("t10k")
        scores = torch.cat([model(*group.chunk(2, dim=1)) for group in images.split(1000)])
        return _error_percent(scores, torch.arange(len(images)) % 1000)

    return Task(model, _adamw(model, 5e-3), loss, metric, steps=300)


def wide() -> Task:
    """Memorize 4,000 random facts with an MLP of width 768. The metric is the training error in percent."""
    keys = _seeded_normal(4000, 768, seed=9)
    labels = _seeded_normal(4000, 768, seed=10).argmax(1)
    model = _mlp(768, 768, 768)
    loss = _classification_loss(64, keys, labels)
    return Task(model, _adamw(model, 3e-3), loss, lambda: _error_percent(model(keys), labels), steps=150, max_norm=1.0)


def lstm() -> Task:
    """Predict the next word of WordNet's definitions, with SGD. The metric is the perplexity."""
    held_out, training = _read_common_words(500).unfold(0, 9, 8).tensor_split([1500])
    states = _Lambda(lambda outputs: outputs[0])
    model = nn.Sequential(_embedding(500, 96), nn.LSTM(96, 96, batch_first=True), states, nn.Linear(96, 500))
    optimizer = torch.optim.SGD(model.parameters(), 20.0)

    def loss(model: nn.Module, words: Tensor | None = None) -> Tensor:
        if words is None:
            (words,) = _sample(16, training)
        return cross_entropy(model(words[:, :-1]).flatten(0, 1), words[:, 1:].flatten())

    return Task(model, optimizer, loss, lambda: loss(model, held_out).exp(), steps=300, max_norm=0.25)


def field() -> Task:
    """Fit a sum of plane waves from Fourier features. The metric is the RMSE in percent of the signal."""
    waves = 12 * _seeded_normal(2, 32, seed=5)
    frequencies = 8 * _seeded_normal(2, 64, seed=6)
    model = _mlp(128, 128, 128, 1)

    def loss(model: nn.Module, count: int = 128) -> Tensor:
        points = torch.rand(count, 2)
        heights = torch.sin(points @ waves + torch.arange(32)).sum(1, keepdim=True) / 4
        phases = points @ frequencies
        return mse_loss(model(torch.cat([phases.sin(), phases.cos()], 1)), heights)

    return Task(model, _adamw(model, 1e-2), loss, lambda: 100 * loss(model, 5000).sqrt(), steps=400)


def towers() -> Task:
    """Retrieve the 30 items that each of 1,500 users likes. The metric is the percentage of the top 10 that miss."""
    ids = torch.arange(1500)
    affinity = _seeded_normal(1500, 8, seed=7) @ normalize(_seeded_normal(1500, 8, seed=8)).T
    liked = affinity.topk(30).indices
    model = _Towers(lambda: nn.Sequential(_embedding(1500, 64), _mlp(64, 64, 64)), scale=10)

    def loss(model: nn.Module) -> Tensor:
        users = torch.multinomial(1 / (ids + 10.0), 128, replacement=True)
        items = liked[users, torch.randint(30, (128,))]
        return cross_entropy(model(users, items), torch.arange(128))

    def metric() -> Tensor:
        retrieved = model(ids, ids).topk(10).indices
        return 100 * (retrieved[:, :, None] != liked[:, None]).all(2).float().mean()

    return Task(model, _adamw(model, 1e-2), loss, metric, steps=400)


def lora() -> Task:
    """Classify WordNet's definitions with adapters on two pretrained layers of MiniLM. The metric is the loss."""
    pretrained, embedded, topics = _load_minilm()
    encoder = copy.deepcopy(pretrained)
    for name, module in list(encoder.named_modules()):
        if isinstance(module, nn.Linear):
            encoder.set_submodule(name, _LoraLinear(module))
    model = nn.Sequential(encoder, _Lambda(lambda outputs: outputs[0].mean(1)), nn.Linear(384, 26))
    loss = _classification_loss(8, embedded[500:], topics[500:])

    def metric() -> Tensor:
        return cross_entropy(model(embedded[:500]), topics[:500])

    return Task(model, _adamw(model, 2e-3), loss, metric, steps=100, max_norm=1.0)


TASKS = {build.__name__: build for build in (diffusion, convnet, contrastive, wide, lstm, field, towers, lora)}
DATA = dict.fromkeys(("diffusion", "convnet", "contrastive"), FASHION_MNIST)
DATA |= dict.fromkeys(("lstm", "lora"), WORDNET_NOUNS)


def _mlp(*widths: int) -> nn.Module:
    layers: list[nn.Module] = []
    for before, after in itertools.pairwise(widths):
        layers += [nn.Linear(before, after), nn.GELU()]
    return nn.Sequential(*layers[:-1])


def _embedding(rows: int, width: int) -> nn.Module:
    return nn.Embedding.from_pretrained(0.1 * torch.randn(rows, width), freeze=False)


def _adamw(model: nn.Module, lr: float) -> torch.optim.Optimizer:
    return torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], lr, fused=True)


def _seeded_normal(*shape: int, seed: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def _sample(count: int, *columns: Tensor) -> list[Tensor]:
    rows = torch.randint(len(columns[0]), (count,))
    return [column[rows] for column in columns]


def _classification_loss(batch_size: int, inputs: Tensor, labels: Tensor) -> Callable[[nn.Module], Tensor]:
    def loss(model: nn.Module) -> Tensor:
        batch, targets = _sample(batch_size, inputs, labels)
        return cross_entropy(model(batch), targets)

    return loss


def _error_percent(logits: Tensor, labels: Tensor) -> Tensor:
    return 100 * (logits.argmax(1) != labels).float().mean()


@cache
def _read_fashion(split: str) -> tuple[Tensor, Tensor]:
    """Return flattened images of 14 x 14 pixels between -1 and 1, and their labels."""

    def read(name: str, header: int, size: int) -> Tensor:
        with gzip.open(FASHION_MNIST / f"{split}-{name}-ubyte.gz") as file:
            return torch.frombuffer(bytearray(file.read(header + size)), dtype=torch.uint8, offset=header)

    count = 30000 if split == "train" else 3000
    images = read("images-idx3", header=16, size=count * 28 * 28).view(count, 1, 28, 28)
    labels = read("labels-idx1", header=8, size=count)
    return avg_pool2d(images.float(), 2).flatten(1) / 127.5 - 1, labels.long()


def _read_definitions() -> tuple[list[str], Tensor]:
    """Return WordNet's shuffled definitions of nouns, and their topics from 0 to 25."""
    lines = [line for line in WORDNET_NOUNS.read_text().splitlines() if not line.startswith(" ")]
    lines = [lines[index] for index in _seeded_normal(len(lines), seed=0).argsort().tolist()]
    topics = torch.tensor([int(line.split()[1]) - 3 for line in lines])
    return [line.split("| ")[1].strip() for line in lines], topics


@cache
def _read_common_words(vocabulary: int) -> Tensor:
    definitions, _ = _read_definitions()
    words = re.findall("[a-z]+", " ".join(definitions).lower())
    ids = {word: index for index, (word, _) in enumerate(Counter(words).most_common(vocabulary))}
    return torch.tensor([ids[word] for word in words if word in ids])


@cache
def _load_minilm(count: int = 6000) -> tuple[nn.Module, Tensor, Tensor]:
    """Return the frozen encoder, its inputs for the first ten tokens of `count` definitions, and their topics."""
    from transformers import AutoModel, AutoTokenizer, logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    definitions, topics = _read_definitions()
    tokenizer = AutoTokenizer.from_pretrained(MINILM)
    tokens = tokenizer(definitions[:count], max_length=10, truncation=True, padding=True, return_tensors="pt")
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    with torch.random.fork_rng(devices=[]):  # The adapters must not depend on whether this call is cached.
        bert = AutoModel.from_pretrained(MINILM, num_hidden_layers=2, **no_dropout).requires_grad_(False)
    return bert.encoder, bert.embeddings(tokens.input_ids), topics[:count]
