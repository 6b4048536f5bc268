"""A step's phases sum to its duration and distinguish waiting from computing."""

from __future__ import annotations

import dataclasses
import math
import os
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from crosses import crossed
from ranks import Context, Pool
from support.clocks import shifted_step_clock
from support.process_state import wait_until_blocked
from support.small_runs import Net, batches, config, loss_fn, open_alone, open_rank
from trainingkit.core.records import PHASES, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.phases import GradientClock, PhaseClock

SLOW_S = 1000.0
SLOW_STEP = 3


@settings(deadline=None, max_examples=40)
@given(st.lists(st.tuples(st.sampled_from(PHASES), st.integers(0, 3000)), max_size=12))
def test_phases_sum_to_the_step_time(spans: list[tuple[str, int]]) -> None:
    begin = time.perf_counter()
    clock = PhaseClock()
    for name, turns in spans:
        with clock.phase(name):
            sum(range(turns))
    step_s, phases = clock.lap()
    assert sum(phases.values()) == pytest.approx(step_s, abs=1e-9)
    assert set(phases) <= set(PHASES)
    assert min(phases.values()) >= 0
    assert step_s + clock.lap()[0] <= time.perf_counter() - begin


def test_phase_clock_omits_excluded_time_from_step_time() -> None:
    begin = time.perf_counter()
    clock = PhaseClock()
    with clock.excluded():
        end = time.perf_counter() + 0.05
        while time.perf_counter() < end:
            pass
    step_s, phases = clock.lap()
    assert step_s <= time.perf_counter() - begin - 0.05
    assert sum(phases.values()) == pytest.approx(step_s, abs=1e-9)


class Device:
    """A simulated GPU and its clock. Kernels run sequentially, and asynchronously to the host."""

    def __init__(self) -> None:
        self.now_s = self.idle_s = 0
        self.events = 0

    def spend(self, host_s: int, kernel_s: int) -> None:
        """Enqueue a kernel of `kernel_s` seconds, and advance the host's clock by `host_s`."""
        self.idle_s = max(self.idle_s, self.now_s) + kernel_s
        self.now_s += host_s

    def now(self) -> float:
        return self.now_s

    def mark(self, again: list[float] | None = None) -> list[float]:
        """Record an event that completes after the queued kernels, reusing the event `again` if given."""
        self.events += again is None
        event = again or [0.0]
        event[0] = max(self.idle_s, self.now_s)
        return event

    def read(self, marks: Sequence[list[float]]) -> list[float]:
        """Return each event's completion time, or infinity if it is still pending."""
        return [event[0] if event[0] <= self.now_s else math.inf for event in marks]


def test_nested_phase_takes_its_kernel_time_from_the_outer_phase() -> None:
    device = Device()
    clock = PhaseClock(device)
    with clock.phase("forward"):
        device.spend(1, 3)
        with clock.nested("forward", "backward"):
            device.spend(1, 6)
        device.spend(7, 0)
    assert clock.lap() == (9, {"forward": 3, "backward": 6, "other": 0})
    assert clock.lap() == (0, {"other": 0})


SECONDS = st.integers(0, 9)
CALLS = st.lists(st.tuples(st.sampled_from(PHASES), SECONDS, SECONDS), max_size=5)


@given(st.lists(CALLS, min_size=1, max_size=5))
def test_kernel_time_is_attributed_when_kernels_execute(steps: list[list[tuple[str, int, int]]]) -> None:
    device = Device()
    clock = PhaseClock(device)
    found, right = Counter[str](), Counter[str]()
    for calls in [*steps, []]:
        if not calls:
            device.now_s = max(device.now_s, device.idle_s)
        for name, host_s, kernel_s in calls:
            began_s = max(device.idle_s, device.now_s)
            with clock.phase(name):
                device.spend(host_s, kernel_s)
            right[name] += max(device.idle_s, device.now_s) - began_s
        step_s, phases = clock.lap()
        assert sum(phases.values()) == step_s and min(phases.values()) >= 0
        found.update(phases)
    assert {name: found[name] for name in PHASES[:-1]} == {name: right[name] for name in PHASES[:-1]}
    assert found.total() == device.now_s


def test_gaps_in_pipeline_backward_count_as_stall() -> None:
    device = Device()
    clock = PhaseClock(device)
    with clock.phase("backward"):
        with clock.piece("forward", "forward 1 in stage 1"):
            device.spend(3, 3)
        device.spend(4, 0)
        with clock.piece("backward", "backward 1 in stage 1"):
            device.spend(6, 6)
    assert clock.lap() == (13, {"forward": 3, "backward": 6, "stall": 4, "other": 0})
    assert clock.timeline == []


def test_gradient_ready_time_is_measured_at_kernel_completion() -> None:
    device = Device()
    clock = PhaseClock(device)
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(lambda _parameter: device.spend(0, 10))
    gradients = GradientClock(model, clock)
    begin = clock.mark()
    model(torch.ones(1, 2)).sum().backward()
    device.spend(0, 7)
    clock.add(("backward", "stall"), begin, gradients.take(begin), clock.mark())
    assert device.events == 3, "an event for each parameter would take time"
    assert clock.lap() == (0, {"backward": 0, "stall": 0, "other": 0})
    device.now_s = 60
    assert clock.lap() == (60, {"backward": 40, "stall": 7, "other": 13})
    assert gradients.take(begin) is begin
    gradients.close()


