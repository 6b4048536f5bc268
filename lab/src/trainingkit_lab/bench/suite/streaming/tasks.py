"""The small DDP tasks of `bench streaming`.

Weights and batches come from PyTorch's global generator, which the caller seeds. Lower metrics are better.
"""

from __future__ import annotations

import copy
import gzip
import itertools
import math
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy, mse_loss, normalize, scaled_dot_product_attention

from trainingkit.optim.optimizers import MuonSection

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
WORDNET_NOUNS = Path("/usr/share/wordnet/data.noun")
GERMAN_QUOTATIONS = Path("/usr/share/games/fortunes/de/zitate")
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
PYTHIA = "EleutherAI/pythia-14m"


def _warmup_cosine(progress: float) -> float:
    return min(progress / 0.05, 0.5 + 0.5 * math.cos(math.pi * progress))


@dataclass(frozen=True)
class Task:
    """A model, and how to train and evaluate it.

    Attributes:
        loss: Draws one rank's batch, and returns the wrapped model's loss on it.
        schedule: Maps the completed fraction of the run to a factor on the learning rate.
        average: A moving average of the model, if the metric uses one.
    """

    model: nn.Module
    optimizer: torch.optim.Optimizer
    loss: Callable[[nn.Module], Tensor]
    metric: Callable[[], Tensor]
    steps: int
    max_norm: float | None = None
    schedule: Callable[[float], float] = _warmup_cosine
    after_step: Callable[[], None] = lambda: None
    average: nn.Module | None = None

    @property
    def saved_model(self) -> nn.Module:
        """The module that the script saves."""
        return self.model if self.average is None else self.average

    @torch.no_grad()
    def evaluate(self) -> float:
        """Return the metric, and leave the model in evaluation mode."""
        torch.default_generator.manual_seed(1)
        self.model.eval()
        return self.metric().item()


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


class _GptBlock(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.to_qkv = nn.Sequential(nn.LayerNorm(width, bias=False), _normal_linear(width, 3 * width, std=0.02))
        self.projection = _normal_linear(width, width, std=0.01)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width, bias=False),
            _normal_linear(width, 4 * width, std=0.02),
            nn.GELU(),
            _normal_linear(4 * width, width, std=0.01),
        )

    def forward(self, hidden: Tensor) -> Tensor:
        query, key, value = self.to_qkv(hidden).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.projection(attended.transpose(1, 2).flatten(2))
        return hidden + self.mlp(hidden)


class _Gpt(nn.Module):
    def __init__(self, vocabulary: int, positions: int, width: int) -> None:
        super().__init__()
        blocks = [_GptBlock(width), _GptBlock(width)]
        self.tokens = nn.Embedding.from_pretrained(0.02 * torch.randn(vocabulary, width), freeze=False)
        self.positions = nn.Parameter(0.02 * torch.randn(positions, width))
        self.layers = nn.Sequential(*blocks, nn.LayerNorm(width, bias=False))

    def forward(self, tokens: Tensor) -> Tensor:
        return self.layers(self.tokens(tokens) + self.positions) @ self.tokens.weight.T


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

    return Task(
        model, _adamw(model, 3e-3), loss, metric, steps=400, max_norm=1.0, after_step=update_average, average=average
    )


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

    loss = _language_loss(16, training)
    return Task(model, optimizer, loss, lambda: _next_token_loss(model, held_out).exp(), steps=300, max_norm=0.25)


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


def gpt() -> Task:
    """Learn WordNet's characters from scratch, with nanoGPT's optimizer and schedule. The metric is the loss."""
    definitions, _ = _read_definitions()
    held_out, training = _character_rows(definitions).tensor_split([512])
    return _character_task(_language_loss(16, training), held_out)


def pretrain() -> Task:
    """Train the model of `gpt` four times as long."""
    return replace(gpt(), steps=2000)


def muon() -> Task:
    """Train as `pretrain` does, but with the recipes' Muon."""
    task = pretrain()
    return replace(task, optimizer=MuonSection().build(task.model))


def _character_task(loss: Callable[[nn.Module], Tensor], held_out: Tensor) -> Task:
    model = _Gpt(vocabulary=96, positions=16, width=48)
    groups = [
        {"params": [weight for weight in model.parameters() if weight.dim() == 1], "weight_decay": 0.0},
        {"params": [weight for weight in model.parameters() if weight.dim() == 2], "weight_decay": 0.1},
    ]
    return Task(
        model,
        torch.optim.AdamW(groups, 3e-3, betas=(0.9, 0.95), fused=True),
        loss,
        lambda: _next_token_loss(model, held_out),
        steps=500,
        max_norm=1.0,
        schedule=lambda progress: min(progress / 0.1, 0.55 + 0.45 * math.cos(math.pi * progress)),
    )


