"""Handling of fp16 overflows, NaN batches and gradient spikes on two ranks with compression."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.small_runs import FEATURES, config, digest, events, open_rank
from trainingkit.core import decisions
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.precision.updates import cast_weights
from trainingkit.trainer.kit import Kit

CODEC = {"codec": "all|int4(block=64)", "warmup_steps": 0, "bucket_mb": 0.02}


class Scale(nn.Module):
    """Multiplies its input by `factor`."""

    factor = 1.0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x * self.factor


class Net(nn.Module):
    """Has two compressed matrices, and can scale its activations to overflow fp16."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(FEATURES, 96)
        self.large = nn.Linear(96, 96)
        self.head = nn.Linear(96, 3)
        self.times, self.factor = Scale(), 1.0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.times(torch.tanh(self.first(x))) * self.factor
        return self.head(torch.tanh(self.large(hidden) / self.factor / self.times.factor))


def train(context: Context, folder: str, steps: int, trouble: dict[int, str], options: dict[str, Any]) -> Any:
    """Train in fp16, and return the final state. `trouble` schedules faults on the last rank."""
    session = dataclasses.replace(open_rank(context, Path(folder)), compute=options.get("compute", "fp16"))
    torch.manual_seed(1)
    model = Net()
    cast_weights(model, options.get("settings", {}).get("precision", {}).get("weights"))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    settings = config(run={"steps": steps}, sync=CODEC, **options.get("settings", {}))
    scales = []
    with Kit(session, model, optimizer, settings) as kit:
        scaler = kit._state.scaler
        if scaler is not None and kit.step_number == 0:
            scaler._scale = options.get("scale", 2.0**10)

        def loss_fn(called: Any, batch: Any) -> torch.Tensor:
            here = trouble.get(kit.step_number + 1) if context.rank == context.world_size - 1 else None
            model.times.factor = 1e6 if here == "values" else 1.0
            model.factor = 1e6 if here == "function" else 1.0
            loss = nn.functional.cross_entropy(called(batch[0]).float(), batch[1])
            return loss * {"nan": float("nan"), "gradient": 3e4, "spike": 30.0}.get(here or "", 1.0)

        for batch in kit.batches(make_batches(context.rank)):
            kit.step(loss_fn, batch)
            scales.append(scaler.get_scale() if scaler is not None else 1.0)
        state = kit._state.history.state_dict()
        residuals = digest(kit._runtime.sync.state_dict()["own"])
    found = {
        "model": digest([each.float() for each in model.state_dict().values()]),
        "optimizer": digest(optimizer.state_dict()),
    }
    return {**found, "scales": scales, "state": state, "residuals": residuals}


def make_batches(rank: int) -> list[tuple[torch.Tensor, torch.Tensor]]:
    generator = torch.Generator().manual_seed(rank)
    x = torch.randn(7, 8, FEATURES, generator=generator)
    return [(each, (each.sum(dim=1) > 0).long()) for each in x]


def committed(folder: Path, rank: int = 0) -> list[bool]:
    """Return whether each recorded step was applied rather than skipped."""
    records = read_records(RunFolder(folder).metrics(rank))[0]
    return [record.committed for record in records if isinstance(record, StepRecord)]


def read_event_texts(folder: Path, event: str = "precision") -> list[tuple[int, str]]:
    return [(step, text) for step, kind, text in events(folder) if kind == event]


def test_a_gradient_too_large_for_fp16_loses_no_step(pool: Pool, tmp_path: Path) -> None:
    ends = pool.run(train, 2, str(tmp_path), 6, {3: "gradient"}, {})
    assert ends[0]["model"] == ends[1]["model"] and ends[0]["scales"] == ends[1]["scales"]
    assert committed(tmp_path) == committed(tmp_path, 1) == [True] * 6
    assert ends[0]["scales"][:2] == [2.0**10] * 2 and 1 <= ends[0]["scales"][2] < 2.0**10
    ((step, text),) = read_event_texts(tmp_path)
    assert step == 2 and "Step 3 was recomputed in fp32: a gradient was too large for fp16 in `" in text


def test_nan_batch_is_skipped_without_lowering_the_scale(pool: Pool, tmp_path: Path) -> None:
    ends = pool.run(train, 2, str(tmp_path), 4, {2: "nan"}, {})
    assert ends[0]["model"] == ends[1]["model"] and ends[0]["scales"] == [2.0**10] * 4
    assert committed(tmp_path) == [True, False, True, True]


@pytest.mark.parametrize(
    ("trouble", "kept"),
    [("values", [{"times": "fp32", "large": "fp32"}]), ("function", [{"large": "fp32"}, {"": "fp32"}])],
)
def test_module_that_overflows_fp16_stays_in_fp32(
    pool: Pool, tmp_path: Path, trouble: str, kept: list[dict[str, str]]
) -> None:
    """If the overflow comes from a function outside any submodule, the enclosing module switches too."""
    ends = pool.run(train, 2, str(tmp_path), 5, dict.fromkeys((2, 3, 4, 5), trouble), {})
    assert committed(tmp_path) == [True] * 5 and ends[0]["model"] == ends[1]["model"]
    assert ends[0]["scales"] == [2.0**10] * 5
    assert len(read_event_texts(tmp_path)) == len(kept)
    assert read_event_texts(tmp_path)[0][1].startswith("Step 2 was recomputed in fp32: the output of `")
    rows = [row["value"] for row in decisions.read(RunFolder(tmp_path).decisions) if row["choice"] == "precision"]
    assert rows == kept


def test_excessive_loss_scale_is_corrected_in_one_step(pool: Pool, tmp_path: Path) -> None:
    ends = pool.run(train, 2, str(tmp_path), 4, {}, {"scale": 2.0**24})
    assert committed(tmp_path) == [True] * 4
    assert ends[0]["scales"][0] == ends[0]["scales"][-1] < 2.0**22, "one step told where the largest gradient fits"


@pytest.mark.parametrize(("clip", "weights"), [("norm", "bf16"), ("adaptive", None)])
def test_resumed_run_is_bitwise_exact(pool: Pool, tmp_path: Path, clip: str, weights: str | None) -> None:
    step = {"clip_norm": 0.5, "clip": clip, "spikes": "undo"}
    options = {"settings": {"step": step, "precision": {"weights": weights}}}
    whole = pool.run(train, 2, str(tmp_path / "whole"), 8, {3: "gradient"}, options)
    pool.run(train, 2, str(tmp_path / "parts"), 4, {3: "gradient"}, options)
    parts = pool.run(train, 2, str(tmp_path / "parts"), 8, {3: "gradient"}, options)
    for rank in range(2):
        assert parts[rank].pop("scales") == whole[rank].pop("scales")[4:]
        assert parts[rank] == whole[rank]


def test_gradient_spike_is_skipped(pool: Pool, tmp_path: Path) -> None:
    options = {"compute": "fp32", "settings": {"step": {"spikes": "undo"}}}
    ends = pool.run(train, 2, str(tmp_path), 42, {40: "spike"}, options)
    assert ends[0]["model"] == ends[1]["model"]
    assert [index for index, taken in enumerate(committed(tmp_path), 1) if not taken] == [40]
    ((step, text),) = read_event_texts(tmp_path, "abort")
    assert step == 40 and "Step 40 was aborted: a spike, with a gradient norm of" in text
