"""Turn a joining worker away if a script's only worker has no GPU memory left for DDP's buckets.

A recipe plans its memory for a second worker from the start. A script was sized for its plain run, which has no
buckets. The codec's state needs no room, because it moves to the CPU if the GPU is full.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import cached_property
from typing import Any

from trainingkit.cluster.membership.membership import POLL_S
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_bytes
from trainingkit.device import is_gpu, peak_allocated_bytes, reserved_bytes, unreserved_bytes
from trainingkit.sync.batches import batch_elements
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.train_state import TrainState

MISSING_BYTES = "missing_bytes"
"""The key of `JoinMemory.missing_bytes` in a donor's description of the run."""
MEASURED_STEPS = 2
"""The second step is the first whose activations exist beside the optimizer's state."""


class JoinMemory:
    """Compares a member's peak GPU memory with what it would need in a group."""

    def __init__(self, state: TrainState) -> None:
        self._state = state
        self._has_had_buckets = False

    def missing_bytes(self, session: Session) -> int | None:
        """Return how much memory this worker lacks for a join, or None if it has taken too few steps to tell."""
        state = self._state
        device = session.device
        self._has_had_buckets |= session.world_size > 1
        if self._has_had_buckets or not (state.driver.deals_samples and is_gpu(device)):
            return 0
        if state.step < state.start_step + MEASURED_STEPS:
            return None
        spare_bytes = reserved_bytes(device) + unreserved_bytes(device) - peak_allocated_bytes(device)
        return max(0, self._needed_bytes - spare_bytes)

    @cached_property
    def _needed_bytes(self) -> int:
        """A bound on the growth of the peak. Buckets also exist during forward, as accumulated gradients do."""
        driver = self._state.driver
        trainable = [each for each in self._state.model.parameters() if each.requires_grad]
        sizes = [each.nbytes for each in trainable]
        batch_bytes = batch_elements(trainable) * max((each.itemsize for each in trainable), default=0)
        temporary_bytes = batch_bytes + max(sizes, default=0)
        if driver.accumulates and not driver.keeps_gradients:
            return temporary_bytes
        return temporary_bytes + sum(sizes)


def wait_for_room(ask: Callable[[], dict[str, Any]], should_stop: Callable[[], object]) -> dict[str, Any]:
    """Return a donor's description of the run, once the donor knows that it has the memory for this worker's join.

    Raises:
        ConfigError: If it has not.
    """
    hello = ask()
    while hello[MISSING_BYTES] is None and not (hello["is_waiting"] or should_stop()):
        time.sleep(POLL_S)
        hello = ask()
    if hello[MISSING_BYTES]:
        raise ConfigError(
            "This host cannot join, because the run's GPU is too full to exchange gradients. The run continues alone.",
            found=f"{format_bytes(hello[MISSING_BYTES])} too little free memory on that GPU",
            next_step="Start a new run with half the per_device_train_batch_size and twice the "
            "gradient_accumulation_steps, or with LoRA.",
        )
    return hello
