"""All ranks adopt the step history of rank 0 when they return from local steps to gradient exchange."""

from __future__ import annotations

import torch.distributed as dist

from ranks import Context, Pool
from trainingkit.precision.scaler import LossScaler
from trainingkit.trainer.state.control import Collectives
from trainingkit.trainer.state.train_state import StepHistory


def broadcast_history(context: Context) -> list[float]:
    """Give each rank a different loss scale, then broadcast the step history."""
    scaler = LossScaler()
    scaler._scale = 2.0 ** (4 + context.rank)
    parts = StepHistory(scaler=scaler, clipper=None)
    parts.broadcast(Collectives(lambda: dist.group.WORLD))
    return [scaler.get_scale(), *(state["step"]["scaler"] == scaler.state_dict() for state in [parts.state_dict()])]


def test_ranks_adopt_the_step_history_of_rank_0(pool: Pool) -> None:
    assert pool.run(broadcast_history, 2) == [[16.0, True]] * 2


def test_single_process_keeps_its_step_history() -> None:
    scaler = LossScaler()
    scaler._scale = 32.0
    StepHistory(scaler=scaler).broadcast(Collectives(lambda: None))
    assert scaler.get_scale() == 32.0
