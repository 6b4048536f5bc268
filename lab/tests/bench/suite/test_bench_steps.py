"""The search and the comparison of `bench steps`, on losses that follow a known formula."""

from __future__ import annotations

import math

import pytest

from trainingkit_lab.bench.suite.steps import ADAMW, MUON, Run, Train, compare, saving, tune


def make_fake_trainer(muon_needs: float, best_exponent: float = 0.0, diverges_from: float = math.inf) -> Train:
    """Return a training stub in which Muon needs `muon_needs` times AdamW's steps, at twice the time per step."""

    def train(optimizer: str, exponent: float, seed: int, steps: int) -> Run:
        loss = 9 - math.log(steps / (muon_needs if optimizer == MUON else 1)) + (exponent - best_exponent) ** 2
        outcome = {"loss": None if exponent >= diverges_from else loss, "step_s": 2.0 if optimizer == MUON else 1.0}
        return Run(task="decoder", optimizer=optimizer, exponent=exponent, seed=seed, steps=steps, **outcome)

    return train


@pytest.mark.parametrize("best", [-1.4, -1.0, 0.0, 0.5, 1.6, 2.0])
def test_five_trials_find_the_best_rate(best: float) -> None:
    runs = tune(make_fake_trainer(1.0, best), ADAMW, 100, 5)
    assert (runs[0].exponent, len(runs)) == (round(2 * best) / 2, 5)


def test_learning_rate_search_moves_lower_after_divergence() -> None:
    assert tune(make_fake_trainer(1.0, -2.0, diverges_from=-1), MUON, 100, 5)[0].exponent == -2


@pytest.mark.parametrize(("needs", "expected"), [(0.3, 0.3), (0.7, 0.7), (1.0, 1.0), (1.6, 1.6), (0.01, 1 / 8)])
def test_steps_to_target_ratio_is_correct_whichever_optimizer_is_faster(needs: float, expected: float) -> None:
    found = compare(make_fake_trainer(needs), {ADAMW: 0.0, MUON: 0.0}, 1, 64)
    assert (found.steps_ratio, found.time_ratio) == pytest.approx((expected, 2 * expected))
    assert [(run.optimizer, run.steps) for run in found.runs[:2]] == [(ADAMW, 64), (MUON, 64)]


def test_equal_speedup_and_slowdown_cancel() -> None:
    interval = saving([0.5, 2.0, 1.0])
    assert interval.value == pytest.approx(0) and interval.low < 0 < interval.high < 1
