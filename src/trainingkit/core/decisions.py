"""Log automatic choices and their reasons to `decisions.jsonl`, so that a run can be explained and replayed."""

from __future__ import annotations

import errno
import json
import time
from pathlib import Path
from typing import Any

from trainingkit.core.files import end_last_line
from trainingkit.core.logging import LOG

LAYER_FORMAT = "format of "
"""Prefix of decisions about a layer's precision. The layer's name follows."""

TUNED = "tuned: "
"""Prefix of decisions made by autotuning (`trainingkit.tuning`)."""

KEPT_DEFAULT = "as usual"
"""The recorded value when autotuning kept the default."""

FROZEN_MATMULS = "frozen matmuls"
"""The choice between "int8" and "exact" for the matmuls of a frozen base."""

COLLECTED = "final weights on"
"""The choice that names the host and folder with all weights of a model that spanned disks."""


def record(path: Path, *, step: int, choice: str, value: Any, reason: str, required: bool = False) -> None:
    """Append one decision.

    Args:
        choice: What was decided, for example `threads` or `precision`.
        value: The outcome. It must be JSON-serializable.
        reason: One sentence that lets the user verify the decision.
        required: Raise OSError if the disk is full. By default the decision is only logged, and training continues.
    """
    row = {"time_s": time.time(), "step": step, "choice": choice, "value": value, "reason": reason}
    try:
        end_last_line(path)
        with open(path, "a", encoding="utf-8") as handle:
            handle.write(json.dumps(row) + "\n")
    except OSError as error:
        if required or error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        LOG.info("the disk is full, so this decision is not recorded: %s", row)


def read(path: Path, choice: str | None = None) -> list[dict[str, Any]]:
    """Return the decisions in order, skipping lines that a crash left incomplete.

    Args:
        choice: Return only these decisions. The others are not parsed, which keeps the start of a long run fast.
    """
    rows: list[dict[str, Any]] = []
    if not path.exists():
        return rows
    wanted = "" if choice is None else json.dumps(choice)
    with open(path, encoding="utf-8", errors="replace") as file:
        for line in file:
            if wanted not in line:
                continue
            try:
                row = json.loads(line)
            except ValueError:
                continue
            if isinstance(row, dict) and choice in (None, row.get("choice")):
                rows.append(row)
    return rows
