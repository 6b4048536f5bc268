"""Callbacks: when hooks fire, what they receive, their requests and their state; `kit.log`; the progress output."""

from __future__ import annotations

import contextlib
import dataclasses
import io
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch

import trainingkit as tk
from ranks import Context, Pool
from support.small_runs import Net, batches, config, events, loss_fn, open_alone, open_rank
from trainingkit.core.errors import ConfigError
from trainingkit.core.outcome import read as read_outcomes
from trainingkit.core.records import EvalRecord, LogRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.callbacks import EndStatus, RunContext, StepMetrics
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session.session import Session

INT4 = "all|int4(block=64)"
LOCAL = f"every(4)|{INT4}"


class Trace(tk.Callback):
    """Records hook calls and step metrics, and keeps a step counter as its saved state."""

    def __init__(self, increment: int = 1) -> None:
        self.calls: list[str] = []
        self.metrics: list[StepMetrics] = []
        self.count, self._increment = 0, increment

    def on_train_start(self, kit: RunContext) -> None:
        self.calls.append(f"start {self.count}")

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        self.calls.append(f"step {metrics.step}")
        self.metrics.append(metrics)
        self.count += self._increment

    def on_log(self, kit: RunContext, values: Mapping[str, float]) -> None:
        self.calls.append(f"log {values}")

    def on_eval(self, kit: RunContext, result: EvalRecord) -> None:
        self.calls.append(f"eval {result.step}")

    def on_checkpoint(self, kit: RunContext, step: int) -> None:
        self.calls.append(f"save {step}")

    def on_train_end(self, kit: RunContext, status: EndStatus) -> None:
        self.calls.append(status)

    def state_dict(self) -> dict[str, Any]:
        return {"count": self.count}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.count = state_dict["count"]


def make_kit(session: Session, *callbacks: tk.Callback, lr: float = 0.1, **sections: Any) -> Kit:
    torch.manual_seed(1)
    model = Net(0.0, norm=False)
    return Kit(session, model, torch.optim.SGD(model.parameters(), lr=lr), config(**sections), callbacks=callbacks)


def run(kit: Kit) -> None:
    """Run the training loop on twelve batches whose size depends on the rank."""
    for batch in kit.batches(batches(12, 2 + 4 * kit.rank, rank=kit.rank)):
        kit.step(loss_fn, batch)


def test_hooks_fire_in_order_and_logged_values_reach_the_records(tmp_path: Path) -> None:
    trace = Trace()
    with make_kit(open_alone(tmp_path), trace, run={"steps": 2}, step={"accumulate": 2}) as kit:
        run(kit)
        kit.log({"accuracy": torch.tensor(0.5, requires_grad=True)})
        kit.evaluate(batches(1), loss_fn)
    assert trace.calls == ["start 0", "step 1", "step 2", "log {'accuracy': 0.5}", "eval 2", "save 2", "done"]
    records, _ = read_records(RunFolder(tmp_path).metrics(0))
    assert [(each.step, each.values) for each in records if isinstance(each, LogRecord)] == [(2, {"accuracy": 0.5})]


def test_callbacks_see_retried_and_skipped_steps_once(tmp_path: Path) -> None:
    trace, factors = Trace(), iter([math.inf, 1.0, math.inf, math.inf])
    with make_kit(dataclasses.replace(open_alone(tmp_path), compute="bf16"), trace) as kit:
        for batch in batches(2):
            kit.step(lambda model, batch: loss_fn(model, batch) * next(factors), batch)
    assert not list(factors)
    assert [(each.step, each.skip_reason) for each in trace.metrics] == [(1, None), (2, "the gradient is not finite")]


def test_two_callbacks_of_one_class_resume_with_their_own_states(tmp_path: Path) -> None:
    for steps in (2, 3):
        ones, tens = Trace(1), Trace(10)
        with make_kit(open_alone(tmp_path), ones, tens, run={"steps": steps}) as kit:
            run(kit)
        assert (ones.count, tens.count) == (steps, 10 * steps)


def crash_after(context: Context, folder: Path, steps: int) -> list[str]:
    """Train with a journal up to step `steps`, fail the run, and return the hook calls."""
    trace, sections = Trace(), {"sync": {"codec": INT4}, "journal": {"steps": "squeezed"}, "run": {"steps": steps}}
    kit = make_kit(open_rank(context, folder), trace, lr=0.1, **sections)
    run(kit)
    kit._runtime.checkpointer.wait()
    kit.fail(RuntimeError("crash"))
    return trace.calls


def test_replay_restores_the_state_without_firing_hooks(pool: Pool, tmp_path: Path) -> None:
    pool.run(crash_after, 2, tmp_path, 3)
    assert pool.run(crash_after, 2, tmp_path, 4) == [["start 3", "save 3", "step 4", "failed"]] * 2


class Requests(tk.Callback):
    """Requests a snapshot after step 1 and a stop after step 5, on rank 1 only."""

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        if kit.rank == 1 and metrics.step == 1:
            kit.request_save()
        if kit.rank == 1 and metrics.step == 5:
            kit.request_stop()


def train_with_requests(context: Context, folder: Path, codec: str) -> tuple[list[str], int]:
    """Train with `Requests`, and return the hook calls other than start and steps, and the exit code."""
    trace = Trace()
    with make_kit(open_rank(context, folder), Requests(), trace, sync={"codec": codec}, run={"steps": 12}) as kit:
        run(kit)
    return [call for call in trace.calls[1:] if not call.startswith("step")], kit.exit_code


