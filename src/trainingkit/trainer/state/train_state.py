"""`TrainState`: everything that lasts for the whole run, including the objects given to `kit.keep`.

Its counterpart is `Runtime` (`trainer/loop/runtime.py`), which lasts for one set of workers.
"""

from __future__ import annotations

import enum
import json
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.speed import JobClock
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.stateful import Stateful
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.scaler import LossScaler
from trainingkit.precision.updates import OptimizerStepper
from trainingkit.recovery import detach_tensors, jsonstate
from trainingkit.sync.loop.traits import Trait
from trainingkit.sync.loop_contract import ATTACH, RECIPE, LoopContract
from trainingkit.trainer.balance.dealer import Dealer
from trainingkit.trainer.state.control import Collectives
from trainingkit.trainer.state.data_position import DataPosition
from trainingkit.trainer.state.flops import FlopCounter
from trainingkit.trainer.state.lr_schedule import LrSchedule, RecipeSchedule
from trainingkit.trainer.state.phases import PhaseClock
from trainingkit.trainer.state.spikes import SpikeDetector
from trainingkit.trainer.state.statistics import MovingMoments
from trainingkit.trainer.state.update import Clipper

HISTORY_KEY, PRECISION_KEY = "step", "precision"
"""The keys of `StepHistory` and `ComputePrecision` in snapshots and in the journal."""
SKIPS_KEY, FINISH_KEY = "skips_in_a_row", "finish_request"
"""The keys of the counts of skipped updates, and of a `kit.request_stop` that has not ended the run yet."""
PLAIN, TENSORS = "kept", "kept_tensors"
"""The keys of the states in `ExtraState` without and with tensors."""
OBSTACLES_KEY = "obstacles"
"""The key of `TrainState.obstacles`."""
RECENT_NORMS = 16


class RestartReason(enum.Enum):
    """Why a loop stops so that the trainer starts a new one in the same process. Users see the value."""

    REPARTITION = "a new cut of the pipeline"
    ROLLBACK = "spikes in a row"


@dataclass(frozen=True)
class Driver:
    """What the code that drives the loop does itself. The defaults describe a recipe.

    Attributes:
        runs_user_code: Whether a script runs between the steps. It may draw random numbers and change the weights.
        keeps_gradients: Whether that script may keep `.grad` tensors, which therefore cannot be views of DDP's buckets.
        deals_samples: Whether its `GradientSource` reads the whole batch on every rank, and divides it among them.
        shows_progress: Whether it prints the steps.
        accumulates: Whether its `GradientSource` always runs several micro-batches per step on a single worker.
        contract: The terms on which its code and its callbacks get the weights.
    """

    runs_user_code: bool = False
    keeps_gradients: bool = False
    deals_samples: bool = False
    shows_progress: bool = False
    accumulates: bool = False
    contract: LoopContract = RECIPE

    @property
    def has_own_loop(self) -> bool:
        """Whether the user's code calls `Kit.step` itself."""
        return self.runs_user_code and not self.deals_samples


RECIPE_DRIVER = Driver()
ATTACHED_DRIVER = Driver(runs_user_code=True, keeps_gradients=True, contract=ATTACH)


