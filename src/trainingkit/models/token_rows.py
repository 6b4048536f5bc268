"""Embedding and head rows of tokens that a pretrained model does not know yet.

These are the tokens that the recipe adds or lists, and control tokens that pretraining never saw, such as the end of a
chat turn in a base model. LoRA cannot learn them through frozen rows, so it also trains these rows, as peft's
trainable tokens. peft merges them into a copy of the whole matrix in every pass, which `avoid_merged_weights` prevents.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from trainingkit.compat.transformers import embedding_scale
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.units import format_names
from trainingkit.device import to_device
from trainingkit.models.deferred import value_chunks
from trainingkit.models.forward_wrappers import Forward, Slot, wrap_forward
from trainingkit.models.partial_checkpoint import select_rows

UNTRAINED_DISTANCE = 0.05
"""A row is untrained if another row is closer to it than this fraction of its median distance to all rows.

Tokens that never occur in pretraining all receive the same updates. For `<|im_end|>` the fraction is 0.016 in
SmolLM2-135M and 0.15 in its instruct model. For ordinary tokens it is above 0.3.
"""
EXACT_TOKENS, MIN_COLUMNS = 64, 32
"""Distances for more tokens than this use proportionally fewer columns, down to this minimum."""
_ADDED, _CANDIDATES, _OUTCOME = "trainingkit_added_tokens", "trainingkit_control_tokens", "trainingkit_token_rows"


def add_token_rows(model: Any, info: DataInfo, *, has_weights: bool) -> None:
    """Give the model an embedding row for each added token, and record the candidates for `rows_to_train`."""
    old = model.config.get_text_config().vocab_size if info.added_token_ids else 0
    new = range(old, info.vocab_size or 0) if info.added_token_ids else range(0)
    if new:
        grow_vocabulary(model, new.stop)
    setattr(model, _ADDED, sorted({*info.added_token_ids, *info.listed_token_ids, *new}))
    if has_weights:
        targets = {*info.target_token_ids, info.end_of_turn_id} - {None}
        setattr(model, _CANDIDATES, (set(info.input_token_ids), targets))


def added_tokens(model: nn.Module) -> list[int]:
    """Return the tokens that `add_token_rows` recorded."""
    return getattr(model, _ADDED, [])


def rows_to_train(model: Any) -> dict[str, list[int]]:
    """Return the ids of the tokens that LoRA must train, by layer name. A head tied to the embedding is omitted."""
    known = set(added_tokens(model))
    inputs, targets = (each - known for each in getattr(model, _CANDIDATES, (set(), set())))
    if not known | inputs | targets:
        return {}
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    if isinstance(head, nn.Linear) and head.weight is embedding.weight and len(inputs | targets) <= EXACT_TOKENS:
        untrained = select_rows(_untrained, head.weight, inputs | targets, is_head=True)  # One pass serves both.
        unpredictable, alike = untrained & targets, untrained & inputs
    else:
        has_head = isinstance(head, nn.Linear)
        unpredictable = select_rows(_untrained, head.weight, targets, is_head=True) if has_head else set()
        alike = select_rows(_untrained, embedding.weight, inputs, is_head=False)
    # Adapters can tell one untrained input from all trained ones, but not from a second untrained one.
    tokens = sorted(known | unpredictable | (alike if len(alike) > 1 else set()))
    if not tokens:
        return {}
    # Gemma 3n and 4 have a second embedding table.
    tables = [each for each in model.modules() if getattr(each, "num_embeddings", None) == len(embedding.weight)]
    layers = {embedding} | {
        each for each in (*tables, head) if each is not None and each.weight is not embedding.weight
    }
    return {name: tokens for name, module in model.named_modules() if module in layers}


def record_token_rows(model: nn.Module, *, trained: set[int], frozen: set[int]) -> None:
    """Record for `describe_token_rows` the token rows that LoRA trains, and those that need training but are frozen."""
    setattr(model, _OUTCOME, (sorted(trained), sorted(frozen)))


def describe_token_rows(model: nn.Module, tokenizer: Any) -> list[str]:
    """Return notes that name the tokens whose rows LoRA trains, and those that the model cannot learn."""
    if not hasattr(tokenizer, "convert_ids_to_tokens"):
        return []
    trained, frozen = (
        [repr(token) for token in tokenizer.convert_ids_to_tokens(ids)] for ids in getattr(model, _OUTCOME, ([], []))
    )
    notes = [f"The embeddings of {format_names(trained, 8)} are trained too."] if trained else []
    if frozen:
        notes.append(
            f"Warning: The model cannot learn {format_names(frozen, 8)}, whose embeddings are untrained and frozen. "
            "Set lora.train_tokens = true, and start from a merged model instead of lora.adapter."
        )
    return notes


def _untrained(weight: Tensor, candidates: set[int]) -> set[int]:
    """Return the candidate tokens whose rows in `weight` look untrained, because they nearly equal another row."""
    tokens = torch.tensor(sorted(token for token in candidates if token < len(weight)), dtype=torch.int64)
    if not len(tokens):
        return set()
    stride = -(-len(tokens) // EXACT_TOKENS)
    columns = slice(None, None, max(1, min(stride, weight.shape[1] // MIN_COLUMNS)))

    def chunks() -> Iterator[tuple[int, Tensor]]:
        start = 0
        for rows in value_chunks(weight):
            yield start, rows[:, columns]
            start += len(rows)

    own = torch.cat([rows[tokens[(tokens >= at) & (tokens < at + len(rows))] - at] for at, rows in chunks()]).double()
    nearest, sampled = own.new_full((2, len(own)), torch.inf), []
    for start, rows in chunks():
        distances = torch.cdist(rows.double(), own, compute_mode="use_mm_for_euclid_dist")
        nearest = torch.cat([nearest, distances]).topk(2, dim=0, largest=False).values  # The nearest is the row itself.
        sampled.append(distances[-start % stride :: stride].float())
    return set(tokens[(nearest[1] <= UNTRAINED_DISTANCE * torch.cat(sampled).median(0).values).cpu()].tolist())


@torch.no_grad()
def grow_vocabulary(model: Any, size: int) -> None:
    """Resize the vocabulary. A new row starts as the mean of the others, which keeps the model's predictions.

    See J. Hewitt, "Initializing New Word Embeddings for Pretrained Language Models", 2021. The mean is rounded to
    bf16, so that it is the same on every CPU and a bf16 base stays exact in bf16.
    """
    before = {name: len(each) for name, each in model.named_parameters() if each.dim()}
    with torch.random.fork_rng(devices=[]):
        model.resize_token_embeddings(size, mean_resizing=False)
    for name, parameter in model.named_parameters():
        if name in before and len(parameter) > before[name]:
            total = sum(rows.double().sum(0) for rows in value_chunks(parameter[: before[name]]))
            parameter[before[name] :] = torch.as_tensor(total / before[name]).bfloat16()


class TrainedRows(NamedTuple):
    """The ids of trained tokens in ascending order, and the rows [tokens, width] that replace their frozen ones."""

    tokens: Sequence[int]
    weight: Tensor

    def select_bias(self, bias: Tensor | None) -> Tensor | None:
        """Return these tokens' entries of a head's bias."""
        return None if bias is None else bias[token_index(self.tokens, bias.device)]


def trained_rows(layer: Any) -> TrainedRows | None:
    """Return the rows of peft's trainable-tokens layer, or None unless exactly one adapter is active and unmerged."""
    names = [name for name in layer.active_adapters if name in layer.trainable_tokens_delta]
    if layer.disable_adapters or layer.merged or len(names) != 1:
        return None
    tokens, weight = list(layer.token_indices[names[0]]), layer.trainable_tokens_delta[names[0]]
    order = sorted(range(len(tokens)), key=tokens.__getitem__)
    return TrainedRows(sorted(tokens), weight if tokens == sorted(tokens) else weight[order])


