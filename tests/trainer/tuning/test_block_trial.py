"""Choices that change results do not depend on timing noise."""

from __future__ import annotations

import random

import pytest

from trainingkit.cluster import machine
from trainingkit.trainer.tuning.block_trial import MIN_SPEEDUP, median_speedup


@pytest.mark.parametrize("speedup", [0.7, 1.0, 1.5])
def test_noise_and_outliers_do_not_change_the_decision(speedup):
    generator = random.Random(0)

    def seconds():
        return generator.lognormvariate(0, 0.04) * (1.5 if generator.random() < 0.05 else 1)

    medians = [median_speedup(lambda: speedup * seconds() / seconds()) for _ in range(200)]
    assert {each > MIN_SPEEDUP for each in medians} == {speedup > MIN_SPEEDUP}


@pytest.mark.parametrize(("limit", "newest"), [("", "avx512_bf16"), ("avx512_core", "avx512f"), ("AVX2", "avx2")])
def test_onednn_limit_hides_newer_instructions(monkeypatch, limit, newest):
    monkeypatch.setattr(machine, "_cpuinfo", lambda *_: "sse avx512_bf16 avx2 avx512f avx512_vnni")
    monkeypatch.setenv("ONEDNN_MAX_CPU_ISA", limit)
    assert machine.matmul_instructions()[-1] == newest
    assert machine.has_fast_bf16() == (not limit)