def finetune() -> Task:
    """Fine-tune all weights of pythia-14m on WordNet's definitions. The metric is the loss."""
    pretrained, tokens = _load_pythia()
    held_out, _, training = tokens.unfold(0, 33, 32).tensor_split([96, 160])
    model = nn.Sequential(copy.deepcopy(pretrained), _Lambda(lambda outputs: outputs.logits)).train()
    return Task(
        model,
        torch.optim.AdamW(model.parameters(), 2e-4, weight_decay=0.0, fused=True),
        _language_loss(2, training),
        lambda: _next_token_loss(model, held_out),
        steps=160,
        max_norm=1.0,
        schedule=lambda progress: min(progress / 0.05, (1 - progress) / 0.95),
    )


def classes() -> Task:
    """Classify Fashion-MNIST with an MLP, where each rank has five of the ten classes. The metric is the loss."""
    images, labels = _read_fashion("train")
    losses = [_classification_loss(32, images[is_own], labels[is_own]) for is_own in (labels < 5, labels >= 5)]
    model = _mlp(196, 256, 128, 10)

    def metric() -> Tensor:
        held_out, targets = _read_fashion("t10k")
        return cross_entropy(model(held_out), targets)

    return Task(model, _adamw(model, 3e-3), _loss_by_rank(losses), metric, steps=500)


def languages() -> Task:
    """Train the model of `gpt`, where one rank reads English and the other German. The metric is the loss on both."""
    definitions, _ = _read_definitions()
    texts = [_character_rows(definitions), _character_rows(_read_quotations())]
    losses = [_language_loss(16, rows[512:]) for rows in texts]
    return _character_task(_loss_by_rank(losses), held_out=torch.cat([rows[:512] for rows in texts]))


_SHUFFLED = (diffusion, convnet, contrastive, wide, lstm, field, towers, lora, gpt, finetune)
TASKS = {build.__name__: build for build in (*_SHUFFLED, pretrain, muon, classes, languages)}
TASKS_BY_DATASET = {
    FASHION_MNIST: ("diffusion", "convnet", "contrastive", "classes"),
    WORDNET_NOUNS: ("lstm", "lora", "gpt", "pretrain", "muon", "finetune", "languages"),
    GERMAN_QUOTATIONS: ("languages",),
}


def _mlp(*widths: int) -> nn.Module:
    layers: list[nn.Module] = []
    for before, after in itertools.pairwise(widths):
        layers += [nn.Linear(before, after), nn.GELU()]
    return nn.Sequential(*layers[:-1])


def _normal_linear(inputs: int, outputs: int, *, std: float) -> nn.Module:
    layer = nn.Linear(inputs, outputs, bias=False)
    nn.init.normal_(layer.weight, std=std)
    return layer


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


def _next_token_loss(model: nn.Module, rows: Tensor) -> Tensor:
    return cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


def _language_loss(batch_size: int, rows: Tensor) -> Callable[[nn.Module], Tensor]:
    return lambda model: _next_token_loss(model, *_sample(batch_size, rows))


def _loss_by_rank(losses: Sequence[Callable[[nn.Module], Tensor]]) -> Callable[[nn.Module], Tensor]:
    def loss(model: nn.Module) -> Tensor:
        return losses[dist.get_rank()](model)

    return loss


def _character_rows(documents: Sequence[str]) -> Tensor:
    """Return rows of 17 tokens, one for each byte. All bytes beyond ASCII share the last token."""
    text = torch.frombuffer(bytearray("|".join(documents).encode()), dtype=torch.uint8)
    printable = (text.long() - ord(" ")).clamp(0, 95)
    return printable.unfold(0, 17, 16)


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


@cache
def _read_definitions() -> tuple[list[str], Tensor]:
    """Return WordNet's shuffled definitions of nouns, and their topics from 0 to 25."""
    lines = [line for line in WORDNET_NOUNS.read_text().splitlines() if not line.startswith(" ")]
    lines = [lines[index] for index in _seeded_normal(len(lines), seed=0).argsort().tolist()]
    topics = torch.tensor([int(line.split()[1]) - 3 for line in lines])
    return [line.split("| ")[1].strip() for line in lines], topics


@cache
def _read_quotations() -> list[str]:
    """Return shuffled German quotations, each on one line."""
    quotations = GERMAN_QUOTATIONS.read_text(encoding="utf-8").split("\n%\n")
    order = _seeded_normal(len(quotations), seed=0).argsort().tolist()
    return [" ".join(quotations[index].split()) for index in order]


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


@cache
def _load_pythia(vocabulary: int = 1536) -> tuple[nn.Module, Tensor]:
    """Return the model with only the most common tokens of the definitions, and the definitions in those tokens."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    definitions, _ = _read_definitions()
    tokens = torch.tensor(AutoTokenizer.from_pretrained(PYTHIA)("\n".join(definitions[:16000])).input_ids)
    counts = tokens.bincount()
    common = counts.topk(vocabulary).indices
    new_ids = torch.full_like(counts, vocabulary - 1)
    new_ids[common] = torch.arange(vocabulary)
    model: Any = AutoModelForCausalLM.from_pretrained(PYTHIA, dtype=torch.float32, use_cache=False)
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        layer.weight = nn.Parameter(layer.weight.detach()[common])
    return model, new_ids[tokens]
