"""Ctrl-C during `bench network` shuts the lab down immediately and keeps partial results."""

from __future__ import annotations

import os

import psutil
import pytest

from support.clocks import uncontended_s
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.suite.network import BENCHMARK, NetworkSettings
from trainingkit_lab.bench.workers import STOPPED

pytestmark = pytest.mark.long

END_S = 12.0
WORKER = "trainingkit_lab.bench.workers"
SPEC = NetworkSettings(hosts=2, scale="tiny", contenders=("plain",), rounds=1000, minutes=1.5, link="50mbit")
"""Left alone it would take two minutes."""


@pytest.mark.skipif(os.geteuid() != 0, reason="a lab of this test needs root")
@pytest.mark.usefixtures("can_lab")
def test_an_interrupt_ends_the_lab_at_once() -> None:
    interrupted_s: list[float] = []

    def interrupt(_status: Status) -> None:
        interrupted_s.append(uncontended_s())
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        BENCHMARK.run(SPEC, Context(interrupt))
    assert len(interrupted_s) == 1
    assert uncontended_s() - interrupted_s[0] < END_S
    children = psutil.Process().children(recursive=True)  # an earlier test may have left a zombie, which has no command
    assert not [child for child in children if WORKER in " ".join(child.as_dict(["cmdline"], ad_value=[])["cmdline"])]


@pytest.mark.skipif(os.geteuid() != 0, reason="a lab of this test needs root")
@pytest.mark.usefixtures("can_lab")
def test_interrupted_benchmark_keeps_partial_results() -> None:
    def interrupt(glance: Status) -> None:
        if "rounds" in glance.text:
            raise KeyboardInterrupt

    result = BENCHMARK.run(SPEC, Context(interrupt))
    assert result.facts[STOPPED] and result.checks[0].name == "kept_share"
    assert {row["contender"]: row["turns"] for row in result.rows}["squeezed"] >= 1
    assert any(note.startswith("The benchmark was stopped after ") for note in result.notes)
