"""The model sizes that `--scale` selects in the benchmarks that train a byte-level decoder. It loads no torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Scale:
    """The size of the byte-level Llama model and of each host's batch."""

    model: dict[str, Any]
    batch_size: int
    seq_len: int
    eval_samples: int


SCALES = {
    "full": Scale(
        {"kind": "llama", "layers": 6, "hidden": 384, "feed_forward": 1024, "heads": 6, "kv_heads": 6},
        batch_size=8,
        seq_len=256,
        eval_samples=64,
    ),
    "tiny": Scale(
        {"kind": "llama", "layers": 2, "hidden": 64, "feed_forward": 176, "heads": 4, "kv_heads": 4},
        batch_size=2,
        seq_len=64,
        eval_samples=16,
    ),
}
