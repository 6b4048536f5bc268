"""With injected fp16 overflows, the trainer uses the batches that GradScaler skips, except those with NaN."""

from __future__ import annotations

from trainingkit_lab.bench.suite.precision.useful_steps import NAN, VALUES, draw_faults, useful_steps


def test_fault_injection_skips_only_steps_with_nan_batches() -> None:
    steps = 60
    trouble = draw_faults(steps, seed=2)
    found = useful_steps(steps, seed=2)
    assert found.ours_lost == {NAN: trouble.count(NAN)}
    assert found.plain <= steps - trouble.count(NAN) - trouble.count(VALUES) < found.ours
    assert found.gain > 1.0 and found.steadier > 1.0 and found.passes < 1.5 * steps
