"""`precision.compute = "loss-rate"`: bf16 while the loss moves, fp16 while it does not."""

from __future__ import annotations

import torch
from torch import nn

from trainingkit.precision.build import build_compute
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.policies import LOSS_WINDOW
from trainingkit.precision.section import PrecisionSection


def build_loss_rate_precision() -> ComputePrecision:
    section = PrecisionSection(compute="loss-rate")
    return build_compute(section, "bf16", torch.device("cpu"), nn.Linear(2, 2), max_reduce=list, gather=lambda x: [x])


def test_compute_dtype_follows_the_loss_slope_and_survives_resume() -> None:
    losses = [4.0 * 0.98**step for step in range(3 * LOSS_WINDOW)] + [1.2] * 5 * LOSS_WINDOW
    losses += [1.2 - 0.01 * step for step in range(3 * LOSS_WINDOW)]
    compute, moves = build_loss_rate_precision(), {}
    for step, loss in enumerate(losses, 1):
        moves[step] = compute.after_step(loss, committed=True)
        if step == 100:
            saved = compute.state_dict()
            compute = build_loss_rate_precision()
            compute.load_state_dict(saved)
        with compute.forward():
            dtype = nn.Linear(2, 2)(torch.ones(1, 2)).dtype
        assert dtype == {"bf16": torch.bfloat16, "fp16": torch.float16}[compute.formats()[""]]
    found = [(step % LOSS_WINDOW, move.new) for step, changed in moves.items() for move in changed]
    assert found == [(0, "fp16"), (0, "bf16")]
