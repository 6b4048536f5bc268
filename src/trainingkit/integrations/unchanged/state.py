"""The state of a Trainer beyond its tensors: the schedule, counters, callbacks, and metrics that await logging."""

from __future__ import annotations

import contextlib
import inspect
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch.optim import Optimizer

from trainingkit.compat import trainer as private
from trainingkit.device import host_values, keep_host_values
from trainingkit.integrations.unchanged.user_state import find_adjusted_objects
from trainingkit.recovery.jsonstate import decode_arrays, encode_arrays
from trainingkit.trainer.checkpoint.replay import set_learning_rate

SHARED_FIELDS = ("epoch", "global_step", "num_input_tokens_seen", "total_flos", "best_metric", "best_global_step")
"""The fields of `TrainerState` that change during training, apart from the log and a path."""


class TrainerSchedule:
    """Steps a scheduler after each update. The Trainer itself steps a metric-based one, after each evaluation."""

    def __init__(self, scheduler: Any, optimizer: Optimizer) -> None:
        self._scheduler = scheduler
        self._optimizer = optimizer
        self._follows_metric = "metrics" in inspect.signature(scheduler.step).parameters

    def step(self) -> None:
        """Advance by one update."""
        if not self._follows_metric:
            private.mark_optimizer_stepped(self._scheduler)
            self._scheduler.step()

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's state and the current rates."""
        rates = [float(group["lr"]) for group in self._optimizer.param_groups]
        return {"scheduler": encode_arrays(self._scheduler.state_dict()), "rates": rates}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self._scheduler.load_state_dict(decode_arrays(state_dict["scheduler"]))
        for group, rate in zip(self._optimizer.param_groups, state_dict["rates"], strict=True):
            set_learning_rate(group, rate)


class TrainerCounters:
    """Copies a Trainer's progress, including each number that it or a callback has changed since training began."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._owners: dict[str, Any] = {"trainer": trainer, **find_adjusted_objects(trainer), **name_callbacks(trainer)}
        self._unchanged = {name: numeric_attributes(owner) for name, owner in self._owners.items()}
        for name in private.START_COUNTERS:
            self._unchanged["trainer"].pop(name, None)
        self._log: list[Any] = []

    def read(self) -> dict[str, Any]:
        """Return the progress as JSON values."""
        trainer = self._trainer
        changed = {}
        for name, owner in self._owners.items():
            numbers = numeric_attributes(owner)
            self._unchanged[name] = dict(self._unchanged[name].items() & numbers.items())
            changed[name] = {key: value for key, value in numbers.items() if key not in self._unchanged[name]}
        if len(self._log) != len(trainer.state.log_history):
            self._log = self._log + as_json(trainer.state.log_history[len(self._log) :])
        return {
            "numbers": changed,
            "state": {name: as_json(getattr(trainer.state, name)) for name in SHARED_FIELDS},
            "log": self._log,
            "loss": _read_scalar(private.running_loss(trainer)),
            "metrics": as_json(private.pending_metrics(trainer)),
        }

    def write(self, progress: Mapping[str, Any]) -> None:
        """Restore the result of `read`."""
        trainer = self._trainer
        self._log = progress["log"]
        for name, owner in self._owners.items():
            vars(owner).update(progress["numbers"].get(name, {}))
        vars(trainer.state).update(progress["state"], log_history=list(self._log))
        private.running_loss(trainer).fill_(progress["loss"])
        private.pending_metrics(trainer).clear()
        private.pending_metrics(trainer).update(as_json(progress["metrics"]))


def _read_scalar(tensor: Any) -> float:
    """Return a tensor's value, and wait for a GPU only if it has changed since the last call."""
    value = host_values(tensor)
    keep_host_values(tensor, value)
    return float(value)


def numeric_attributes(owner: object) -> dict[str, Any]:
    """Return an object's numeric attributes, apart from a module's mode."""
    numbers = [(name, value) for name, value in vars(owner).items() if isinstance(value, int | float)]
    return {name: as_json(value) for name, value in numbers if name != "training"}


def name_callbacks(trainer: Any) -> dict[str, Any]:
    """Return the callbacks that may have a state, by names that are equal on all workers."""
    named: dict[str, Any] = {}
    for callback in trainer.callback_handler.callbacks:
        kind = type(callback)
        if hasattr(callback, "state") or not kind.__module__.startswith("transformers."):  # not bars or trackers
            number = sum(type(each) is kind for each in named.values())
            named[f"{kind.__name__}/{number}"] = callback
    return named


def as_json(value: Any) -> Any:
    """Copy a value that a script has logged. Arrays become lists, and unknown objects become text."""
    if isinstance(value, Mapping):
        return {str(key): as_json(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [as_json(each) for each in value]
    if hasattr(value, "tolist"):
        return value.tolist()
    return value if value is None or isinstance(value, int | float | str) else str(value)


@contextlib.contextmanager
def preserved_attributes(owner: object) -> Iterator[None]:
    """Undo the assignments to an object's attributes, and the changes to its lists, that this context makes."""
    before = dict(vars(owner))
    lists = [(each, list(each)) for each in before.values() if type(each) is list]
    try:
        yield
    finally:
        vars(owner).clear()
        vars(owner).update(before)
        for each, items in lists:
            each[:] = items


@contextlib.contextmanager
def diverted_metrics(trainer: Any) -> Iterator[dict[str, float]]:
    """Collect what TRL records in this context, and leave its own table and counts unchanged."""
    table = private.pending_metrics(trainer)
    diverted: dict[str, float] = {}
    before = dict(table)
    table.clear()
    with contextlib.ExitStack() as undo:
        undo.callback(table.update, before)
        undo.callback(table.clear)
        if hasattr(trainer, private.TOKEN_COUNT):
            undo.enter_context(private.replaced(trainer, private.TOKEN_COUNT, 0))
        if hasattr(trainer, private.ROLLOUTS):
            undo.callback(setattr, trainer, private.MICRO_STEP, getattr(trainer, private.MICRO_STEP))
        yield diverted
        diverted.update({name: float(sum(values)) / len(values) for name, values in table.items() if values})


def record_metrics(trainer: Any, parts: Sequence[Mapping[str, Sequence[float]]]) -> None:
    """Record TRL's metrics of one micro-batch, given a value and a weight by name for each of its parts."""
    table = private.pending_metrics(trainer)
    columns: dict[str, list[tuple[float, float]]] = {}
    for part in parts:
        for name, (value, weight) in part.items():
            column = columns.setdefault(name, [])  # A metric that is NaN in every part is still recorded.
            if not math.isnan(value):
                column.append((value, weight))
    for name, pairs in columns.items():
        values = [value for value, _ in pairs]
        words = name.replace("/", "_").split("_")
        if name == "num_tokens" and hasattr(trainer, private.TOKEN_COUNT):
            tokens = getattr(trainer, private.TOKEN_COUNT) + round(sum(values))
            table[name] = [tokens]
            setattr(trainer, private.TOKEN_COUNT, tokens)
        elif not pairs:
            table[name].append(math.nan)
        elif "min" in words:
            table[name].append(min(values))
        elif "max" in words:
            table[name].append(max(values))
        else:
            table[name].append(sum(value * weight for value, weight in pairs) / (sum(each for _, each in pairs) or 1))
