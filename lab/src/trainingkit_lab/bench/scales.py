"""The model sizes that `--scale` selects in benchmarks of a byte-level decoder. This module does not import torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Scale:
    """The size of the byte-level Llama model and of each host's batch."""

    model: dict[str, Any]
    batch_size: int
    seq_len: int
    eval_samples: int = 0

    def recipe_settings(self) -> dict[str, Any]:
        """Return the overrides, by dotted key, that set the default recipe to this model and batch size."""
        model = {f"model.{key}": value for key, value in self.model.items() if key != "kind"}
        return model | {"data.seq_len": self.seq_len, "batch.size": self.batch_size}


def _llama(*, layers: int, hidden: int, feed_forward: int, heads: int) -> dict[str, Any]:
    sizes = {"layers": layers, "hidden": hidden, "feed_forward": feed_forward, "heads": heads, "kv_heads": heads}
    return {"kind": "llama", **sizes}


SCALES = {
    "full": Scale(_llama(layers=6, hidden=384, feed_forward=1024, heads=6), batch_size=8, seq_len=256, eval_samples=64),
    "tiny": Scale(_llama(layers=2, hidden=64, feed_forward=176, heads=4), batch_size=2, seq_len=64, eval_samples=16),
}
"""The sizes of the benchmarks that train over a network."""
RECOVERY_SCALES = {
    "full": Scale(_llama(layers=6, hidden=256, feed_forward=704, heads=4), batch_size=8, seq_len=256),
    "small": Scale(_llama(layers=3, hidden=128, feed_forward=352, heads=4), batch_size=8, seq_len=128),
    "tiny": Scale(_llama(layers=1, hidden=64, feed_forward=128, heads=2), batch_size=2, seq_len=32),
}
BALANCE_SCALES = {
    "full": Scale(_llama(layers=4, hidden=128, feed_forward=352, heads=4), batch_size=24, seq_len=64),
    "tiny": Scale(_llama(layers=1, hidden=32, feed_forward=64, heads=2), batch_size=4, seq_len=16),
}
