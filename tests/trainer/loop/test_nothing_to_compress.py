"""A model without compressible parameters is reported in a script's log and in a run's events."""

from __future__ import annotations

import logging
from pathlib import Path

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from ranks import Context, Pool
from support.small_runs import Net, batches, config, events, loss_fn, open_rank
from trainingkit.sync.build import NOTHING_COMPRESSED
from trainingkit.trainer.kit import Kit


class LogCollector(logging.Handler):
    """Collects log messages."""

    def __init__(self) -> None:
        super().__init__()
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.texts.append(record.getMessage())


def compress_warnings(context: Context, width: int, codec: str, frozen: bool) -> list[str]:
    """Return the `NOTHING_COMPRESSED` warnings that `compress` logs for two layers, the first optionally frozen."""
    heard, log = LogCollector(), logging.getLogger("trainingkit")
    log.addHandler(heard)
    model = nn.Sequential(nn.Linear(width, width), nn.Linear(width, 2))
    model[0].requires_grad_(not frozen)
    try:
        sync = tk.compress(DistributedDataParallel(model), codec)  # type: ignore[arg-type]
        sync.close()
    finally:
        log.removeHandler(heard)
    return [text for text in heard.texts if text == NOTHING_COMPRESSED]


def test_compress_warns_when_nothing_is_compressible(pool: Pool) -> None:
    int4 = "all|int4"
    assert pool.run(compress_warnings, 2, 8, int4, False) == [[NOTHING_COMPRESSED], []], "on rank 0 only"
    assert pool.run(compress_warnings, 2, 64, int4, True) == [[NOTHING_COMPRESSED], []], (
        "what is frozen has no gradient to squeeze"
    )
    assert pool.run(compress_warnings, 2, 64, int4, False) == [[], []]
    assert pool.run(compress_warnings, 2, 8, "none", False) == [[], []]
    assert pool.run(compress_warnings, 1, 8, int4, False) == [[]]


def train_small_model_with_int4(context: Context, folder: str) -> None:
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    settings = config(sync={"codec": "all|int4"})
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit:
        for batch in kit.batches(batches(2, rank=context.rank)):
            kit.step(loss_fn, batch)


def test_run_records_an_event_when_nothing_is_compressible(pool: Pool, tmp_path: Path) -> None:
    pool.run(train_small_model_with_int4, 2, str(tmp_path))
    assert (0, "codec", NOTHING_COMPRESSED) in events(tmp_path)