def test_after_the_first_step_few_gradients_are_hooked_including_the_last() -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2, bias=False) for _ in range(100)))
    seen: list[torch.Tensor] = []
    gradients = GradientClock(model, PhaseClock(), seen.append)

    def step() -> None:
        gradients.update_hooks()
        seen.clear()
        model(torch.ones(1, 2)).sum().backward()

    for first_trained in (0, 3):
        model[:first_trained].requires_grad_(False)
        step()
        step()
        assert 8 <= len(seen) <= 16
        assert seen[-1] is model[first_trained].weight


def step_records(folder: Path, rank: int) -> list[StepRecord]:
    return [r for r in read_records(RunFolder(folder).metrics(rank))[0] if isinstance(r, StepRecord)]


def test_recorded_phases_sum_to_the_step_time(tmp_path: Path) -> None:
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    settings_ = config(run={"steps": 6}, step={"accumulate": 2}, snapshot={"every": 2})
    with Kit(open_alone(tmp_path), model, optimizer, settings_) as kit:
        for batch in kit.batches(batches(5)):
            kit.step(loss_fn, batch)
            kit.evaluate(batches(2), loss_fn)
    records = step_records(tmp_path, 0)
    assert len(records) == 6
    for record in records:
        assert sum(record.phases.values()) == pytest.approx(record.step_s, rel=1e-6)
        assert record.phases["forward"] > 0 and record.phases["backward"] > 0


@pytest.mark.gpu
def test_gpu_kernel_time_is_attributed_to_the_launching_phase(tmp_path: Path) -> None:
    def slow_backward(model: Any, batch: Any) -> torch.Tensor:
        loss = loss_fn(model, batch)
        loss.register_hook(lambda _gradient: torch.cuda._sleep(200_000_000))
        return loss

    session = dataclasses.replace(open_alone(tmp_path), device=torch.device("cuda"))
    model = Net().cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with Kit(session, model, optimizer, config(run={"steps": 4})) as kit:
        for batch in kit.batches(batches(4)):
            kit.step(slow_backward, batch)
    for record in step_records(tmp_path, 0)[1:]:
        assert sum(record.phases.values()) == pytest.approx(record.step_s, rel=1e-6)
    # Launching the kernel takes microseconds, and running it at least 0.05 s at any clock rate up to 4 GHz.
    assert max(record.phases["backward"] for record in step_records(tmp_path, 0)[1:]) > 0.05


def train_with_straggler(context: Context, folder: str, where: str, slow: int, norm: bool) -> None:
    """Hold one rank in its loader or forward until the other is blocked, then advance the clocks of both."""
    delayed = context.tmp / "delayed"

    def stall_if_due(number: int) -> None:
        if (context.rank, number) == (slow, SLOW_STEP):
            wait_until_blocked(int(context.store.get(f"rank {1 - slow} after step {number - 1}")))
            delayed.touch()

    torch.manual_seed(1)
    model = Net(0.0, norm=norm)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def loader() -> Iterator[Any]:
        for number, batch in enumerate(batches(5, rank=context.rank), start=1):
            if where == "input":
                stall_if_due(number)
            yield batch

    def slow_loss(model: Any, batch: Any) -> torch.Tensor:
        found = loss_fn(model, batch)
        if where == "forward":
            stall_if_due(kit.step_number + 1)
        return found

    with (
        shifted_step_clock(lambda: SLOW_S * delayed.exists()),
        Kit(open_rank(context, Path(folder)), model, optimizer, config(run={"steps": 5})) as kit,
    ):
        for batch in kit.batches(loader()):
            kit.step(slow_loss, batch)
            context.store.set(f"rank {context.rank} after step {kit.step_number}", str(os.getpid()))


@pytest.mark.parametrize(
    ("where", "slow", "norm"),
    crossed(
        ["input", "forward"],
        [0, 1],
        [True, False],
        quick=[("input", 0, True), ("forward", 1, True), ("forward", 0, False)],
    ),
)
def test_slow_rank_appears_as_a_stall_on_its_peer(
    pool: Pool, tmp_path: Path, where: str, slow: int, norm: bool
) -> None:
    pool.run(train_with_straggler, 2, str(tmp_path), where, slow, norm)
    own = step_records(tmp_path, slow)[SLOW_STEP - 1]
    other = step_records(tmp_path, 1 - slow)[SLOW_STEP - 1]
    assert own.phases[where] > SLOW_S
    assert own.phases["stall"] < SLOW_S / 2
    assert other.phases["stall"] > SLOW_S * 0.6, other.phases
    assert other.phases[where] < SLOW_S / 2
    for record in (own, other):
        assert sum(record.phases.values()) == pytest.approx(record.step_s, rel=1e-6)
