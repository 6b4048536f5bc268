"""What steps are judged by is one thing on all ranks again when gradients travel again."""

from __future__ import annotations

import torch.distributed as dist

from ranks import Context, Pool
from trainingkit.precision.scaler import LossScaler
from trainingkit.trainer.state.control import Collectives
from trainingkit.trainer.state.train_state import StepHistory


def apart(context: Context) -> list[float]:
    """Each rank's scale has gone its own way."""
    scaler = LossScaler()
    scaler._scale = 2.0 ** (4 + context.rank)
    parts = StepHistory(scaler=scaler, clipper=None)
    parts.broadcast(Collectives(lambda: dist.group.WORLD))
    return [scaler.get_scale(), *(state["step"]["scaler"] == scaler.state_dict() for state in [parts.state_dict()])]


def test_ranks_go_on_with_the_first_ones_state(pool: Pool) -> None:
    assert pool.run(apart, 2) == [[16.0, True]] * 2


def test_a_single_process_keeps_its_own() -> None:
    scaler = LossScaler()
    scaler._scale = 32.0
    StepHistory(scaler=scaler).broadcast(Collectives(lambda: None))
    assert scaler.get_scale() == 32.0