@dataclass
class TrainState:
    """The model, the optimizer and the progress of a run.

    It holds no process group, so it survives a rebuild of the runtime. Components that need other ranks reach them
    through `Collectives`. The exception is model parallelism, which ties the model to its device mesh.

    Attributes:
        config: The settings with the values that were derived at this start, such as the micro-batches of a mesh.
        given: The settings without those values. The run folder stores these, so that any layout can resume.
        model: The model without the data-parallel wrapper.
        local_model: The module that holds this rank's parameters. Without model parallelism this is `model`.
        parallel: The model's placement on a device mesh, or None.
        bf16_updates: Steps the optimizer if the model has bf16 parameters.
        flops: Counts the FLOPs of a batch, if the planner knows the model.
        kept: The objects given to `kit.keep`, and the callbacks that have a state.
        step: The number of completed optimizer steps, including those before a resume.
        start_step: The value of `step` when this loop started, or when its members last changed.
        skipped_in_a_row: The number of consecutive skipped updates.
        skipped_means_in_a_row: The number of consecutive hidden steps whose mean gradient was not finite.
        stopped: Why the loop restarts, or what interrupted the run, such as the name of a signal. None until then.
        finished_early: Whether the ranks have agreed to a `kit.request_stop`.
        finish_request: The reason that this rank gave to `kit.request_stop`, or None.
        finish_request_step: The number of completed steps at that call.
        shard_two_ranks: Whether this run uses the sharded exchange even while it has only two ranks.
        any_has_budget: Whether any of the invited hosts has a `memory.budget`, which each one sets for itself.
        owned_share: The fraction of the gradients that this rank sums, if only some ranks own shards.
        link_rates: The measured links of the invited hosts so far (`cluster.probe.links`).
        save_request: Whether this rank has a pending `kit.request_save`.
        in_loop_body: Whether a script is handling a batch of `kit.batches`.
        has_accepted_data: Whether this rank's data has passed a comparison with that of the others.
        can_restart: Whether the caller starts a new loop if this one stops for a `RestartReason`.
        rollback_step: The step to which a planned rollback returns, or None.
        admitting: Whether the ranks have agreed to admit a worker before the next step.
        recent_norms: The norm and the loss weight of this rank's latest accepted gradients (`loop/faults.py`).
        recent_slopes: Their norms per unit of loss.
        is_updating: Whether the model, the optimizer and the counters may belong to different steps at the moment.
        obstacles: What the ranks have agreed rules out local steps (`state/guard_driver.py`).
        reported_obstacle: The consequence of those that the user was last told, or "".
        peak_gpu_bytes: The most GPU memory that tensors have taken in any step of this loop.
        moving_moments: This rank's part of BatchNorm's statistics during local steps.
    """

    config: KitConfig
    given: KitConfig
    model: nn.Module
    local_model: nn.Module
    parallel: ParallelModel | None
    optimizer: Optimizer
    rate: LrSchedule | None
    compute: ComputePrecision
    scaler: LossScaler | None
    clipper: Clipper
    bf16_updates: OptimizerStepper | None
    spikes: SpikeDetector | None
    data: DataInfo | None
    position: DataPosition
    balance: Dealer
    clock: PhaseClock
    driver: Driver
    flops: FlopCounter | None = None
    kept: ExtraState = field(default_factory=lambda: ExtraState(None))
    step: int = 0
    start_step: int = 0
    skipped_in_a_row: int = 0
    skipped_means_in_a_row: int = 0
    stopped: RestartReason | str | None = None
    finished_early: bool = False
    finish_request: str | None = None
    finish_request_step: int = 0
    shard_two_ranks: bool = False
    any_has_budget: bool = False
    owned_share: float | None = None
    link_rates: dict[str, Sequence[float]] = field(default_factory=dict)
    save_request: bool = False
    in_loop_body: bool = False
    has_accepted_data: bool = False
    can_restart: bool = False
    rollback_step: int | None = None
    admitting: bool = False
    recent_norms: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=RECENT_NORMS))
    recent_slopes: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT_NORMS))
    is_updating: bool = False
    obstacles: set[Trait] = field(default_factory=set)
    reported_obstacle: str = ""
    peak_gpu_bytes: int = 0
    job_clock: JobClock = field(default_factory=JobClock)
    moving_moments: MovingMoments = field(default_factory=MovingMoments)

    def __post_init__(self) -> None:
        self.set_precision(self.compute, self.scaler)

    def set_precision(self, compute: ComputePrecision, scaler: LossScaler | None) -> None:
        """Replace the precision and the loss scaler. A runtime that was built before must be rebuilt."""
        self.compute, self.scaler = compute, scaler
        self.history = StepHistory(scaler=self.scaler, clip=self.clipper, spikes=self.spikes, updates=self.bf16_updates)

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
    def clip_norm(self) -> float | None:
        """The limit on the global gradient norm, or None if clipping is off or adaptive."""
        return self.clipper.limit if self.config.step.clip == "norm" else None

    @property
    def restarting(self) -> bool:
        """Whether the loop has stopped in order to roll back or to repartition a pipeline."""
        return isinstance(self.stopped, RestartReason)

    @property
    def stop_text(self) -> str | None:
        """The reason for stopping (`stopped`), as the string that users see and that workers send to each other."""
        return self.stopped.value if isinstance(self.stopped, RestartReason) else self.stopped

    @stop_text.setter
    def stop_text(self, text: str | None) -> None:
        self.stopped = next((reason for reason in RestartReason if reason.value == text), text)

    def resize(self, ranks: int) -> None:
        """Adapt the LR schedule and the data position to a new number of replicas. Update `config.run.steps` first."""
        config = self.config
        if isinstance(self.rate, RecipeSchedule) and config.run.steps is not None:
            batch = config.samples_per_step(ranks) if isinstance(config, Recipe) else None
            self.rate.set_total(config.run.steps, batch=batch)
        self.position.resize(ranks)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's JSON state. `Checkpointer` adds the model, the optimizer and the schedule."""
        precision = self.compute.state_dict()
        request = None if self.all_done else self.finish_request  # it must not end a run that is extended later
        requested_at = self.finish_request_step - self.finished_early  # an earlier step means that all ranks know
        return {
            **self.position.state_dict(),
            **self.balance.state_dict(),
            **self.history.state_dict(),
            PLAIN: self.kept.plain(),
            SKIPS_KEY: [self.skipped_in_a_row, self.skipped_means_in_a_row],
            FINISH_KEY: None if request is None else [request, requested_at],
            OBSTACLES_KEY: self.list_obstacles(),
            **({PRECISION_KEY: precision} if precision else {}),
        }

    def restore(self, step: int, saved: Mapping[str, Any]) -> None:
        """Resume after `step` from a result of `state_dict`."""
        self.step = self.start_step = step
        self.position.load_state_dict(saved)
        self.balance.load(saved)
        self.history.load_state_dict(saved)
        self.compute.load_state_dict(saved.get(PRECISION_KEY, {}))
        self.kept = ExtraState(saved)
        self.skipped_in_a_row, self.skipped_means_in_a_row = saved.get(SKIPS_KEY, (0, 0))
        self.load_obstacles(saved.get(OBSTACLES_KEY, ()))

    def list_obstacles(self) -> list[str]:
        """Return the names under which the `obstacles` are stored and sent."""
        return sorted(trait.name for trait in self.obstacles)

    def load_obstacles(self, names: Sequence[str]) -> None:
        """Restore the result of `list_obstacles`."""
        self.obstacles = {trait for trait in Trait if trait.name in names}


