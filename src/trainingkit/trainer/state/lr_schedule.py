"""Step and resume a learning-rate schedule: either a recipe's, or a script's PyTorch scheduler.

If the data determine the length of a run, its number of steps depends on the number of workers. Progress is then
measured in samples, so that a change of members neither moves the rate nor the end of the schedule. With `run.steps`,
it is measured in steps.

A scheduler's state includes its settings, so loading it would override those in the script: a cosine that was saved
with 10 steps would rise again in a run extended to 20. If the settings have changed, the script's scheduler is
therefore fast-forwarded to the current step instead.
"""

from __future__ import annotations

import copy
import inspect
import math
import warnings
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any, Protocol

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, MultiplicativeLR, ReduceLROnPlateau

from trainingkit.core.errors import ConfigError
from trainingkit.optim import ScheduleSection
from trainingkit.recovery.jsonstate import decode_arrays, encode_arrays
from trainingkit.trainer.state.scheduler_shape import (
    ScheduleEnd,
    all_schedulers,
    bind_keywords,
    describe_functions,
    find_end,
)
from trainingkit.upgrade.schedules import upgrade_plateau_schedule, upgrade_recipe_schedule, upgrade_script_schedule

SET_BY_SCHEDULERS = ("lr", "initial_lr", "max_lr", "min_lr", "momentum", "betas", "base_momentum", "max_momentum")
"""The keys that PyTorch schedulers write into an optimizer's parameter groups."""
PROGRESS_KEYS = {"last_epoch", "_step_count", "_last_lr", "_get_lr_called_within_step", "_is_initial", "T_cur", "T_i"}
"""The keys of a scheduler's state that change during training. All others are settings."""
ROUNDING = 1e-6
"""Progress is a sum of fractions, which may fall short of a whole step by this much."""
Notify = Callable[[str, str], None]
_CHANGED = "The script's learning-rate scheduler has changed since the run was saved"


