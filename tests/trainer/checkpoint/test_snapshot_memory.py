"""Saving and resuming a run hold no second copy of its state."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.small_runs import config, digest, events, open_rank
from support.tensor_meter import allocator_peak
from trainingkit.core.errors import ConfigError
from trainingkit.recovery import store
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.kit import Kit

LAYERS, WIDTH = 12, 128
PARAMETERS = LAYERS * WIDTH**2
INT4 = "all|int4(block=64)"


def train(context: Context, folder: Path, sections: dict[str, Any], stop: int = 0) -> tuple[str, dict[str, float]]:
    """Return a digest of the final state, and the peak bytes per parameter that saving and restoring allocated."""
    peaks = {"save": 0.0, "restore": 0.0}

    def measured(name: str) -> Any:
        """Wrap the named `Checkpointer` method so that it records its peak allocation in `peaks`."""
        method = getattr(Checkpointer, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            results = []
            peaks[name] = max(peaks[name], allocator_peak(lambda: results.append(method(*args, **kwargs))) / PARAMETERS)
            return results[0]

        return call

    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    optimizer = torch.optim.AdamW(model.parameters())
    batches = list(torch.randn(2, 5, 2, WIDTH)[context.rank])
    with (
        mock.patch.multiple(Checkpointer, save=measured("save"), restore=measured("restore")),
        mock.patch.object(store, "FILE_BYTES", 8 * WIDTH**2),
        Kit(open_rank(context, folder), model, optimizer, config(run={"steps": 5}, **sections)) as kit,
    ):
        torch.distributed.barrier()
        for snapshot in (folder / "snapshots").glob("step-*") if context.rank == 0 else ():
            shutil.rmtree(snapshot)  # nothing may depend on the files after the restore
        for batch in kit.batches(batches):
            kit.step(lambda module, x: module(x.to(model[0].weight.dtype)).float().sum(), batch)
            if kit.step_number == stop:
                kit.stopped = "the test"
    return digest([model.float().state_dict(), optimizer.state_dict()]), peaks


@pytest.mark.parametrize(
    ("codec", "precision", "created_bytes"),
    [
        pytest.param("none", {}, 8, marks=pytest.mark.long, id="plain"),
        pytest.param(INT4, {}, 12, marks=pytest.mark.long, id="int4"),
        pytest.param(f"every(2)|{INT4}", {}, 8, id="local-steps"),
        pytest.param(f"every(2)|{INT4}", {"weights": "bf16"}, 8, marks=pytest.mark.long, id="local-steps-bf16"),
    ],
)
def test_saving_and_resuming_copy_no_state(
    pool: Pool, tmp_path: Path, codec: str, precision: dict[str, str], created_bytes: int
) -> None:
    """`created_bytes` is what a new process has yet to allocate: AdamW's moments and any gradient residuals."""
    sections = {"sync": {"codec": codec, "bucket_mb": 0.05}, "precision": precision}
    expected = pool.run(train, 2, tmp_path / "uninterrupted", sections)
    sections["snapshot"] = {"every": 1, "staging": 0}
    pool.run(train, 2, tmp_path / "run", sections, 3)
    assert sum("snapshot.staging" in text for *_, text in events(tmp_path / "run")) == 1
    for (state, peaks), (expected_state, _) in zip(
        pool.run(train, 2, tmp_path / "run", sections), expected, strict=True
    ):
        assert state == expected_state
        assert peaks["save"] < 1
        assert 8 <= peaks["restore"] < created_bytes + 1.9


@pytest.mark.long
def test_staging_advice_raises_a_cpu_budget_and_ends_the_wait(pool: Pool, tmp_path: Path) -> None:
    def advice(name: str, staging: str, budget: str) -> list[str]:
        """Train, and return the notices that mention `snapshot.staging`."""
        sections = {"snapshot": {"every": 1, "staging": staging}, "memory": {"budget": budget}}
        pool.run(train, 2, tmp_path / name, sections, 2)
        return [text for *_, text in events(tmp_path / name) if "snapshot.staging" in text]

    (text,) = advice("first", "auto", "50000MB")
    ((staging, budget),) = re.findall(r"snapshot.staging = '(\d+)MB' and memory.budget = '(\d+)MB'", text)
    assert int(budget) == 50000 + int(staging)
    assert not advice("second", f"{staging}MB", f"{budget}MB")


@pytest.mark.parametrize("value", ["lots", "-1GB", -1, True, ""])
def test_an_invalid_limit_is_refused(value: object) -> None:
    with pytest.raises(ConfigError, match=r"snapshot\.staging"):
        config(snapshot={"staging": value})
