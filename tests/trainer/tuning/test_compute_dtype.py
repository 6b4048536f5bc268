"""A CPU keeps bf16 under "auto" only where it is faster. Its flags and the measured seconds are stand-ins."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from ranks import Context, Pool
from support.small_runs import losses
from trainingkit import tuning
from trainingkit.config.recipe import Recipe, load_recipe
from trainingkit.core import decisions
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.session import session
from trainingkit.trainer.setup import prepare_model
from trainingkit.trainer.trained.load import load_trained
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.tuning import compute_dtype


@contextlib.contextmanager
def cpu_with_bf16(speed: float, cache: Path) -> Iterator[mock.Mock]:
    """Pretend that bf16 runs at `speed` times that of fp32, and yield the stand-in for the timing."""
    timing = mock.Mock(return_value={"fp32": [speed] * 5, "bf16": [1.0] * 5})
    with (
        mock.patch.dict(os.environ, XDG_CACHE_HOME=str(cache)),
        mock.patch.object(tuning, "time_interleaved", timing),
        mock.patch.object(session, "has_fast_bf16", lambda: True),
        mock.patch.object(prepare_model, "has_fast_bf16", lambda: True),
    ):
        yield timing


def recipe(folder: Path, *more: str) -> Recipe:
    (text := folder.with_name(f"text-{os.getpid()}.txt")).write_text("a line of words, then another\n" * 500)
    model = ["model.layers=2", "model.hidden=128", "model.feed_forward=32", "data.kind=text", f"data.path={text}"]
    run = ["data.seq_len=8", "batch.size=1", "eval.samples=2", "run.steps=2", "run.threads=1", "run.device=cpu"]
    return load_recipe("default", [*model, *run, "sync.codec=none", "run.log_every=0", f"run.folder={folder}", *more])


def train(folder: Path, *more: str) -> dict[str, Any]:
    """Train, and return the decision about the dtype."""
    Trainer(recipe(folder, *more)).fit()
    return [row for row in decisions.read(RunFolder(folder).decisions) if row["choice"] == "compute type"][-1]


def test_small_bf16_speedup_keeps_fp32_and_timing_does_not_change_losses(tmp_path: Path) -> None:
    with cpu_with_bf16(1.05, tmp_path / "cache") as timing:
        decision = train(tmp_path / "auto")
        assert decision["value"] == "fp32" and "bf16 ran at 1.05 times" in decision["reason"]
        assert train(tmp_path / "again")["value"] == "fp32" and timing.call_count == 1
        train(tmp_path / "plain", "precision.compute=fp32")
        assert losses(tmp_path / "auto") == losses(tmp_path / "plain")
    with cpu_with_bf16(2.0, tmp_path / "other cache") as timing:
        assert train(tmp_path / "auto", "run.steps=3")["value"] == "fp32" and not timing.called
        with load_trained(tmp_path / "auto").compute.forward():
            assert not torch.is_autocast_enabled("cpu")
        assert train(tmp_path / "new")["value"] == "bf16"


@pytest.mark.parametrize(
    ("settings", "expected"),
    [(["model.hidden=64"], "fp32"), (["run.tune=false"], "fp32"), (["run.tune=false", "model.hidden=512"], "bf16")],
)
def test_model_width_selects_the_dtype_without_a_timing(tmp_path: Path, settings: list[str], expected: str) -> None:
    with cpu_with_bf16(2.0, tmp_path / "cache") as timing:
        chosen, info = recipe(tmp_path / "run", *settings), recipe(tmp_path / "run").data_section().open().info
        model, own = chosen.build_model(info), session.open_session(chosen)
        with contextlib.closing(own):
            decided = compute_dtype.choose_compute_dtype(model, chosen, own, chosen.data_section().open())
        assert decided.compute == prepare_model.predicted_compute(chosen, on_gpu=False, model=model) == expected
        assert not timing.called


def dtype_of_rank(context: Context, speeds: list[float]) -> str:
    """Return the compute dtype that this rank selects, given each rank's bf16 speed relative to fp32."""
    with cpu_with_bf16(speeds[context.rank], context.tmp / f"cache-{context.rank}"):
        kit, _ = Trainer(recipe(context.tmp / "run")).begin()
        with kit:
            return kit.session.compute


@pytest.mark.long
def test_one_rank_with_slow_bf16_selects_the_dtype_for_all(pool: Pool) -> None:
    assert pool.run(dtype_of_rank, 2, [2.0, 0.8]) == ["fp32", "fp32"]