class LrSchedule(Protocol):
    """The interface of a learning-rate schedule, which PyTorch's LRScheduler satisfies."""

    def step(self) -> None:
        """Advance by one update."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """Return the JSON state."""
        ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        ...


@dataclass
class _SampleProgress:
    """The progress of a recipe's schedule, which is laid out for `planned` updates of `unit` samples each.

    Attributes:
        samples: The samples of all updates so far.
        epochs: The `run.epochs` that `planned` stands for, or None if the run has `run.steps`.
    """

    samples: int
    unit: int
    planned: int
    epochs: float | None


class RecipeSchedule:
    """Sets the learning rate according to a recipe's schedule.

    Args:
        schedule: Maps an update number to a factor of the peak rate.
        total: The number of updates in the whole run.
        batch: The samples per update, over all ranks.
        epochs: The value of `run.epochs`. If it is set, progress is measured in samples.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        schedule: ScheduleSection,
        total: int,
        *,
        batch: int = 1,
        epochs: float | None = None,
    ) -> None:
        self._optimizer = optimizer
        self._schedule = schedule
        self._total, self._batch, self._epochs = total, batch, epochs
        self._peaks = [float(group["lr"]) for group in optimizer.param_groups]
        self._update = 0
        self._progress = _SampleProgress(0, batch, total, epochs)
        self._set_learning_rates()

    def step(self) -> None:
        """Advance by one update."""
        self._update += 1
        self._progress.samples += self._batch
        self._set_learning_rates()

    @property
    def updates(self) -> int:
        """The number of updates so far."""
        return self._update

    @property
    def total(self) -> int:
        """The number of updates in the whole run."""
        return self._total

    def set_batch(self, batch: int) -> None:
        """Change the samples in each of the following updates."""
        self._batch = batch

    def replace_peaks(self, peaks: list[float]) -> list[float]:
        """Set the peak rate of each group after the optimizer's groups have changed. Return the previous rates."""
        previous = self._peaks
        self._peaks = peaks
        self._set_learning_rates()
        return previous

    def set_total(self, total: int, *, batch: int | None = None) -> None:
        """Change the number of updates in the whole run, and the samples in each of the remaining ones."""
        self._total, self._batch = total, batch or self._batch
        self._set_learning_rates()

    def end_after(self, total: int) -> None:
        """Stretch the schedule to end after `total` updates, because the epochs have another length than planned."""
        self._total = total
        self._plan_remaining_updates()
        self._set_learning_rates()

    def state_dict(self) -> dict[str, Any]:
        """Return the progress and the peak rates."""
        return {"update": self._update, "peaks": self._peaks, "progress": asdict(self._progress)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the progress. The peak rates and the length come from the recipe, so a resume can change them."""
        state_dict = upgrade_recipe_schedule(state_dict, self._batch, self._total, self._epochs)
        self._update = state_dict["update"]
        progress = self._progress = _SampleProgress(**state_dict["progress"])
        if progress.epochs != self._epochs:
            progress.epochs = self._epochs
            self._plan_remaining_updates()
        self._set_learning_rates()

    def _plan_remaining_updates(self) -> None:
        samples = self._progress.samples + (self._total - self._update) * self._batch
        self._progress.planned = math.ceil(samples / self._progress.unit)

    def _set_learning_rates(self) -> None:
        progress = self._progress
        if self._epochs is None:
            factor = self._schedule.factor(self._update, self._total)
        else:
            update, rest = divmod(progress.samples, progress.unit)
            factor = self._schedule.factor(update, progress.planned)
            if rest:
                factor += (self._schedule.factor(update + 1, progress.planned) - factor) * rest / progress.unit
        for group, peak in zip(self._optimizer.param_groups, self._peaks, strict=True):
            group["lr"] = peak * factor


@dataclass
class _Pacing:
    """Relates the updates of a script to the steps of its scheduler.

    Attributes:
        progress: The scheduler steps that all updates so far are worth.
        pace: The scheduler steps that one update is worth.
        ranks, accumulate, batches: The latest pass over the data: its ranks, its batches per update, and the length of
            this rank's loader. 0 means unknown.
        is_resized: Whether the number of ranks has ever changed.
        is_rebuilt: Whether a resumed script has sized its scheduler anew, so that `progress` must be converted.
    """

    progress: float = 0.0
    pace: float = 1.0
    ranks: int = 0
    accumulate: int = 1
    batches: int = 0
    is_resized: bool = False
    is_rebuilt: bool = False


class ScriptSchedule:
    """Wraps a PyTorch scheduler so that it follows changes of the ranks and of its own settings, and stops at its end.

    Args:
        scheduler: A newly created scheduler.
        notify: Called with (event, text) to inform the user.
        mean: Averages a value over all ranks, so that they choose the same rate.
        ranks: The number of data-parallel ranks, or None if each update is one step whatever their number.
    """

    def __init__(
        self,
        scheduler: Any,
        optimizer: Optimizer,
        notify: Notify,
        mean: Callable[[float], float] = float,
        *,
        ranks: int | None = None,
    ) -> None:
        self._scheduler = scheduler
        self._optimizer = optimizer
        self._notify = notify
        self._mean = mean
        self._initial_ranks = ranks
        self._initial_state = encode_arrays(copy.deepcopy(scheduler.state_dict()))
        self._functions = describe_functions(scheduler)
        self._groups = self._group_settings()
        self._end = find_end(scheduler)
        self._pacing = _Pacing()
        self._done = 0
        self._has_reported_end = False

    def step(self) -> None:
        """Advance by one update."""
        pacing = self._pacing
        if self._end is not None and pacing.progress + ROUNDING >= self._end.last + 1 and not self._has_reported_end:
            self._report_end(self._end)
        pacing.progress += pacing.pace
        self._catch_up()

    def begin_pass(self, ranks: int, accumulate: int, batches: int) -> None:
        """Adjust the scheduler steps per update if the world size changed since the last pass. All ranks call it.

        Args:
            accumulate: The batches per update.
            batches: The length of this rank's loader, or 0 if it has none.
        """
        pacing = self._pacing
        if self._initial_ranks is None:
            return
        if pacing.ranks not in (0, ranks):
            # Lengths also show whether the script has changed its batch size along with the ranks.
            growth = pacing.batches / batches if pacing.batches and batches else ranks / pacing.ranks
            growth = self._mean(growth * accumulate / pacing.accumulate)
            pacing.is_resized = True
            if not math.isclose(growth, 1.0):
                pacing.pace *= growth
                if not pacing.is_rebuilt:
                    self._notify(
                        "schedule",
                        f"The learning-rate scheduler now advances by {pacing.pace:.3g} steps per update, so that it "
                        "still ends with the data. With run.steps, it would count updates instead.",
                    )
        pacing.ranks, pacing.accumulate, pacing.batches = ranks, accumulate, batches
        if pacing.is_rebuilt:
            pacing.progress, pacing.pace, pacing.is_rebuilt = pacing.progress / pacing.pace, 1.0, False
            self._scheduler.load_state_dict(decode_arrays(copy.deepcopy(self._initial_state)))
            self._fast_forward()
            rate = float(self._optimizer.param_groups[0]["lr"])
            text = f"It continues after the same number of samples, at its step {self._done} and a rate of {rate:.4g}."
            self._notify("schedule", f"{_CHANGED}. {text}")

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's current and initial states, and the progress."""
        return {
            "scheduler": encode_arrays(self._scheduler.state_dict()),
            "begun": self._initial_state,
            "functions": self._functions,
            "done": self._done,
            "end": self._end and list(self._end),
            "pacing": asdict(self._pacing),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the scheduler exactly, or fast-forward it if the script has changed its settings."""
        state_dict = upgrade_script_schedule(state_dict, self._initial_state, self._functions)
        pacing = self._pacing = _Pacing(**state_dict["pacing"])
        if self._initial_ranks is None:
            pacing.pace, pacing.is_rebuilt = 1.0, False
        before, now = state_dict["begun"], self._initial_state
        changed = encode_arrays(before) != encode_arrays(now)
        changed = changed or state_dict["functions"] != self._functions
        if changed or any(isinstance(each, (LambdaLR, MultiplicativeLR)) for each in all_schedulers(self._scheduler)):
            restored = self._group_settings()
            rates = [float(group["lr"]) for group in restored]
            self._fast_forward()
            if changed and self._initial_ranks and (pacing.ranks not in (0, self._initial_ranks) or pacing.pace != 1):
                pacing.is_rebuilt = True
                return
            new_rates = [float(group["lr"]) for group in self._optimizer.param_groups]
            if changed or not all(
                math.isclose(a, b, rel_tol=1e-6, abs_tol=1e-12) for a, b in zip(rates, new_rates, strict=True)
            ):
                differing = _describe_changed_settings(before, now)
                self._notify(
                    "schedule",
                    f"{_CHANGED}{differing}: the learning rate continues from {new_rates[0]:.4g}, not {rates[0]:.4g}.",
                )
                return
            self._set_group_settings(restored)
        self._initial_state = state_dict["begun"]
        self._done = state_dict["done"]
        self._scheduler.load_state_dict(decode_arrays(state_dict["scheduler"]))

    def adopt(self, state_dict: dict[str, Any]) -> None:
        """Take over another worker's schedule, including its settings, because replicas need the same rates.

        Raises:
            ConfigError: If the two schedulers have different functions.
        """
        bind_keywords(self._scheduler, state_dict["functions"])
        if self._functions != state_dict["functions"] != describe_functions(self._scheduler):
            raise ConfigError(
                "This worker's learning-rate scheduler differs from that of the other workers.",
                field="scheduler",
                found="a function with other values",
                expected="the same function on all workers",
                next_step="Size the schedule for the workers that started the run, not for the current world size.",
            )
        self._initial_state, self._functions = state_dict["begun"], state_dict["functions"]
        self._done, self._pacing = state_dict["done"], _Pacing(**state_dict["pacing"])
        self._end = ScheduleEnd(*state_dict["end"]) if state_dict["end"] else None
        self._scheduler.load_state_dict(decode_arrays(state_dict["scheduler"]))

    def _stops_at(self, end: ScheduleEnd) -> bool:
        """Return whether to stop stepping the scheduler at `end`, because it would fail or the world size changed."""
        return end.then == "fails" or (self._pacing.is_resized and self._done <= end.last)

    def _catch_up(self) -> None:
        """Step the scheduler until it has reached the run's progress or its own end."""
        end, target = self._end, self._pacing.progress + ROUNDING
        if end is not None and target >= end.last + 1 and self._stops_at(end):
            target = end.last
        while self._done + 1 <= target:
            if not self._pacing.is_resized:
                self._scheduler.step()
            elif not self._try_step():
                self._end = ScheduleEnd(self._done, "fails")
                return
            self._done += 1

    def _try_step(self) -> bool:
        """Step a scheduler whose end may be unknown. Keep the previous rates if it has no valid ones."""
        before = self._group_settings()
        try:
            self._scheduler.step()
            is_valid = all(float(group["lr"]) >= 0 for group in self._optimizer.param_groups)
        except ArithmeticError, LookupError, TypeError, ValueError:
            is_valid = False
        if not is_valid:
            self._set_group_settings(before)
        return is_valid

    def _fast_forward(self) -> None:
        """Bring a scheduler in its initial state to the run's progress."""
        self._set_group_settings(self._groups)
        self._done, self._end = 0, find_end(self._scheduler)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns that the optimizer has not stepped
            self._catch_up()

    def _report_end(self, end: ScheduleEnd) -> None:
        self._has_reported_end, rate = True, float(self._optimizer.param_groups[0]["lr"])
        outcome = "rises again" if end.then == "rises" and not self._stops_at(end) else f"stays at {rate:.4g}"
        self._notify(
            "schedule",
            f"Training continues past the end of {type(self._scheduler).__name__}, so the learning rate {outcome}. "
            "Give the scheduler the length of the whole run.",
        )

    def _group_settings(self) -> list[dict[str, Any]]:
        groups = self._optimizer.param_groups
        return [{name: copy.deepcopy(group[name]) for name in SET_BY_SCHEDULERS if name in group} for group in groups]

    def _set_group_settings(self, settings: list[dict[str, Any]]) -> None:
        for group, values in zip(self._optimizer.param_groups, settings, strict=True):
            group.update(copy.deepcopy(values))


def _describe_changed_settings(before: Any, now: Any) -> str:
    """List the changed scalar settings in parentheses, or return an empty string."""
    names = [name for name in now if name not in PROGRESS_KEYS and before.get(name) != now[name]]
    short = [f"{name}: {before.get(name)} -> {now[name]}" for name in names if not isinstance(now[name], (list, dict))]
    return f" ({', '.join(short)})" if short else ""


class PlateauSchedule(ScriptSchedule):
    """Feeds the validation loss to `ReduceLROnPlateau`, or to another scheduler whose `step` takes `metrics`.

    Before the first evaluation it uses the training loss: the epoch mean inside `kit.epochs`, and otherwise each
    step's. The first evaluation resets the scheduler.
    """

    def __init__(self, scheduler: Any, optimizer: Optimizer, notify: Notify, mean: Callable[[float], float]) -> None:
        super().__init__(scheduler, optimizer, notify, mean)
        self._evaluated = False
        self._loss_sum, self._loss_count = 0.0, 0

    def step(self) -> None:
        """Do nothing, because only a loss advances this scheduler."""

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's state, the pending losses and whether an evaluation has run."""
        return {**super().state_dict(), "evaluated": self._evaluated, "pending": [self._loss_sum, self._loss_count]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        state_dict = upgrade_plateau_schedule(state_dict)
        self._evaluated = state_dict["evaluated"]
        self._loss_sum, self._loss_count = state_dict["pending"]
        self._scheduler.load_state_dict(decode_arrays(state_dict["scheduler"]))

    def adopt(self, state_dict: dict[str, Any]) -> None:
        """Take over another worker's state."""
        self.load_state_dict(state_dict)

    def after_step(self, loss: float, *, in_epoch: bool) -> None:
        """Record this rank's training loss."""
        if not self._evaluated:
            self._loss_sum, self._loss_count = self._loss_sum + loss, self._loss_count + 1
            if not in_epoch:
                self.after_epoch()

    def after_epoch(self) -> None:
        """Step the scheduler on the mean training loss, unless an evaluation has run. All ranks call it."""
        total, count, self._loss_sum, self._loss_count = self._loss_sum, self._loss_count, 0.0, 0
        if count and not self._evaluated:
            self._step_on(self._mean(total / count))

    def after_eval(self, loss: float) -> None:
        """Step the scheduler on a validation loss."""
        if not self._evaluated:
            self._evaluated, self._loss_sum, self._loss_count = True, 0.0, 0
            self._set_group_settings(self._groups)
            self._scheduler.load_state_dict(decode_arrays(self._initial_state))
        self._step_on(loss)

    def _step_on(self, loss: float) -> None:
        before = float(self._optimizer.param_groups[0]["lr"])
        if math.isfinite(loss):
            self._scheduler.step(loss)
        after = float(self._optimizer.param_groups[0]["lr"])
        if after < before:
            self._notify(
                "schedule", f"The loss has stopped improving: the learning rate goes from {before:.4g} to {after:.4g}."
            )


def wrap_scheduler(
    rate: Any, optimizer: Optimizer, notify: Notify, mean: Callable[[float], float], *, ranks: int | None = None
) -> Any:
    """Wrap a PyTorch scheduler for the loop; see `ScriptSchedule`. Return any other schedule, or None, unchanged."""
    if rate is None or not hasattr(rate, "optimizer"):
        return rate
    metrics = inspect.signature(rate.step).parameters.get("metrics")
    if isinstance(rate, ReduceLROnPlateau) or (metrics is not None and metrics.default is metrics.empty):
        return PlateauSchedule(rate, optimizer, notify, mean)
    return ScriptSchedule(rate, optimizer, notify, mean, ranks=ranks)


def adopt_schedule(rate: LrSchedule, state: dict[str, Any]) -> None:
    """Load the state of another member's schedule, after the members have changed."""
    if isinstance(rate, ScriptSchedule):
        rate.adopt(state)
    else:
        rate.load_state_dict(state)
