"""A bucket's exchange can start only when the last rank has computed it. Tested on real ranks."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from trainingkit.advise.step_time import CombinedStepTimings, RankStepTimings, StepTimer, Workload
from trainingkit.sync.gradients.step_ddp import wrap_in_ddp


def combine_timings(context: Context) -> CombinedStepTimings:
    """Return one step's timings. Of 8 s, the first bucket is ready after 2 s on rank 0 and after 4 s on rank 1."""
    model = nn.Linear(2, 2)
    work = Workload(
        model, torch.optim.SGD(model.parameters()), [], lambda module, group: wrap_in_ddp(module, group, bucket_mb=1.0)
    )
    first_s, last_s = (2.0, 8.0) if context.rank == 0 else (4.0, 7.0)
    timed = RankStepTimings(ready_s=[first_s, 6.0, last_s], rest_s=0.5 + context.rank, cpu_s=4.0)
    return StepTimer(work, context.group).combine_over_ranks([timed])


def test_bucket_ready_time_is_that_of_the_slowest_rank(pool: Pool) -> None:
    found = pool.run(combine_timings, 2)
    assert found[0] == found[1]
    assert (found[0].compute_s, found[0].hide_s, found[0].rest_s) == pytest.approx((8.0, 4.0, 1.5))
    assert found[0].ready == pytest.approx((0.0, 0.5, 1.0))
    assert found[0].crowding >= 2.0
