"""What "auto" chooses in a script with `compress` is logged once, not by each rank."""

from __future__ import annotations

import logging
from typing import Any

import trainingkit as tk
from ranks import Context, Pool
from support.compressed_models import net, wrapped
from trainingkit.sync.auto.levels import LEVELS, LevelChange


class LogCollector(logging.Handler):
    """Collects log messages."""

    def __init__(self) -> None:
        super().__init__()
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.texts.append(record.getMessage())


def log_level_change(context: Context) -> list[str]:
    sync: Any = tk.compress(wrapped(net()), "auto")
    log, heard = logging.getLogger("trainingkit"), LogCollector()
    before = log.level
    log.addHandler(heard)
    log.setLevel(logging.INFO)
    try:
        sync.policy.on_change(LevelChange(7, LEVELS[0], "a test says so"))
    finally:
        log.setLevel(before)
        log.removeHandler(heard)
    sync.close()
    return heard.texts


def test_only_rank_0_logs_a_level_change(pool: Pool) -> None:
    first, second = pool.run(log_level_change, 2)
    assert len(first) == 1 and first[0] == "Compression off from step 8: a test says so"
    assert second == []
