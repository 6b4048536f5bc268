"""After repeated loss spikes, a run rolls back and skips their batches, up to the configured limit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from ranks import Context, Pool
from support.small_runs import Counting, Net, config, digest, events, loss_fn, open_rank
from trainingkit.core import decisions
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.skipped_batches import read_skips


class SkippingLoader(Counting):
    """A loader that omits some batches."""

    def __init__(self, rank: int, missing: range) -> None:
        super().__init__(rank)
        self._missing = missing

    def __iter__(self) -> Any:
        for batch in super().__iter__():
            if self.number not in self._missing:
                yield batch


def train(
    context: Context, folder: str, spikes: range, missing: range, rollbacks: int, steps: int, stop: int = -1
) -> str:
    """Train with rollbacks while the last rank's loss spikes. With `stop`, request a stop during that batch."""
    settings = config(
        run={"steps": steps},
        step={"spikes": "undo", "rollbacks": rollbacks, "max_aborts": 3 if rollbacks else 20},
        sync={"codec": "all|int4(block=64)", "warmup_steps": 0, "bucket_mb": 0.02},
        snapshot={"every": 10},
    )
    while True:
        torch.manual_seed(1)
        model, loader = Net(), SkippingLoader(context.rank, missing)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

        def loss(called: Any, batch: Any, loader: SkippingLoader = loader) -> torch.Tensor:
            high = context.rank == 1 and loader.number in spikes
            if context.rank == 0 and loader.number == stop:
                (Path(folder) / "stop").touch()
            return loss_fn(called, batch) * (100.0 if high else 1.0)

        with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit:
            kit.may_begin_anew(0.0)
            for batch in kit.batches(loader):
                kit.step(loss, batch)
        if kit.stopped and not kit.begins_anew:
            return f"stopped after step {kit.step_number}"
        if not kit.begins_anew:
            assert kit.step_number == steps
            return digest([model.state_dict(), optimizer.state_dict()])


def spike_events(folder: Path) -> list[tuple[int, str]]:
    return [(step, text) for step, event, text in events(folder) if event == "spike"]


def test_rollback_matches_a_run_without_the_spiking_batches(pool: Pool, tmp_path: Path) -> None:
    """Spikes in the batches 38 to 40; the oldest snapshot is that of step 20."""
    ends = pool.run(train, 2, str(tmp_path / "back"), range(38, 41), range(0), 1, 42)
    assert ends == pool.run(train, 2, str(tmp_path / "never"), range(0), range(21, 41), 1, 42)
    run = RunFolder(tmp_path / "back")
    assert read_skips(run) == [(21, 40)]
    assert spike_events(run.root) == [
        (39, "3 spikes in a row: the run rolls back to step 20 and skips the batches since then.")
    ]
    rows = [row for row in decisions.read(run.decisions) if row["choice"] == "gone back to step"]
    assert [(row["step"], row["value"]) for row in rows] == [(40, 20)]


def test_stop_request_during_rollback_takes_effect_afterwards(pool: Pool, tmp_path: Path) -> None:
    ends = pool.run(train, 2, str(tmp_path), range(38, 41), range(0), 1, 42, 40)
    assert ends == ["stopped after step 21"] * 2
    assert read_skips(RunFolder(tmp_path)) == [(21, 40)]


def test_run_without_rollbacks_continues_and_suggests_recover(pool: Pool, tmp_path: Path) -> None:
    pool.run(train, 2, str(tmp_path), range(38, 41), range(0), 0, 42)
    ((step, text),) = spike_events(tmp_path)
    assert step == 39 and text.endswith(f"roll back to a step before it rose: trainingkit recover {tmp_path}")
