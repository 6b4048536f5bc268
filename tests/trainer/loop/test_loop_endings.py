"""How a user's loop ends on success, failure or request, and the progress that it prints."""

from __future__ import annotations

import contextlib
import gc
import json
import logging
import os
import resource
import signal
import sys
from collections import namedtuple
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from rich.console import Console

import trainingkit as tk
from ranks import Context, Pool
from ranks.collector import default_gc
from support.small_runs import Net, batches, config, digest, events, loss_fn, losses, open_alone, open_rank
from trainingkit.core.errors import CheckpointError, StepError
from trainingkit.core.outcome import read as read_outcomes
from trainingkit.core.records import EvalRecord, EventRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes
from trainingkit.sync.control import ControlSum, detect_lost_peers
from trainingkit.trainer.batch import count_tokens, to_device
from trainingkit.trainer.callbacks.progress import BarProgress, LineProgress, Progress, StepSummary, format_evaluation
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loss import find_loss
from trainingkit.trainer.state.control import StopRequest


@pytest.fixture(autouse=True)
def restore_thread_count() -> Iterator[None]:
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


def loop(folder: Path, action: Any = None, **sections: Any) -> Kit:
    """Train for three steps, calling `action(kit)` before each, and return the closed `Kit`."""
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with Kit(open_alone(folder), model, optimizer, config(run={"steps": 3}, **sections)) as kit:
        for batch in kit.batches(batches(3)):
            if action is not None:
                action(kit)
            kit.step(loss_fn, batch)
    return kit


def test_successful_loop_records_its_outcome_and_restores_handlers(tmp_path: Path) -> None:
    handlers = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
    kit = loop(tmp_path)
    outcome = read_outcomes(RunFolder(tmp_path))[0]
    assert (outcome.status, outcome.exit_code, outcome.step) == ("done", 0, 3)
    assert kit.exit_code == 0 and kit.finished
    assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)] == handlers
    kit.close()
    with pytest.raises(StepError, match="The kit is closed"):
        kit.step(loss_fn, batches(1)[0])


def test_snapshot_event_reports_wait_time_and_size(tmp_path: Path) -> None:
    kit = loop(tmp_path, snapshot={"every": 2})
    records, _ = read_records(RunFolder(tmp_path).metrics(0))
    told = [record for record in records if isinstance(record, EventRecord) and record.event == "snapshot"]
    assert told[0].text.startswith("Snapshot of step 2: training waited ") and told[0].detail["waited_s"] > 0
    assert kit.step_number % 2 == 1, "so the last one is waited for"
    files = (RunFolder(tmp_path).snapshots / f"step-{kit.step_number:08d}").iterdir()
    size = sum(file.stat().st_size for file in files if file.name != "manifest.json")
    assert told[-1].detail["bytes"] == size and f"{format_bytes(size)}: training waited " in told[-1].text


@pytest.mark.parametrize("ends", ["well", "badly"])
def test_gc_is_frozen_during_the_run_and_unfrozen_after(
    tmp_path: Path, ends: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trainingkit.trainer.loop.loop.STEPS_BEFORE_GC_FREEZE", 2)
    left_out: list[int] = []

    def record_gc_freeze_count(kit: Kit) -> None:
        left_out.append(gc.get_freeze_count())
        if ends == "badly" and kit.step_number == 2:
            raise ZeroDivisionError

    with default_gc():
        with contextlib.suppress(ZeroDivisionError):
            loop(tmp_path, record_gc_freeze_count)
        assert left_out[:2] == [0, 0] and left_out[2] > 10_000
        assert gc.get_freeze_count() == 0


def test_failed_loop_records_the_error_and_releases_resources(tmp_path: Path) -> None:
    handlers = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]

    def fail(kit: Kit) -> None:
        if kit.step_number == 2:
            raise ZeroDivisionError("in my own code")

    with pytest.raises(ZeroDivisionError):
        loop(tmp_path, fail)
    outcome = read_outcomes(RunFolder(tmp_path))[0]
    assert (outcome.status, outcome.exit_code, outcome.step) == ("failed", 1, 2)
    assert outcome.message == "ZeroDivisionError: in my own code"
    assert "in fail" in outcome.traceback
    assert events(tmp_path)[-1] == (2, "error", "in my own code")
    assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)] == handlers


