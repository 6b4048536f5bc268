"""`TrainState`: everything that lasts for the whole run. Its counterpart is `trainer.setup.runtime.Runtime`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import nn
from torch.optim import Optimizer

from trainingkit.config.recipe import KitConfig
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.stateful import Stateful
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.scaler import LossScaler
from trainingkit.precision.updates import OptimizerStepper
from trainingkit.trainer.balance.balance import LoadBalancer
from trainingkit.trainer.checkpoint.extra_state import PLAIN, ExtraState
from trainingkit.trainer.loop.control import Collectives
from trainingkit.trainer.loop.data_position import DataPosition
from trainingkit.trainer.loop.guards.spikes import SpikeDetector
from trainingkit.trainer.loop.lr_schedule import LrSchedule
from trainingkit.trainer.loop.phases import PhaseClock
from trainingkit.trainer.loop.update import Clipper

REPARTITION = "a new cut of the pipeline"
ROLLBACK = "spikes in a row"
RESTART_REASONS = (REPARTITION, ROLLBACK)
"""The values of `TrainState.stopped` after which the trainer starts a new loop in the same process."""

HISTORY_KEY, PRECISION_KEY = "step", "precision"
"""The keys of `StepHistory` and `ComputePrecision` in snapshots and in the journal."""


class StepHistory:
    """The state that past steps leave for later ones: loss scale, running norms, recent losses and rounding counter.

    Args:
        parts: The components by their key in a snapshot. Those that are None are ignored.
    """

    def __init__(self, **parts: Stateful | None) -> None:
        self._parts = {name: part for name, part in parts.items() if part is not None}

    def state_dict(self) -> dict[str, Any]:
        """Return the states of the components, omitting empty ones."""
        states = {name: state for name, part in self._parts.items() if (state := part.state_dict())}
        return {HISTORY_KEY: states} if states else {}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the components that have a saved state."""
        states = state_dict.get(HISTORY_KEY, {})
        for name, part in self._parts.items():
            if name in states:
                part.load_state_dict(states[name])

    def broadcast(self, collectives: Collectives) -> None:
        """Copy rank 0's history to all ranks, whose histories diverge during local steps."""
        state = self.state_dict()
        if state:
            self.load_state_dict(collectives.gather(state, doing="broadcasting the step history")[0])


@dataclass
class TrainState:
    """The model, the optimizer and the progress of a run.

    It holds no process group, so it survives a rebuild of the runtime. Components that need other ranks reach them
    through `Collectives`. The exception is model parallelism, which ties the model to its device mesh.

    Attributes:
        model: The model without the data-parallel wrapper.
        local_model: The module that holds this rank's parameters. Without model parallelism this is `model`.
        parallel: The model's placement on a device mesh, or None.
        kept: The objects given to `kit.keep`, and the callbacks that have a state.
        step: The number of completed optimizer steps, including those before a resume.
        start_step: The value of `step` when this loop started, or when its members last changed.
        skipped_in_a_row: The number of consecutive skipped updates.
        stopped: What interrupted the run, such as the name of a signal, or None.
        finished_early: Whether the ranks have agreed to a `kit.request_stop`.
        finish_request: The reason that this rank gave to `kit.request_stop`, or None.
        save_request: Whether this rank has a pending `kit.request_save`.
        can_restart: Whether the caller starts a new loop if this one stops for one of `RESTART_REASONS`.
        rollback_step: The step to which a planned rollback returns, or None.
        admitting: Whether the ranks have agreed to admit a worker before the next step.
    """

    config: KitConfig
    model: nn.Module
    local_model: nn.Module
    parallel: ParallelModel | None
    optimizer: Optimizer
    rate: LrSchedule | None
    compute: ComputePrecision
    scaler: LossScaler | None
    clipper: Clipper
    updates: OptimizerStepper
    spikes: SpikeDetector | None
    data: DataInfo | None
    position: DataPosition
    balance: LoadBalancer
    clock: PhaseClock
    kept: ExtraState = field(default_factory=lambda: ExtraState(None))
    step: int = 0
    start_step: int = 0
    skipped_in_a_row: int = 0
    stopped: str | None = None
    finished_early: bool = False
    finish_request: str | None = None
    save_request: bool = False
    can_restart: bool = False
    rollback_step: int | None = None
    admitting: bool = False

    def __post_init__(self) -> None:
        self.history = StepHistory(scaler=self.scaler, clip=self.clipper, spikes=self.spikes, updates=self.updates)

    @property
    def steps_left(self) -> int | None:
        """The number of remaining steps, or None if the run lasts until the data ends."""
        total = self.config.run.steps
        return None if total is None else total - self.step

    @property
    def all_done(self) -> bool:
        """Whether the run has reached `run.steps`."""
        total = self.config.run.steps
        return total is not None and self.step >= total

    @property
    def restarting(self) -> bool:
        """Whether the loop has stopped in order to roll back or to repartition a pipeline."""
        return self.stopped in RESTART_REASONS

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's JSON state. `Checkpointer` adds the model, the optimizer and the schedule."""
        precision = self.compute.state_dict()
        return {
            **self.position.state_dict(),
            **self.balance.state_dict(),
            **self.history.state_dict(),
            PLAIN: self.kept.plain(),
            **({PRECISION_KEY: precision} if precision else {}),
        }

    def kept_tensors(self) -> dict[str, Any]:
        """Return the states in `kept` that hold tensors, which snapshots store but the journal does not."""
        return self.kept.tensors()

    def restore(self, step: int, saved: Mapping[str, Any]) -> None:
        """Resume after `step` from a result of `state_dict`."""
        self.step = self.start_step = step
        self.position.load_state_dict(saved)
        self.balance.load(saved)
        self.history.load_state_dict(saved)
        self.compute.load_state_dict(saved.get(PRECISION_KEY, {}))
        self.kept = ExtraState(saved)
