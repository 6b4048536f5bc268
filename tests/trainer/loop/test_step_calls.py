"""The overhead of `Kit` in a steady step, measured in calls so that it does not depend on the machine."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from torch import nn

from support.small_runs import config, open_alone
from trainingkit.sync.gradients import step_ddp
from trainingkit.trainer.kit import Kit

MOST_CALLS = 260
"""Of functions in Python and C, outside of the loss function, backward and the optimizer."""


class CallCounter:
    """Counts function calls by name inside its context, except those nested in the functions `others`."""

    def __init__(self, *others: Any) -> None:
        self.found: Counter[str] = Counter()
        self._others = {each.__code__ for each in others}
        self._depth = 0
        self._hidden: int | None = None

    def __enter__(self) -> CallCounter:
        sys.setprofile(self._seen)
        return self

    def __exit__(self, *_error: object) -> None:
        sys.setprofile(None)

    def _seen(self, frame: FrameType, event: str, called: Any) -> None:
        """Handle one `sys.setprofile` event."""
        if event in ("call", "c_call"):
            self._depth += 1
            if self._hidden is None:
                self.found[frame.f_code.co_name if event == "call" else called.__name__] += 1
                if event == "call" and frame.f_code in self._others:
                    self._hidden = self._depth
        else:
            self._hidden = None if self._hidden == self._depth else self._hidden
            self._depth -= 1


def loss_fn(model: Any, batch: torch.Tensor) -> torch.Tensor:
    return model(batch).square().mean()


def test_steady_step_makes_few_calls_and_reads_gradients_once(tmp_path: Path) -> None:
    model = nn.Sequential(*[nn.Linear(4, 4) for _ in range(20)], nn.BatchNorm1d(4))
    optimizer = torch.optim.AdamW(model.parameters())
    batch = torch.ones(2, 4)
    with Kit(open_alone(tmp_path), model, optimizer, config(run={"steps": 100, "log_every": 0})) as kit:
        for _ in range(12):
            kit.step(loss_fn, batch)
        steps = [
            CallCounter(loss_fn, step_ddp.backward, type(optimizer).step, type(optimizer).zero_grad) for _ in range(5)
        ]
        for counted in steps:
            with counted:
                kit.step(loss_fn, batch)
    # The stop file is polled by the clock, which adds calls to whichever step comes next.
    calls = min(steps, key=lambda counted: counted.found.total())
    assert calls.found.total() < MOST_CALLS, "the same for a model of any size"
    own = {name for name in calls.found if name.startswith("_foreach") or name in ("clone", "to", "norm", "item")}
    assert own == {"_foreach_norm", "_foreach_copy_"}
    assert calls.found["_foreach_norm"] == calls.found["_foreach_copy_"] == 1, "gradients once, buffers once"


def test_an_overridden_zero_grad_is_called(tmp_path: Path) -> None:
    calls: list[bool] = []

    class ZeroGradRecorder(torch.optim.SGD):
        def zero_grad(self, set_to_none: bool = True) -> None:
            calls.append(set_to_none)
            super().zero_grad(set_to_none)

    model = nn.Linear(4, 4)
    with Kit(open_alone(tmp_path), model, ZeroGradRecorder(model.parameters(), lr=0.1), config()) as kit:
        kit.step(loss_fn, torch.ones(2, 4))
    assert calls == [True]
