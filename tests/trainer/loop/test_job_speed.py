"""The speedup that a run prints for the whole job, against the times that it is given."""

import contextlib
from types import SimpleNamespace
from typing import Any

import pytest

from support.elastic_runs import Hosts, prepare, settings
from trainingkit.cluster.speed import JobClock
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.trainer.callbacks.base import StepMetrics
from trainingkit.trainer.loop.runtime import Runtime
from trainingkit.trainer.loop.speed import SpeedNotices
from trainingkit.trainer.state.control import Control


@pytest.mark.parametrize(
    ("workers", "before_s", "host", "alone_s"),
    [
        ([("1", "a", 100), ("2", "b", 300)], 0, "b", 400 / 300 + 0.1),
        ([("1", "vm", 100), ("2", "vm", 100)], 0, "vm", 2.1),
        ([("1", "a", 200), ("1", "a", 200), ("2", "b", 300)], 0, "a", 700 / 400 + 0.1),
        ([("1", "a", 100), ("2", "b", 300)], 50, "b", 400 / 300 + 0.1),
    ],
    ids=["unequal", "same name", "two workers on a host", "the fastest joins late"],
)
def test_the_speedup_compares_with_the_fastest_host(monkeypatch, workers, before_s, host, alone_s):
    now_s = 0.0
    monkeypatch.setattr("time.monotonic", lambda: now_s)
    printed = []
    events: Any = SimpleNamespace(notify=lambda _event, text, _detail: printed.append(text))
    sync: Any = SimpleNamespace(current_level=Level(PLAIN), policy=None)
    hosts = [(key, name) for key, name, _ in workers]
    ranks = [SpeedNotices(hosts, rank, events, JobClock()) for rank in range(len(workers))]
    all_tokens = sum(tokens for *_, tokens in workers)
    now_s += before_s
    for step in range(1, 41):
        now_s += 1.25
        summed = tuple(map(sum, zip(*(notices.control_values() for notices in ranks), strict=True)))
        for notices, (*_, tokens) in zip(ranks, workers, strict=True):
            phases = {"forward": 0.4, "backward": 0.6, "update": 0.1, "stall": 0.15}
            metrics = StepMetrics(step, 1.0, all_tokens, 0.1, 1.0, 1.25, phases, local_tokens=tokens)
            notices.after_step(metrics, summed, sync, 40 - step)
    ranks[0].finish(sync.current_level)

    expected = f"{(before_s + 40 * alone_s) / now_s:.2f} times that of the fastest host ({host})"
    assert len(printed) == len(ranks) + 1 and all(expected in text for text in printed)


def test_the_time_after_the_fastest_host_has_left_lowers_the_speedup(monkeypatch):
    monkeypatch.setattr("time.monotonic", lambda: 0.0)
    printed = []
    events: Any = SimpleNamespace(notify=lambda _event, text, _detail: printed.append(text))
    sync: Any = SimpleNamespace(current_level=Level(PLAIN), policy=None)
    clock = JobClock()
    notices = SpeedNotices([("1", "a"), ("2", "b")], 0, events, clock)
    # Alone, a needs 4 s per step and b needs 4/3 s. They take 30 steps of 1 s together, and then a takes 10.
    for step in range(1, 31):
        notices.after_step(StepMetrics(step, 1.0, 4, 0.1, 1.0, 1.0, {}), (0.25, 0.75), sync, 40 - step)
    notices.count_steps()
    runtime = Runtime.__new__(Runtime)
    vars(runtime).update(speed=None, host_summary=None, late_hosts=None)
    vars(runtime).update(_events=events, _state=SimpleNamespace(job_clock=clock))
    for step in range(31, 41):
        runtime.record_hosts(StepMetrics(step, 1.0, 4, 0.1, 1.0, 4.0, {}), Control())
    monkeypatch.setattr("time.monotonic", lambda: 70.0)
    runtime.report_job_speed()

    assert f"{40 * 4 / 3 / 70:.2f} times that of the fastest host (b) alone, so one host" in printed[-1]


HOST_PER_RANK = """
import os
from elastic_models import counting
from trainingkit.trainer.loop import speed
speed.host_key = lambda: os.environ["RANK"]
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("overrides", "is_reported"),
    [
        (["model.ref=apart.py:counting"], True),
        (["model.ref=apart.py:counting", "parallel.shard=2"], False),
        ([], False),
    ],
    ids=["two hosts", "mesh", "one host"],
)
def test_only_replicas_on_several_hosts_report_their_speed(tmp_path, overrides, is_reported):
    prepare(tmp_path / "h0")
    (tmp_path / "h0/apart.py").write_text(HOST_PER_RANK)
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        command = hosts.start(
            0, "train", "job.toml", *settings("workers=2", "run.steps=14", "model.args.pause_s=0.6", *overrides)
        )
        hosts.finish(0, 0)
        assert ("Measured speed" in command.stdout()) == is_reported
