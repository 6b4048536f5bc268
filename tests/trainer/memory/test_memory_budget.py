"""A memory budget is met with minimal activation checkpointing and unchanged results."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

import trainingkit as tk
from ranks import Context, Pool
from ranks.cli import run_cli
from support.small_runs import config, digest, open_rank
from support.tensor_meter import TensorMeter
from trainingkit.core.errors import StepError
from trainingkit.core.runfolder import RunFolder
from trainingkit.models.forward_wrappers import Slot, is_wrapped
from trainingkit.recovery import newest_good
from trainingkit.sync.local_steps.fragment import Fragment
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.memory.budget import CHOOSE_STEP, STEP, USABLE_FRACTION
from trainingkit.trainer.memory.checkpointing import BlockChooser
from trainingkit.trainer.memory.measured_block import MeasuredBlock
from trainingkit.trainer.memory_model import ActivationBytes

WIDTH, BLOCKS, ROWS = 32, 5, 2_000


class Wide(nn.Module):
    """Applies a residual block with dropout, whose saved activations are five times the size of its input."""

    def __init__(self) -> None:
        super().__init__()
        self.linear, self.drop = nn.Linear(WIDTH, WIDTH), nn.Dropout(0.2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.drop(torch.relu(self.linear(x)).exp().cos().sin())


class Net(nn.Module):
    """Has layers before and after its repeated blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.stem, self.head = nn.Linear(8, WIDTH), nn.Linear(WIDTH, 1)
        self.blocks = nn.ModuleList(Wide() for _ in range(BLOCKS))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.stem(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def net() -> nn.Module:
    torch.manual_seed(0)
    return Net()


def loss_fn(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    return model(batch).square().mean()


def make_kit(
    folder: Path, steps: int, budget: str | None, kind: type[torch.optim.Optimizer] = torch.optim.SGD
) -> tuple[Any, torch.Tensor]:
    """Return a `Kit` with this memory budget, and a batch to train on."""
    model = net()
    optimizer = kind(model.parameters(), lr=0.01)  # pyright: ignore[reportCallIssue]
    settings = {"run": {"folder": str(folder), "steps": steps}, "memory": {"budget": budget}}
    batch = torch.randn(ROWS, 8, generator=torch.Generator().manual_seed(1))
    kit = tk.attach(model, optimizer, settings)
    torch.manual_seed(7)
    return kit, batch


def budget_meter(monkeypatch: pytest.MonkeyPatch) -> TensorMeter:
    """Return a meter that memory budgets read in place of this process's RSS."""
    meter = TensorMeter()
    for name in ("peak_bytes", "reset_peak"):
        monkeypatch.setattr(f"trainingkit.trainer.memory.budget.{name}", getattr(meter, name))
    return meter


@given(st.integers(1, 500), st.integers(1, 500), st.integers(-20_000, 200_000))
def test_calibrated_passes_stay_within_the_measured_room(first: int, later: int, spare: int) -> None:
    activations = ActivationBytes(BLOCKS, block=100, boundary=10, rest=20, fixed=1000)
    blocks = BlockChooser(net(), activations, verifies=False)
    room = activations.peak(first, blocks.choose(first)) + spare
    blocks.calibrate(spare)
    fitting = [count for count in range(BLOCKS) if activations.peak(later, count) < room]
    assert blocks.choose(later) == min(fitting, default=BLOCKS)


def test_partial_checkpointing_meets_the_budget_with_equal_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The budget has room for half of the activations that a first run measures."""
    plain, batch = make_kit(tmp_path / "plain", 7, None)
    with plain:
        losses = [plain.step(loss_fn, batch) for _ in range(7)]
    roomy, batch = make_kit(tmp_path / "roomy", CHOOSE_STEP, "900GB")
    with roomy, budget_meter(monkeypatch):
        budget = roomy._loop.budget
        for _ in range(CHOOSE_STEP):
            budget.peaks.clear()
            roomy.step(loss_fn, batch)
        assert budget.blocks.step_counts == [0]
        limit = int((budget.peaks[STEP] + 0.5 * BLOCKS * budget.blocks.activations.block) / USABLE_FRACTION)
    kit, batch = make_kit(tmp_path / "kept", 7, f"{limit}B")
    with kit, budget_meter(monkeypatch) as meter:
        found = [kit.step(loss_fn, batch) for _ in range(7)]
        assert kit._loop.budget.blocks.step_counts == [BLOCKS - BLOCKS // 2]
        assert 0 < meter.peak_bytes() <= limit
    assert found == pytest.approx(losses, rel=1e-5)
    events = (tmp_path / "kept" / "metrics" / "rank-0.jsonl").read_text()
    assert "blocks use activation checkpointing" in events


def test_impossible_budget_fails_with_remedies(tmp_path: Path) -> None:
    kit, batch = make_kit(tmp_path, 5, "50 MB", torch.optim.AdamW)
    with pytest.raises(StepError, match="Peak memory exceeds") as caught, kit:
        for _ in range(5):
            kit.step(loss_fn, batch)
    assert "batch.size" in str(caught.value) and "8-bit" in str(caught.value)


def reported_peaks(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Mock the peak memory that budgets read as the maximum of a list, and return that list."""
    peaks: list[int] = []
    monkeypatch.setattr("trainingkit.trainer.memory.budget.peak_bytes", lambda _device: max(peaks, default=1))
    monkeypatch.setattr("trainingkit.trainer.memory.budget.reset_peak", lambda _device: peaks.clear())
    return peaks


def exceed_on_last_rank(context: Context, folder: str, phase: str) -> tuple[str, int]:
    """Exceed the last rank's memory budget during `phase`, and return the error message and the last step."""

    def build(budget: str | None) -> Kit:
        model = net()
        settings = config(run={"steps": 9}, snapshot={"every": 7}, memory={"budget": budget}, sync={"codec": "none"})
        return Kit(open_rank(context, Path(folder)), model, torch.optim.SGD(model.parameters(), lr=0.01), settings)

    def greedy(function: Any, when: str) -> Any:
        """Wrap `function` so that it reports a 2 GB peak if `when` is the phase under test."""
        return lambda *args, **kwargs: (peaks.append(2 * 10**9 * (phase == when)), function(*args, **kwargs))[1]

    with pytest.MonkeyPatch.context() as monkeypatch:
        peaks = reported_peaks(monkeypatch)
        monkeypatch.setattr(Checkpointer, "save", greedy(Checkpointer.save, "snapshot"))
        kit = build("1GB" if context.rank else None)
        with pytest.raises(StepError) as caught, kit:
            for batch in [torch.ones(2, 8)] * 9 if phase == "step" else kit.batches([torch.ones(2, 8)]):
                kit.step(greedy(loss_fn, "step"), batch)
                if kit.step_number == 5:
                    kit.evaluate([batch], greedy(loss_fn, "evaluation"))
    return str(caught.value), kit.step_number


@pytest.mark.parametrize(("phase", "last_step"), [("step", 4), ("evaluation", 6), ("snapshot", 8)])
def test_exceeding_the_memory_budget_saves_a_snapshot_and_fails_all_ranks(
    pool: Pool, tmp_path: Path, phase: str, last_step: int
) -> None:
    for message, step in pool.run(exceed_on_last_rank, 2, str(tmp_path), phase):
        assert f"on rank 1. Step {last_step} is saved" in message and f"2 GB in the {phase} phase" in message
        assert step == last_step
    saved, _ = newest_good(tmp_path / "snapshots")
    assert saved is not None and saved.step == last_step


@pytest.mark.parametrize("steps", [3, 4])
def test_a_run_that_finishes_above_its_budget_only_warns(tmp_path: Path, steps: int) -> None:
    kit, batch = make_kit(tmp_path, steps, "1MB")
    with kit:
        for each in kit.batches([batch]):
            kit.step(loss_fn, each)
    assert (kit.step_number, kit.exit_code) == (steps, 0)
    assert "exceeded memory.budget (1 MB)" in (tmp_path / "metrics" / "rank-0.jsonl").read_text()


def test_step_over_the_memory_budget_enables_checkpointing_and_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peaks = reported_peaks(monkeypatch)
    kit, batch = make_kit(tmp_path, 7, "1GB")
    with kit:
        for step in range(7):
            peaks.append(2 * 10**9 * (step == 5))
            kit.step(loss_fn, batch)
        assert kit._loop.budget.blocks.step_counts == [BLOCKS]
    assert "exceeded memory.budget (1 GB) with 2 GB" in (tmp_path / "metrics" / "rank-0.jsonl").read_text()


@pytest.mark.long
def test_exceeding_the_memory_budget_while_loading_fails_and_allows_resume(tmp_path: Path) -> None:
    settings = ["--set", "memory.budget=1MB", "--set", "run.folder=run", "--set", "run.steps=3"]
    failed = run_cli(["train", str(Path(__file__).parents[1] / "tiny.toml"), *settings], cwd=tmp_path, deadline_s=110)
    assert failed.code == 1 and "in the loading phase" in failed.stderr and "Step 1 is saved" in failed.stderr
    resumed = run_cli(["resume", "run", "--set", "memory.budget=900GB"], cwd=tmp_path, deadline_s=110)
    assert resumed.code == 0, resumed.stderr


def _train_with_local_steps(context: Context, budget: str | None) -> tuple[list[int], str]:
    """Return the number of live gradients at the start of each sync round, and a digest of the final weights."""
    settings = ["sync.codec='every(2)|all|int4(block=64)'", "sync.islands='off'", "run.steps=4"]
    settings += [f"memory.budget='{budget}'"] if budget else []
    launch, live, digests = Fragment.launch, [], []

    def count_gradients_and_launch(fragment: Fragment, meter, **options) -> bool:
        live.append(sum(parameter.grad is not None for parameter in fragment.parameters()))
        return launch(fragment, meter, **options)

    class WeightDigestRecorder(tk.Callback):
        def on_train_end(self, kit: Kit, status: str) -> None:
            digests.append(digest(kit.model.state_dict()))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Fragment, "launch", count_gradients_and_launch)
        run = RunFolder(context.tmp / "run")
        tk.Trainer(Path(__file__).parents[1] / "tiny.toml", settings, run=run, callbacks=[WeightDigestRecorder()]).fit()
    return live, digests[0]


def test_memory_budget_frees_gradients_before_a_sync_round(pool: Pool) -> None:
    (kept, expected), _ = pool.run(_train_with_local_steps, 2, None)
    (freed, weights), _ = pool.run(_train_with_local_steps, 2, "900GB")
    assert min(kept) > 0 and freed == [0] * len(kept)
    assert weights == expected


def _train_recipe(context: Context, *settings: str) -> tuple[list[float], list[int]]:
    """Return the losses, and the checkpointed blocks of each training pass."""
    losses, counts = [], []

    class Recorder(tk.Callback):
        def on_train_start(self, kit: Kit) -> None:
            def record(*_: Any) -> None:
                if torch.is_grad_enabled():
                    counts.append(sum(is_wrapped(each, Slot.CHECKPOINTING) for each in kit.model.modules()))

            next(each for each in kit.model.modules() if isinstance(each, nn.Embedding)).register_forward_hook(record)

        def on_step_end(self, kit: Kit, metrics: Any) -> None:
            losses.append(metrics.loss)

    small = ["model.layers=2", "model.hidden=32", "model.feed_forward=48", "data.seq_len=32", "data.kind=text"]
    fixed = ["run.steps=5", "run.tune=false", "sync.codec=none", "precision.compute=fp32", "balance=off"]
    tk.Trainer("default", [*small, *fixed, *settings], run=RunFolder(context.tmp / "run"), callbacks=[Recorder()]).fit()
    return losses, counts


@pytest.mark.long
@pytest.mark.parametrize("shards", [1, 2])
def test_ample_budget_checkpoints_only_the_first_steps_of_a_recipe(pool: Pool, tmp_path: Path, shards: int) -> None:
    (tmp_path / "words.txt").write_text("".join(f"{n} is {n * n} squared\n" for n in range(900)))
    settings = [f"parallel.shard={shards}", f"data.path='{tmp_path / 'words.txt'}'"]
    (expected, plain), _ = pool.run(_train_recipe, 2, *settings)
    (losses, counts), _ = pool.run(_train_recipe, 2, *settings, "memory.budget='900GB'")
    assert losses == pytest.approx(expected, rel=1e-5)
    assert not any(plain) and all(counts[:CHOOSE_STEP]) and counts[-1] == 0


def test_budget_does_not_change_losses_of_a_decoder_with_kv_cache(tmp_path: Path) -> None:
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "vocab_size": 64}
    words = torch.randint(0, 64, (2, 16), generator=torch.Generator().manual_seed(0))
    mask = torch.ones_like(words)
    mask[0, 12:] = 0
    losses = {}
    for budget in (None, "900GB"):
        torch.manual_seed(0)
        model = LlamaForCausalLM(LlamaConfig(num_attention_heads=2, **sizes))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        settings = {"run": {"folder": str(tmp_path / str(budget)), "steps": 4}, "memory": {"budget": budget}}
        with tk.attach(model, optimizer, settings) as kit:
            batch = {"input_ids": words, "attention_mask": mask, "labels": words}
            losses[budget] = [kit.step(lambda model, batch: model(**batch).loss, batch) for _ in range(4)]
        assert model.config.use_cache, "as it was"
    assert losses["900GB"] == pytest.approx(losses[None], rel=1e-5)


class Unrepeatable(Wide):
    """Returns a different output on each call."""

    calls = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        return super().forward(x) * self.calls


class OwnGenerator(Wide):
    """Scales its output by a random number from a private generator."""

    def __init__(self) -> None:
        super().__init__()
        self.generator = torch.Generator().manual_seed(0)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) * torch.rand((), generator=self.generator)


def test_block_with_unrepeatable_gradients_is_detected() -> None:
    for kind, gradients_match in ((Wide, True), (Unrepeatable, True), (OwnGenerator, False)):
        module = kind()
        block = MeasuredBlock(module)
        module(torch.randn(64, WIDTH, requires_grad=True)).sum().backward()
        assert block.gradients_match is gradients_match, kind
        assert block.bytes >= 64 * 4 * WIDTH * 4, "four of its results"
        block.remove()
        assert "forward" not in module.__dict__
