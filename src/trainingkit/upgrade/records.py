"""Convert the details of a run's records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def upgrade_traffic(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table of a `Traffic` whose plan says whether each host sends one message."""
    topology, algorithm, owners, *by_host = stored["plan"]
    return {**stored, "plan": [topology, algorithm, owners, any(by_host)]}
