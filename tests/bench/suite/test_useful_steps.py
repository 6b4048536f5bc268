"""The planted run in fp16: what GradScaler leaves out reaches the model here, but for what is no number."""

from __future__ import annotations

from trainingkit.bench.suite.precision.useful_steps import NAN, VALUES, draw_faults, useful_steps


def test_all_batches_that_are_numbers_are_useful() -> None:
    steps = 60
    trouble = draw_faults(steps, seed=2)
    found = useful_steps(steps, seed=2)
    assert found.ours_lost == {NAN: trouble.count(NAN)}
    assert found.plain <= steps - trouble.count(NAN) - trouble.count(VALUES) < found.ours
    assert found.gain > 1.0 and found.steadier > 1.0 and found.passes < 1.5 * steps