@pytest.mark.parametrize(("codec", "delay"), [("none", 1), (LOCAL, 2)])
def test_callback_requests_from_one_rank_apply_to_all_ranks(pool: Pool, tmp_path: Path, codec: str, delay: int) -> None:
    assert (
        pool.run(train_with_requests, 2, tmp_path, codec)
        == [([f"save {1 + delay}", f"save {5 + delay}", "done"], 0)] * 2
    )


def train_and_capture_stdout(
    context: Context, folder: Path, codec: str, hosts: int, every: int
) -> tuple[list[StepMetrics], str]:
    session, trace = open_rank(context, folder), Trace()
    if hosts == 2:
        session = dataclasses.replace(session, place=dataclasses.replace(session.place, local_rank=0))
    with (
        contextlib.redirect_stdout(io.StringIO()) as output,
        make_kit(session, trace, sync={"codec": codec}, run={"steps": 5, "log_every": every}) as kit,
    ):
        run(kit)
    return trace.metrics, output.getvalue()


@pytest.mark.parametrize(("codec", "hosts", "every"), [("none", 1, 3), (LOCAL, 2, 3), ("none", 2, 0)])
def test_each_host_prints_the_mean_loss(pool: Pool, tmp_path: Path, codec: str, hosts: int, every: int) -> None:
    (first, output), (second, other_output) = pool.run(train_and_capture_stdout, 2, tmp_path, codec, hosts, every)
    for step in (1, 3, 5):
        a, b = first[step - 1], second[step - 1]
        assert a.local_loss != b.local_loss and a.tokens == 8
        assert a.loss == b.loss == pytest.approx((2 * a.local_loss + 6 * b.local_loss) / 8)
        line = f"step {step}/5  loss {a.loss:.4f}"
        assert line in output if every else output == ""
        assert line in other_output if every and hosts == 2 else other_output == ""


def test_early_stopping_ends_at_the_evaluation_and_stays_stopped(tmp_path: Path) -> None:
    for _ in range(2):
        with make_kit(open_alone(tmp_path), tk.EarlyStopping(patience=2), lr=0.0) as kit:
            for batch in kit.batches(batches(9)):
                kit.step(loss_fn, batch)
                kit.evaluate(batches(1), loss_fn)
        assert (kit.step_number, kit.exit_code) == (3, 0)
    assert [step for step, event, _ in events(tmp_path) if event == "early_stop"] == [3, 3]


def test_early_stopping_replaces_a_first_loss_of_nan(tmp_path: Path) -> None:
    with make_kit(open_alone(tmp_path), tk.EarlyStopping(patience=2), lr=0.0) as kit:
        for batch in kit.batches(batches(5)):
            kit.step(loss_fn, batch)
            offset = float("nan") if kit.step_number == 1 else -kit.step_number
            kit.evaluate(batches(1), lambda model, batch, offset=offset: loss_fn(model, batch) + offset)
    assert kit.step_number == 5


def test_failing_hook_fails_the_run_and_other_callbacks_still_finish(tmp_path: Path) -> None:
    class RaisingCallback(tk.Callback):
        def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
            raise ValueError("first")

        def on_train_end(self, kit: RunContext, status: EndStatus) -> None:
            raise ValueError("second")

    trace = Trace()
    with pytest.raises(ValueError, match="first"), make_kit(open_alone(tmp_path), trace, RaisingCallback()) as kit:
        run(kit)
    assert trace.calls[-1] == read_outcomes(RunFolder(tmp_path))[0].status == "failed"


def test_bad_arguments_are_refused(tmp_path: Path) -> None:
    not_callbacks: list[Any] = [[Trace], Trace(), [print]]
    for wrong in not_callbacks:
        with pytest.raises(ConfigError, match="must be a list of"):
            tk.Trainer("default", callbacks=wrong)
    not_metrics: list[Any] = [0.5, {"a": "1"}, {1: 1.0}, {"a": torch.ones(2)}, {"a": None}]
    with make_kit(open_alone(tmp_path)) as kit:
        for wrong in not_metrics:
            with pytest.raises(ConfigError, match="takes a dict of numbers"):
                kit.log(wrong)


def test_attach_trains_and_resumes_a_compiled_model(tmp_path: Path) -> None:
    def losses(folder: str, steps: int, *, compiled: bool) -> list[float]:
        """Train a compiled or eager model up to step `steps`, and return the losses."""
        torch.manual_seed(1)
        model: Any = torch.compile(Net(0.0), backend="eager") if compiled else Net(0.0)
        trace, optimizer = Trace(), torch.optim.SGD(model.parameters(), lr=0.1)
        settings = {"run": {"steps": steps, "folder": str(tmp_path / folder)}, "precision": {"compute": "fp32"}}
        with tk.attach(model, optimizer, settings, callbacks=[trace]) as kit:
            run(kit)
            kit.log({"steps": steps})
        return [each.loss for each in trace.metrics]

    assert losses("a", 2, compiled=True) + losses("a", 4, compiled=True) == losses("b", 4, compiled=False)


def train_pipeline(context: Context, folder: Path) -> list[StepMetrics]:
    trace = Trace()
    overrides = ["workers=4", "parallel.pipeline=2", "parallel.micro_batches=2", "model.layers=2", "run.steps=2"]
    tk.Trainer(Path(__file__).parents[1] / "tiny.toml", overrides, run=RunFolder(folder), callbacks=[trace]).fit()
    return trace.metrics


@pytest.mark.slow
def test_replicated_pipelines_report_their_mean_loss(pool: Pool, tmp_path: Path) -> None:
    last = [metrics[1] for metrics in pool.run(train_pipeline, 4, tmp_path, deadline_s=120)]
    first_replica, second_replica = {each.local_loss for each in last}
    assert [each.loss for each in last] == pytest.approx([(first_replica + second_replica) / 2] * 4)
    assert [each.tokens for each in last] == [2 * 2 * 32] * 4
