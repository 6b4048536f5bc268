"""Find out where a script's learning-rate scheduler ends, and describe the functions that its state omits."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from types import FunctionType
from typing import Any, Literal, NamedTuple

from torch.optim import lr_scheduler

from trainingkit.compat.modules import nested_schedulers, scheduler_milestones

SAMPLED_STEPS = (0, *(3**power for power in range(15)))


class ScheduleEnd(NamedTuple):
    """The end of a schedule.

    Attributes:
        last: The number of scheduler steps after which the final rate is reached.
        then: What further steps do: the rate stays, it rises again, or the scheduler fails.
    """

    last: int
    then: Literal["stays", "rises", "fails"]


def find_end(scheduler: Any) -> ScheduleEnd | None:
    """Return the end of a scheduler of PyTorch or transformers, or None if it is endless or unknown."""
    inner = nested_schedulers(scheduler)
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        end = find_end(inner[-1])
        return end and ScheduleEnd(max(scheduler_milestones(scheduler), default=0) + end.last, end.then)
    if inner:
        return _combine([find_end(each) for each in inner])
    if isinstance(scheduler, lr_scheduler.LambdaLR):
        return _combine([_find_end_of_function(each) for each in scheduler.lr_lambdas])
    if isinstance(scheduler, lr_scheduler.OneCycleLR):
        last, then = scheduler.total_steps - 1, "fails"
    elif isinstance(scheduler, lr_scheduler.CosineAnnealingLR):
        last, then = scheduler.T_max, "rises"
    elif isinstance(scheduler, lr_scheduler.PolynomialLR) or (
        isinstance(scheduler, lr_scheduler.LinearLR) and scheduler.end_factor < scheduler.start_factor
    ):
        last, then = scheduler.total_iters, "stays"
    else:
        return None
    return ScheduleEnd(math.floor(last) - max(0, scheduler.last_epoch), then)


def _combine(ends: Sequence[ScheduleEnd | None]) -> ScheduleEnd | None:
    """Return where simultaneous schedules end: when the first one would rise again or fail, else when the last ends."""
    known = [end for end in ends if end is not None]
    if unstable := [end for end in known if end.then != "stays"]:
        return min(unstable)
    return max(known) if len(known) == len(ends) else None


def _find_end_of_function(function: Any) -> ScheduleEnd | None:
    """Return the end of a transformers schedule function from its `partial` keywords, or None if it is unknown."""
    if not isinstance(function, partial) or not getattr(function.func, "__module__", "").startswith("transformers."):
        return None
    keywords, name = function.keywords, function.func.__name__
    if "num_decay_steps" in keywords:
        return ScheduleEnd(sum(int(keywords[f"num_{part}_steps"]) for part in ("warmup", "stable", "decay")), "stays")
    if "num_training_steps" not in keywords:
        return None
    last = int(keywords["num_training_steps"]) - ("warmup_lr_rate" in keywords)  # that one counts steps from 1
    return ScheduleEnd(last, "rises" if "cosine" in name and "restarts" not in name else "stays")


def all_schedulers(scheduler: Any) -> Iterator[Any]:
    """Yield a scheduler and all schedulers nested in it."""
    yield scheduler
    for inner in nested_schedulers(scheduler):
        yield from all_schedulers(inner)


def describe_functions(scheduler: Any) -> list[dict[str, Any]]:
    """Return, for each function of a `LambdaLR` or `MultiplicativeLR`, its numeric keywords and some of its values."""
    return [
        {"keywords": _numeric_keywords(each), "values": " ".join(_value_at(each, step) for step in SAMPLED_STEPS)}
        for each in _functions(scheduler)
    ]


def bind_keywords(scheduler: Any, described: Sequence[Mapping[str, Any]]) -> None:
    """Give the scheduler's partial functions the keywords in a result of `describe_functions`."""
    for function, description in zip(_functions(scheduler), described, strict=False):
        if isinstance(function, partial):
            function.keywords.update(description["keywords"])


def _functions(scheduler: Any) -> list[Any]:
    """Return the plain and partial functions. A callable object is part of the scheduler's own state."""
    functions = (function for each in all_schedulers(scheduler) for function in getattr(each, "lr_lambdas", ()))
    return [function for function in functions if isinstance(function, (FunctionType, partial))]


def _numeric_keywords(function: Any) -> dict[str, float]:
    keywords = function.keywords if isinstance(function, partial) else {}
    return {name: value for name, value in keywords.items() if type(value) in (int, float) and math.isfinite(value)}


def _value_at(function: Any, step: int) -> str:
    with contextlib.suppress(Exception):  # it need not be defined beyond the end of the run
        return f"{float(function(step)):.6g}"
    return "undefined"