def test_unwritable_outcome_does_not_mask_the_original_error(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    handlers = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]

    def break_outcomes_folder_and_raise(kit: Kit) -> None:
        outcomes = kit.session.run.outcomes_folder
        outcomes.rmdir()
        outcomes.touch()
        raise ZeroDivisionError("in my own code")

    with pytest.raises(ZeroDivisionError, match="in my own code"):
        loop(tmp_path, break_outcomes_folder_and_raise)
    assert "the outcome of rank 0 cannot be written: " in caplog.text
    assert "the loop failed after step 0" in caplog.text
    assert events(tmp_path)[-1] == (0, "error", "in my own code"), "what comes after it is done, too"
    assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)] == handlers


def test_sys_exit_inside_the_loop_is_no_failure(tmp_path: Path) -> None:
    def exit_after_step_two(kit: Kit) -> None:
        if kit.step_number == 2:
            raise SystemExit(kit.exit_code)

    with pytest.raises(SystemExit):
        loop(tmp_path, exit_after_step_two)
    outcome = read_outcomes(RunFolder(tmp_path))[0]
    assert (outcome.status, outcome.step) == ("done", 2)
    assert loop(tmp_path).step_number == 3, "the state was saved, and the run went on to its end"
    assert sorted(losses(tmp_path)) == [1, 2, 3]


def test_failed_final_save_fails_the_run(tmp_path: Path) -> None:
    def break_snapshot_folder(kit: Kit) -> None:
        if kit.step_number == 2:
            (tmp_path / "snapshots").rmdir()
            (tmp_path / "snapshots").touch()

    with pytest.raises(CheckpointError):
        loop(tmp_path, break_snapshot_folder)
    outcome = read_outcomes(RunFolder(tmp_path))[0]
    assert (outcome.status, outcome.exit_code, outcome.step) == ("failed", 1, 3)


def test_failed_save_raises_before_the_next_save(tmp_path: Path) -> None:
    def inject_snapshot_error(kit: Kit) -> None:
        if kit.step_number == 1:
            kit._runtime.checkpointer._snapshots.wait = lambda: None  # type: ignore[method-assign]
            thread = kit._runtime.checkpointer._snapshots._thread
            assert thread is not None
            thread.join()
            kit._runtime.checkpointer._snapshots._error = CheckpointError("the disk is gone")
            del kit._runtime.checkpointer._snapshots.wait

    with pytest.raises(CheckpointError, match="the disk is gone"):
        loop(tmp_path, inject_snapshot_error, snapshot={"every": 1, "keep": 1}, step={"max_aborts": 1})
    assert sorted(losses(tmp_path)) == [1, 2]


def test_a_full_disk_drops_records_with_one_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A limit on the file size makes the kernel refuse appends, as a full disk does."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)

    def block_writes_for_two_steps(kit: Kit) -> None:
        size = RunFolder(tmp_path).metrics(0).stat().st_size
        resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]) if kit.step_number < 2 else limits)

    try:
        loop(tmp_path, block_writes_for_two_steps)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert capsys.readouterr().out.count("File too large. Training continues") == 1
    assert sorted(losses(tmp_path)) == [3]
    outcome = read_outcomes(RunFolder(tmp_path))[0]
    assert (outcome.status, outcome.step) == ("done", 3)


def test_attach_accepts_a_dict_of_settings(tmp_path: Path) -> None:
    level, handlers = logging.getLogger().level, list(logging.getLogger().handlers)
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    settings = {"run": {"steps": 3, "folder": str(tmp_path / "run"), "threads": 1}}
    with tk.attach(model, optimizer, settings) as kit:
        for batch in kit.batches(batches(3)):
            loss = kit.step(loss_fn, batch)
            assert loss == losses(tmp_path / "run")[kit.step_number]
    assert (tmp_path / "run" / "report.html").exists()
    assert (logging.getLogger().level, logging.getLogger().handlers) == (level, handlers)