class StepHistory:
    """State that persists across steps: loss scale, running norms, recent losses and rounding counter.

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


class ExtraState:
    """The objects that a script registers with `kit.keep`, such as averaged weights or a second optimizer.

    States that hold only JSON values are stored under "kept", in snapshots and in the journal. States with tensors are
    stored under "kept_tensors", in snapshots only, and their tensors are named `rank-R/kept/NAME/...`. A restored state
    is held until its object is registered.

    Args:
        restored: This rank's restored loop state, or None for a new run.
    """

    def __init__(self, restored: Mapping[str, Any] | None) -> None:
        self._objects: dict[str, Stateful] = {}
        self._plain: dict[str, Any] = dict((restored or {}).get(PLAIN) or {})
        self._tensors: dict[str, Any] = dict((restored or {}).get(TENSORS) or {})
        self._with_tensors: set[str] = set()

    def add(self, name: str, stateful: Stateful) -> bool:
        """Register an object and load the state saved under `name`. Return whether there was such a state.

        Raises:
            ConfigError: If the object's state cannot be stored in a snapshot.
        """
        current = _validated_state(name, stateful)
        self._objects[name] = stateful
        if _has_tensors(current) or name in self._tensors:
            self._with_tensors.add(name)
        saved = self._tensors.pop(name, None) or self._plain.get(name)
        if saved is None:
            return False
        stateful.load_state_dict(_to_matching_devices(saved, current))
        return True

    def load(self, restored: Mapping[str, Any]) -> None:
        """Replace all states, including those of the registered objects."""
        self._plain, self._tensors = dict(restored[PLAIN]), dict(restored[TENSORS])
        for name, stateful in list(self._objects.items()):
            self.add(name, stateful)

    def holds_tensors(self, name: str | None = None) -> bool:
        """Return whether the named object's state contains tensors. Without a name, check all objects."""
        return bool(self._with_tensors) if name is None else name in self._with_tensors

    def plain(self) -> dict[str, Any]:
        """Return the states that contain no tensors."""
        states = dict(self._plain)
        for name, stateful in self._objects.items():
            states.pop(name, None)
            state = None if name in self._with_tensors else stateful.state_dict()
            if _has_tensors(state):  # such as a second optimizer's, after its first step
                self._with_tensors.add(name)
            elif state is not None:
                states[name] = state
        return states

    def tensors(self) -> dict[str, Any]:
        """Return the states that contain tensors, without copying them."""
        return self._tensors | {name: self._objects[name].state_dict() for name in sorted(self._with_tensors)}


def _has_tensors(state: Any) -> bool:
    return bool(detach_tensors(state, "")[0])


def _validated_state(name: str, stateful: Stateful) -> Any:
    """Return the object's state, or raise ConfigError if a snapshot could not store it."""
    try:
        state = stateful.state_dict()
        tensors, plain = detach_tensors(state, name)
        jsonstate.dumps(plain, where=name)
        if not tensors:
            json.dumps(plain)  # as the journal writes it
        other = [key for key, value in tensors.items() if value.layout is not torch.strided or value.is_meta]
        if other:
            raise ValueError(f"{other[0]} is not a dense tensor with data")
    except (AttributeError, TypeError, ValueError, CheckpointError) as error:
        raise ConfigError(
            "The state of this object cannot be saved in a snapshot.",
            field=f"kit.keep({name!r})",
            found=f"{type(stateful).__name__}: {_describe_error(error)}",
            expected="state_dict() and load_state_dict(), with a state of tensors, strings, numbers, lists and dicts",
            next_step="Pass only such objects to kit.keep, and rebuild the others when the script starts.",
        ) from error
    return state


def _describe_error(error: Exception) -> str:
    return f"{error.field} is a {error.found}" if isinstance(error, CheckpointError) else str(error)


def _to_matching_devices(saved: Any, current: Any) -> Any:
    """Move the tensors of a saved state to the devices of the matching tensors in the current state."""
    if isinstance(saved, torch.Tensor):
        return saved.to(current.device) if isinstance(current, torch.Tensor) else saved
    if isinstance(saved, Mapping):
        counterparts = current if isinstance(current, Mapping) else {}
        return {key: _to_matching_devices(value, counterparts.get(key)) for key, value in saved.items()}
    if type(saved) in (list, tuple):
        counterparts = (
            current if isinstance(current, (list, tuple)) and len(current) == len(saved) else [None] * len(saved)
        )
        return type(saved)([_to_matching_devices(*pair) for pair in zip(saved, counterparts, strict=True)])
    return saved
