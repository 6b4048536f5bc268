"""The figures of `bench headline --cases launch`, from runs whose result is known."""

from __future__ import annotations

import pytest

from trainingkit_lab.bench.render import pictures, render_markdown
from trainingkit_lab.bench.store import MeasurementStore
from trainingkit_lab.bench.suite.headline import launched


def run(start_s, step_s, losses=()):
    curve = [[start_s + 100 * n * step_s, 1 + 100 * n, loss] for n, loss in enumerate(losses)]
    return launched.ScriptRun(first_step_s=start_s, step_s=[step_s] * 9, curve=curve)


def test_speedup_includes_the_start_up_and_needs_the_target_loss():
    store = MeasurementStore()
    store.work["a"] = {}
    store.cases["a"] = {
        "curve": run(5, 1, [3, 2.02, 2]),
        "torchrun": run(20, 10),
        "launch": run(55, 1, [3, 2.5, 2.02]),
        "powersgd": run(5, 1, [3, 2.5]),
        "torchrun#0": run(5, 1),
        "launch#0": run(9, 1.25),
    }
    result = launched.summarize(store)
    assert [each.value for each in result.checks] == pytest.approx([1020 / 255, 1.25])
    assert [row["training_speedup"] for row in result.rows[:3]] == [pytest.approx(1), pytest.approx(5), None]
    assert launched.unpack(result) == {"a": ({}, store.cases["a"])}
    assert "powersgd" in render_markdown("launch", [result]) and not pictures([result])
