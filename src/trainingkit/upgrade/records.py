"""Convert the details of a run's records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def upgrade_traffic(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table of a `Traffic` whose plan says whether each host sends one message."""
    topology, algorithm, owners, *by_host = stored["plan"]
    return {**stored, "plan": [topology, algorithm, owners, any(by_host)]}


def upgrade_host_record(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table of a `HostRecord` whose `part` says whether this host has started or joined its open run."""
    if stored["part"] or not stored["is_open"]:
        return dict(stored)
    return {**stored, "part": "first" if stored["listen"] or stored["origin"] else "joined"}
