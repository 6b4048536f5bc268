"""The context length that an export declares, as transformers reads it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from transformers import AutoConfig

from trainingkit.models.context_length import accepted_positions, declare_trained_length

DYNAMIC = {"rope_scaling": {"rope_type": "dynamic", "factor": 2.0}}


@pytest.mark.parametrize(
    ("model_type", "settings", "seq_len", "is_from_scratch", "expected"),
    [
        ("llama", {}, 16, True, 16),
        ("llama", {}, 16, False, 64),
        ("llama", {}, 128, False, 128),
        ("llama", {}, 0, True, 64),
        ("llama", DYNAMIC, 16, True, 64),
        ("gpt2", {}, 16, True, 64),
        ("esm", {}, 16, True, 64),
    ],
)
def test_trained_length_is_declared_unless_the_model_depends_on_it(
    tmp_path: Path, model_type: str, settings: dict[str, Any], seq_len: int, is_from_scratch: bool, expected: int
) -> None:
    config = AutoConfig.for_model(model_type, max_position_embeddings=64, **settings)
    config.save_pretrained(tmp_path)
    declare_trained_length(tmp_path, config, seq_len, is_from_scratch=is_from_scratch)
    exported = AutoConfig.from_pretrained(tmp_path)
    assert exported.max_position_embeddings == expected
    assert accepted_positions(exported) == max(64, expected)
