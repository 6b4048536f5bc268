"""One tracker reports forward passes and optimizer steps to its listeners, and lives as long as the model."""

from __future__ import annotations

import copy
import gc
import weakref
from typing import Any

import torch
from torch import nn
from torch.optim import SGD, Optimizer

from trainingkit.sync.script.steps import StepListener, StepTracker


class Recorder(StepListener):
    """Appends each hook call to `events`, prefixed with this listener's name."""

    def __init__(self, name: str, events: list[str]) -> None:
        self.name, self.events = name, events

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        self.events.append(f"{self.name} forward")

    def before_step(self, optimizer: Optimizer) -> None:
        self.events.append(f"{self.name} before")

    def after_step(self, optimizer: Optimizer) -> None:
        self.events.append(f"{self.name} after")


def take_step(model: nn.Module) -> None:
    model(torch.ones(2)).sum().backward()
    SGD(model.parameters(), lr=0.1).step()


def test_listeners_are_notified_in_order_until_removed() -> None:
    model, tracker, events = nn.Linear(2, 1), StepTracker(), list[str]()
    first, second = Recorder("a", events), Recorder("b", events)
    tracker.add(first, model)
    tracker.add(second, model, prepend=True)
    take_step(model)
    assert events == ["b forward", "a forward", "a before", "b before", "a after", "b after"]
    events.clear()
    tracker.remove(first)
    take_step(model)
    tracker.close()
    tracker.remove(second)
    take_step(model)
    assert events == ["b forward", "b before", "b after"]


def test_evaluation_and_copies_of_the_model_are_not_reported() -> None:
    model, events = nn.Linear(2, 1), list[str]()
    StepTracker().add(Recorder("a", events), model)
    with torch.no_grad():
        model(torch.ones(2))
    copy.deepcopy(model)(torch.ones(2))
    assert not events


def test_step_tracker_is_garbage_collected_with_the_model() -> None:
    model, tracker = nn.Linear(2, 1), StepTracker()
    tracker.add(StepListener(), model)
    reference = weakref.ref(tracker)
    del tracker
    gc.collect()
    assert reference() is not None
    del model
    gc.collect()
    assert reference() is None
