"""The GPU clock records when kernels finish, without synchronizing."""

from __future__ import annotations

import math

import pytest
import torch

from trainingkit.device.clocks import CudaClock


@pytest.mark.gpu
def test_clock_mark_completes_after_preceding_kernels() -> None:
    clock = CudaClock(torch.device("cuda", torch.cuda.current_device()))
    torch.cuda._sleep(1)
    launched_s = clock.now()
    begin = clock.mark()
    torch.cuda._sleep(1_000_000_000)
    end = clock.mark()
    assert clock.read([end]) == [math.inf]
    torch.cuda.synchronize()
    began_s, ended_s = clock.read([begin, end])
    assert launched_s + 0.1 < ended_s <= clock.now()
    assert ended_s - began_s > 0.1
