"""Embedding and head rows of tokens that a pretrained model does not know yet.

These are the tokens that the recipe adds to the tokenizer and, in a base model, the token that ends a chat turn. LoRA
cannot learn them through frozen rows, so it also trains these rows, as peft's trainable tokens.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.core.datainfo import DataInfo
from trainingkit.models.deferred import value_chunks

UNTRAINED_DISTANCE = 0.05
"""A head row is untrained if another row is closer to it than this fraction of its median distance to all rows.

Tokens that never occur in pretraining all receive the same updates. For `<|im_end|>` the fraction is 0.016 in
SmolLM2-135M and 0.15 in its instruct model. For ordinary tokens it is above 0.4.
"""
_ADDED, _END_OF_TURN = "trainingkit_added_tokens", "trainingkit_end_of_turn"


def add_token_rows(model: Any, info: DataInfo, *, has_weights: bool) -> None:
    """Give the model an embedding row for each added token, and record the candidates for `rows_to_train`."""
    old = model.config.get_text_config().vocab_size if info.added_token_ids else 0
    new = range(old, info.vocab_size or 0) if info.added_token_ids else range(0)
    if new:
        _resize(model, new.stop)
    setattr(model, _ADDED, sorted({*info.added_token_ids, *new}))
    setattr(model, _END_OF_TURN, info.end_of_turn_id if has_weights else None)


def added_tokens(model: nn.Module) -> list[int]:
    """Return the tokens that `add_token_rows` recorded."""
    return getattr(model, _ADDED, [])


def rows_to_train(model: Any) -> dict[str, list[int]]:
    """Return the ids of the tokens that LoRA must train, by layer name. A head tied to the embedding is omitted."""
    tokens, end = added_tokens(model), getattr(model, _END_OF_TURN, None)
    if not tokens and end is None:
        return {}
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    if end is not None and end not in tokens and isinstance(head, nn.Linear) and _is_untrained(head.weight, end):
        tokens = sorted([*tokens, end])
    if not tokens:
        return {}
    # Gemma 3n and 4 have a second embedding table.
    tables = [each for each in model.modules() if getattr(each, "num_embeddings", None) == len(embedding.weight)]
    layers = {embedding} | {
        each for each in (*tables, head) if each is not None and each.weight is not embedding.weight
    }
    return {name: tokens for name, module in model.named_modules() if module in layers}


def _is_untrained(weight: Tensor, token: int) -> bool:
    if token >= len(weight):
        return False
    row = _row(weight, token)
    distances = torch.cat([(rows - row).norm(dim=1) for rows in value_chunks(weight)])
    return bool(distances.kthvalue(2).values <= UNTRAINED_DISTANCE * distances.median())


def _row(weight: Tensor, index: int) -> Tensor:
    """Return one row of a weight matrix without converting the whole matrix."""
    for rows in value_chunks(weight):
        if index < len(rows):
            return rows[index]
        index -= len(rows)
    raise IndexError(index)


@torch.no_grad()
def _resize(model: Any, size: int) -> None:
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
