"""The speedup that a run prints for the whole job, against the times that it is given."""

from types import SimpleNamespace

import pytest

from trainingkit.cluster.speed import JobClock
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.trainer.callbacks.base import StepMetrics
from trainingkit.trainer.loop.speed import SpeedNotices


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
    events = SimpleNamespace(notify=lambda _event, text: printed.append(text))
    sync = SimpleNamespace(current_level=Level(PLAIN), policy=None)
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
