"""Long documents under a sliding window get transformers' own results, without a mask of their length squared."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from transformers import MistralConfig, MistralForCausalLM

from trainingkit.models.packing import windows
from trainingkit.models.packing.documents import attend_within_documents

END, LENGTHS = 2, (301, 7, 90)


def mistral(window: int, attention: str) -> Any:
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    options = {"sliding_window": window, "attn_implementation": attention, "initializer_range": 0.3}
    return MistralForCausalLM(MistralConfig(vocab_size=20, num_key_value_heads=1, **sizes, **options))


@pytest.mark.parametrize(("window", "attention"), [(5, "sdpa"), (24, "sdpa"), (5, "eager")])
def test_blocks_match_separate_documents(monkeypatch: pytest.MonkeyPatch, window: int, attention: str) -> None:
    monkeypatch.setattr(windows, "MIN_BLOCK", 16)
    model, plain = mistral(window, attention), mistral(window, attention)
    assert not attend_within_documents(model, END, sum(LENGTHS))
    documents = [torch.cat([torch.randint(3, 20, (1, length - 1)), torch.tensor([[END]])], 1) for length in LENGTHS]
    saved: list[int] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda each: saved.append(each.numel()) or each, lambda each: each):
        actual = model(input_ids=torch.cat(documents, 1), use_cache=False).logits
    expected = torch.cat([plain(input_ids=each).logits for each in documents], 1)
    torch.testing.assert_close(actual, expected)
    for logits in (actual, expected):
        logits.square().mean().backward()
    for own, other in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(own.grad, other.grad)
    assert max(saved) < max(LENGTHS) ** 2 / 10
