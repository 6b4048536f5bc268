"""Step and resume a learning-rate schedule: either a recipe's, or a script's PyTorch scheduler.

A scheduler's state includes its settings, so loading it would override those in the script: a cosine that was saved
with 10 steps would rise again in a run extended to 20. If the settings have changed, the script's scheduler is
therefore fast-forwarded to the current step instead.
"""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, MultiplicativeLR, ReduceLROnPlateau

from trainingkit.compat.modules import nested_schedulers
from trainingkit.optim import ScheduleSection
from trainingkit.recovery.jsonstate import decode_arrays, encode_arrays

SET_BY_SCHEDULERS = ("lr", "initial_lr", "max_lr", "min_lr", "momentum", "betas", "base_momentum", "max_momentum")
"""The keys that PyTorch schedulers write into an optimizer's parameter groups."""
PROGRESS_KEYS = {"last_epoch", "_step_count", "_last_lr", "_get_lr_called_within_step", "_is_initial", "T_cur", "T_i"}
"""The keys of a scheduler's state that change during training. All others are settings."""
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


class RecipeSchedule:
    """Sets the learning rate according to a recipe's schedule.

    Args:
        schedule: Maps an update number to a factor of the peak rate.
        total: The number of updates in the whole run.
    """

    def __init__(self, optimizer: Optimizer, schedule: ScheduleSection, total: int) -> None:
        self._optimizer = optimizer
        self._schedule = schedule
        self._total = total
        self._peaks = [float(group["lr"]) for group in optimizer.param_groups]
        self._update = 0
        self._set_learning_rates()

    def step(self) -> None:
        """Advance by one update."""
        self._update += 1
        self._set_learning_rates()

    def set_total(self, total: int) -> None:
        """Change the number of updates in the whole run."""
        self._total = total
        self._set_learning_rates()

    def state_dict(self) -> dict[str, Any]:
        """Return the update count and the peak rates."""
        return {"update": self._update, "peaks": self._peaks}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the update count. Peak rates come from the recipe, so that a resume can change them."""
        self._update = state_dict["update"]
        self._set_learning_rates()

    def _set_learning_rates(self) -> None:
        factor = self._schedule.factor(self._update, self._total)
        for group, peak in zip(self._optimizer.param_groups, self._peaks, strict=True):
            group["lr"] = peak * factor


class ScriptSchedule:
    """Wraps a PyTorch scheduler so that it can resume with changed settings.

    Args:
        scheduler: A newly created scheduler.
        notify: Called with (event, text) to inform the user.
    """

    def __init__(self, scheduler: Any, optimizer: Optimizer, notify: Notify) -> None:
        self._scheduler = scheduler
        self._optimizer = optimizer
        self._notify = notify
        self._initial_state = encode_arrays(copy.deepcopy(scheduler.state_dict()))
        self._groups = self._group_settings()
        self._done = 0

    def step(self) -> None:
        """Advance by one update."""
        self._scheduler.step()
        self._done += 1

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's current and initial states, and the update count."""
        return {
            "scheduler": encode_arrays(self._scheduler.state_dict()),
            "begun": self._initial_state,
            "done": self._done,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the scheduler exactly, or fast-forward it if the script has changed its settings."""
        is_old_format = "begun" not in state_dict  # an earlier version kept the scheduler's own state alone
        saved = decode_arrays(state_dict if is_old_format else state_dict["scheduler"])
        self._done = saved.get("last_epoch", 0) if is_old_format else state_dict["done"]
        before, now = (
            (_without_progress_keys(saved), _without_progress_keys(self._initial_state))
            if is_old_format
            else (state_dict["begun"], self._initial_state)
        )
        changed = encode_arrays(before) != encode_arrays(now)
        if changed or any(isinstance(each, (LambdaLR, MultiplicativeLR)) for each in _all_schedulers(self._scheduler)):
            restored = self._group_settings()
            rates = [float(group["lr"]) for group in restored]
            self._fast_forward()
            new_rates = [float(group["lr"]) for group in self._optimizer.param_groups]
            if changed or not all(
                math.isclose(a, b, rel_tol=1e-6, abs_tol=1e-12) for a, b in zip(rates, new_rates, strict=True)
            ):
                differing = _describe_changed_settings(before, now)
                self._notify(
                    "schedule",
                    f"{_CHANGED}{differing}: the learning rate continues from {new_rates[0]:.4g}, not {rates[0]:.4g}.",
                )
                self._report_rising_rate()
                return
            self._set_group_settings(restored)
        if not is_old_format:
            self._initial_state = state_dict["begun"]
        self._scheduler.load_state_dict(saved)
        self._report_rising_rate()

    def _fast_forward(self) -> None:
        """Step the newly created scheduler once for each completed update."""
        self._set_group_settings(self._groups)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns that the optimizer has not stepped
            for _ in range(self._done):
                self._scheduler.step()

    def _report_rising_rate(self) -> None:
        """Warn if a cosine schedule has passed its end, because the rate then rises again."""
        for each in _all_schedulers(self._scheduler):
            if isinstance(each, CosineAnnealingLR) and each.last_epoch >= each.T_max:
                text = f"CosineAnnealingLR is at its end (T_max = {each.T_max}): now the learning rate rises again."
                self._notify("schedule", f"{text} Set T_max to the length of the whole run.")

    def _group_settings(self) -> list[dict[str, Any]]:
        groups = self._optimizer.param_groups
        return [{name: copy.deepcopy(group[name]) for name in SET_BY_SCHEDULERS if name in group} for group in groups]

    def _set_group_settings(self, settings: list[dict[str, Any]]) -> None:
        for group, values in zip(self._optimizer.param_groups, settings, strict=True):
            group.update(copy.deepcopy(values))


def _all_schedulers(scheduler: Any) -> Iterator[Any]:
    """Yield a scheduler and all schedulers nested in it."""
    yield scheduler
    for inner in nested_schedulers(scheduler):
        yield from _all_schedulers(inner)


def _without_progress_keys(state: Any) -> Any:
    if isinstance(state, Mapping):
        return {name: _without_progress_keys(value) for name, value in state.items() if name not in PROGRESS_KEYS}
    return [_without_progress_keys(value) for value in state] if isinstance(state, (list, tuple)) else state


def _describe_changed_settings(before: Any, now: Any) -> str:
    """List the changed scalar settings in parentheses, or return an empty string."""
    names = [name for name in now if name not in PROGRESS_KEYS and before.get(name) != now[name]]
    short = [f"{name}: {before.get(name)} -> {now[name]}" for name in names if not isinstance(now[name], (list, dict))]
    return f" ({', '.join(short)})" if short else ""


class PlateauSchedule(ScriptSchedule):
    """Feeds the validation loss to `ReduceLROnPlateau`.

    Before the first evaluation it uses the training loss: the epoch mean inside `kit.epochs`, and otherwise each
    step's. The first evaluation resets the scheduler.

    Args:
        mean: Averages a value over all ranks, so that they choose the same rate.
    """

    def __init__(self, scheduler: Any, optimizer: Optimizer, notify: Notify, mean: Callable[[float], float]) -> None:
        super().__init__(scheduler, optimizer, notify)
        self._mean = mean
        self._evaluated = False
        self._losses: list[float] = []

    def step(self) -> None:
        """Do nothing, because only a loss advances this scheduler."""

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's state, the pending losses and whether an evaluation has run."""
        return {**super().state_dict(), "evaluated": self._evaluated, "losses": self._losses}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self._evaluated, self._losses = state_dict.get("evaluated", False), list(state_dict.get("losses", []))
        self._scheduler.load_state_dict(decode_arrays(state_dict.get("scheduler", state_dict)))

    def after_step(self, loss: float, *, in_epoch: bool) -> None:
        """Record this rank's training loss."""
        if not self._evaluated:
            self._losses.append(loss)
            if not in_epoch:
                self.after_epoch()

    def after_epoch(self) -> None:
        """Step the scheduler on the mean training loss, unless an evaluation has run. All ranks call it."""
        losses, self._losses = self._losses, []
        if losses and not self._evaluated:
            self._step_on(self._mean(sum(losses) / len(losses)))

    def after_eval(self, loss: float) -> None:
        """Step the scheduler on a validation loss."""
        if not self._evaluated:
            self._evaluated, self._losses = True, []
            self._set_group_settings(self._groups)
            self._scheduler.load_state_dict(decode_arrays(self._initial_state))
        self._step_on(loss)

    def _step_on(self, loss: float) -> None:
        before = float(self._optimizer.param_groups[0]["lr"])
        if math.isfinite(loss):
            self._scheduler.step(loss)
        after = float(self._optimizer.param_groups[0]["lr"])
        if after != before:
            self._notify(
                "schedule", f"The loss has stopped improving: the learning rate goes from {before:.4g} to {after:.4g}."
            )


def wrap_scheduler(rate: Any, optimizer: Optimizer, notify: Notify, mean: Callable[[float], float]) -> Any:
    """Wrap a PyTorch scheduler for the loop. Return any other schedule, or None, unchanged."""
    if isinstance(rate, ReduceLROnPlateau):
        return PlateauSchedule(rate, optimizer, notify, mean)
    return rate if rate is None or not hasattr(rate, "optimizer") else ScriptSchedule(rate, optimizer, notify)
