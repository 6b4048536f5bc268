"""Convert the load balancer's state in a rank's snapshot file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_IDLE_SIZE = 0.25
"""The batch size that stands for a rank without samples, whose time per sample must be finite."""


def upgrade_balance(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Replace the batch sizes that runs with `batch.size` stored up to 0.8.0 with speeds that give the same shares."""
    if "balance" not in stored:
        return stored
    current = dict(stored)
    current["deal_speeds"] = [[1.0 / (size or _IDLE_SIZE)] for size in current.pop("balance")]
    return current