def test_first_signal_stops_after_the_step_and_second_interrupt_raises_immediately(tmp_path: Path) -> None:
    kit = loop(tmp_path, lambda kit: os.kill(os.getpid(), signal.SIGTERM))
    assert (kit.step_number, kit.stopped, kit.exit_code) == (1, "SIGTERM", 75)
    assert read_outcomes(RunFolder(tmp_path))[0].status == "preempted"
    stop = StopRequest()
    stop.install()
    try:
        os.kill(os.getpid(), signal.SIGINT)
        assert stop.requested == "SIGINT"
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)
    finally:
        stop.restore()


def train_and_evaluate(context: Context, folder: str, resume_at: int | None) -> dict[str, float]:
    """Train a model whose BatchNorm statistics differ between ranks, and return its evaluation metrics."""
    torch.manual_seed(1)
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    settings = config(run={"steps": 3 if resume_at is None else resume_at})
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit:
        for batch in kit.batches(batches(5, rank=context.rank)):
            kit.step(loss_fn, batch)
        return kit.evaluate(batches(2 + context.rank, rank=7), loss_fn)


def test_evaluation_is_the_same_on_all_ranks_and_after_a_resume(pool: Pool, tmp_path: Path) -> None:
    first = pool.run(train_and_evaluate, 2, str(tmp_path), None)
    again = pool.run(train_and_evaluate, 2, str(tmp_path), None)
    assert first[0] == first[1] == again[0] == again[1]


def control_sums(context: Context) -> list[list[float]]:
    """Run three consecutive control all-reduces."""
    control = ControlSum(context.group, width=2)
    seen = []
    for step in range(3):
        control.start([float(context.rank), float(step)])
        seen.append(control.finish())
    return seen


def test_control_message_is_summed_over_ranks(pool: Pool) -> None:
    assert pool.run(control_sums, 3) == [[[3.0, 0.0], [3.0, 3.0], [3.0, 6.0]]] * 3
    alone = ControlSum(None, width=1)
    alone.start([4.0])
    assert alone.finish() == [4.0]


def test_only_connection_errors_become_peer_lost() -> None:
    with pytest.raises(Exception, match="Lost the connection to another rank"), detect_lost_peers():
        raise RuntimeError("[enforce fail at gloo/transport/tcp/pair.cc] Connection closed by peer")
    with pytest.raises(RuntimeError, match="shape mismatch"), detect_lost_peers():
        raise RuntimeError("shape mismatch")


def test_progress_lines_show_loss_throughput_and_network_wait(capsys: pytest.CaptureFixture[str]) -> None:
    lines = LineProgress(6, every=3, start_step=1)
    for step in range(2, 7):
        lines.step(StepSummary(step, 1.25, 1000, 0.5, 0.25, 0))
    lines.message(format_evaluation(EvalRecord(1, 6, 0.0, {"loss": 1.5, "bits_per_byte": 2.0}, 8, 0.25)))
    shown = capsys.readouterr().out.splitlines()
    assert [line.split()[1] for line in shown[:-1]] == ["2/6", "3/6", "6/6"]
    assert all("loss 1.2500" in line and "2 k tokens/s" in line and "network wait 50%" in line for line in shown[:-1])
    assert shown[-1] == "step 6  validation loss 1.5000  bits per byte 2.0000  (8 samples, 250 ms)"


@pytest.mark.parametrize("columns", [60, 80, 100])
def test_the_bar_shows_all_figures_of_slow_steps_in_a_narrow_terminal(capsys, monkeypatch, columns: int) -> None:
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr("rich._console", Console(width=columns, force_terminal=False, get_time=lambda: clock.now_s))
    bar = BarProgress(10, start_step=0)
    for step in range(1, 4):
        clock.now_s = 40.0 * step
        bar.step(StepSummary(step, 1.5, 4000, 40.0, 4.0, 2_620_000, 9_770_000))
    bar.close()
    shown = " ".join(capsys.readouterr().out.split())
    assert "3/10 0:02:00 < 0:04:40" in shown
    assert "loss 1.5000 100 tokens/s network wait 10% sent 2.62 MB/step (3.7x less than fp32)" in shown


