"""Collect the hazards of all processes of a test in one file, which also outlives a killed process."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from simulated_cuda.tracing import Record

LOG_VARIABLE = "SIMULATED_CUDA_HAZARDS"
SHOWN_FRAMES = 14


def log_hazard(record: Record) -> None:
    """Append a hazard, such as a race between streams, to the log that fails the current test."""
    text = "\n    ".join(
        [f"{record.name}, in thread {record.thread} at {record.location}", *record.stack[:SHOWN_FRAMES]]
    )
    with open(os.environ[LOG_VARIABLE], "a") as log:
        log.write(json.dumps(text) + "\n")


def take_hazards() -> list[str]:
    """Return the distinct hazards logged so far and clear the log, so that they do not fail the test."""
    log = Path(os.environ[LOG_VARIABLE])
    lines = log.read_text().splitlines()
    log.write_text("")
    return [json.loads(line) for line in dict.fromkeys(lines)]