def token_index(tokens: Sequence[int], device: torch.device) -> Tensor:
    """Return token ids as a tensor, without waiting for the device."""
    return to_device(torch.tensor(tokens, dtype=torch.int64, device="cpu"), device)


def overwrite_logits(logits: Tensor, tokens: Sequence[int], trained: Tensor, start: int = 0) -> Tensor:
    """Copy the logits of the sorted `tokens` from `trained` into a slice of the vocabulary that begins at `start`."""
    first, last = bisect_left(tokens, start), bisect_left(tokens, start + logits.shape[-1])
    columns = token_index([token - start for token in tokens[first:last]], logits.device)
    return logits.index_copy_(-1, columns, trained[..., first:last])


def avoid_merged_weights(model: nn.Module) -> None:
    """Make peft's trainable-tokens layers use the frozen matrix and the trained rows separately."""
    for layer in model.modules():
        if hasattr(type(layer), "get_merged_weights"):
            wrap_forward(layer, Slot.TOKEN_ROWS, partial(_forward_unmerged, layer))


def _forward_unmerged(layer: Any, forward: Forward, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    base, rows = layer.get_base_layer(), trained_rows(layer)
    if rows is not None and isinstance(base, nn.Linear):
        trained = functional.linear(x, rows.weight.to(x.dtype), rows.select_bias(base.bias))
        return overwrite_logits(functional.linear(x, base.weight, base.bias), rows.tokens, trained)
    if rows is None or not isinstance(base, nn.Embedding) or base.max_norm is not None:
        return forward(x, *args, **kwargs)
    frozen, ids, kind = functional.embedding(x, base.weight), token_index(rows.tokens, x.device), x.device.type
    is_bf16 = torch.is_autocast_enabled(kind) and torch.get_autocast_dtype(kind) == frozen.dtype == torch.bfloat16
    dtype = frozen.dtype if is_bf16 else torch.promote_types(frozen.dtype, rows.weight.dtype)
    position = torch.searchsorted(ids, x.long().contiguous()).clamp_(max=len(ids) - 1)
    padding = rows.tokens.index(base.padding_idx) if base.padding_idx in rows.tokens else None
    trained = functional.embedding(position, rows.weight.to(dtype), padding)
    values, scale = torch.where((ids[position] == x)[..., None], trained, frozen.to(dtype)), embedding_scale(layer)
    return values if scale is None else values * scale.to(dtype)