def test_the_time_estimate_omits_the_initial_evaluation_and_the_first_step(capsys, monkeypatch) -> None:
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("trainingkit.trainer.callbacks.progress.time", clock)
    lines = LineProgress(13, every=3, start_step=0)
    for step, now_s in enumerate([40.0, 42.0, 44.0], start=1):
        clock.now_s = now_s
        lines.step(StepSummary(step, 1.0, 100, 2.0, 0.0, 0))
    first, third = capsys.readouterr().out.splitlines()
    assert first.endswith("40 s so far")
    assert third.endswith("about 20 s left")


def test_elapsed_time_continues_after_a_membership_change(capsys, monkeypatch) -> None:
    clock = SimpleNamespace(now_s=100.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("trainingkit.trainer.callbacks.progress.time", clock)
    kit = SimpleNamespace(
        config=SimpleNamespace(run=SimpleNamespace(steps=1, log_every=1)), step_number=0, world_size=1
    )
    progress = Progress(lambda: 0, sync=lambda: SimpleNamespace(describe=dict))
    progress.on_train_start(kit)
    clock.now_s = 140.0
    progress.on_world_change(kit)
    progress.on_step_end(kit, SimpleNamespace(step=1, loss=1.0, tokens=9, seconds=1.0, phases={}, wire_bytes=0))
    assert capsys.readouterr().out == "step 1/1  loss 1.0000  9 tokens/s  took 40 s\n"


def test_slow_steps_get_a_progress_line_before_log_every(capsys, monkeypatch) -> None:
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("trainingkit.trainer.callbacks.progress.time", clock)
    lines = LineProgress(None, every=100, start_step=0)
    for step, now_s in enumerate([20.0, 40.0, 60.0, 80.0, 200.0, 300.0], start=1):
        clock.now_s = now_s
        lines.step(StepSummary(step, 1.0, 100, 2.0, 0.0, 0))
    assert [line.split()[1] for line in capsys.readouterr().out.splitlines()] == ["1", "3", "5", "6"]


def test_progress_line_averages_steps_since_the_previous_line(capsys: pytest.CaptureFixture[str]) -> None:
    """Only every fourth step sends data, and no progress line falls on such a step."""
    lines = LineProgress(None, every=10, start_step=0)
    for step in range(1, 21):
        sent = 400_000 if step % 4 == 3 else 0
        lines.step(StepSummary(step, float(step), 100, 0.9 if step == 15 else 0.1, 0.05, sent, 1_600_000))
    first, tenth, last = capsys.readouterr().out.splitlines()
    assert "loss 1.0000  1 k tokens/s  network wait 50%  sent 0 B/step" in first
    assert "loss 10.0000  1 k tokens/s  network wait 50%  sent 88.9 kB/step (18.0x less than fp32)" in tenth
    assert "loss 20.0000  556 tokens/s  network wait 28%  sent 120 kB/step (13.3x less than fp32)" in last


Pair = namedtuple("Pair", ["x", "y"])


def test_batch_and_loss_helpers_accept_many_structures() -> None:
    x = torch.zeros(3, 2)
    moved = to_device([Pair(x, {"n": x}), (x, 1)], torch.device("cpu"))
    assert isinstance(moved[0], Pair) and torch.equal(moved[0].y["n"], x) and moved[1][1] == 1
    assert count_tokens({"labels": torch.tensor([[1, -100], [2, 3]])}) == 3
    assert [count_tokens(batch) for batch in ({"x": x}, (x, x), x, 7)] == [3, 3, 3, 1]
    loss = torch.tensor(2.0)
    assert all(find_loss(output) is loss for output in (loss, {"loss": loss}, (loss, x), [loss]))
    for output in (x, None, {}, ()):
        with pytest.raises(StepError, match="did not return a loss"):
            find_loss(output)
    assert digest(json.loads("[1]")) == digest([1])


def test_a_message_does_not_continue_the_line_of_a_tqdm_bar(capsys, monkeypatch):
    from tqdm import tqdm

    monkeypatch.setattr(tqdm, "monitor_interval", 0)
    with tqdm(total=3, file=sys.stdout):
        LineProgress(3, every=1, start_step=0).message("h1 has joined.")
    assert "h1 has joined." in capsys.readouterr().out.splitlines()
