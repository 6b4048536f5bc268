"""Capture the package's log messages during a test."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def log_lines() -> Iterator[list[str]]:
    """Yield a list that collects logged warnings and errors."""
    heard: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: heard.append(record.getMessage())
    logging.getLogger("trainingkit").addHandler(handler)
    yield heard
    logging.getLogger("trainingkit").removeHandler(handler)
