"""The public functions and classes that `import trainingkit` provides. Each is imported on first use."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from trainingkit.core.system import require_linux

if TYPE_CHECKING:
    from trainingkit.api.attachment import attach
    from trainingkit.api.compression import compress
    from trainingkit.api.runs import Run, join, open_run, train
    from trainingkit.api.trainer import Trainer
    from trainingkit.core.errors import TrainingKitError
    from trainingkit.optim.optimizers import muon
    from trainingkit.optim.small_states import small_states
    from trainingkit.planner import plan
    from trainingkit.trainer.callbacks.base import Callback, EarlyStopping

__all__ = [
    "Callback",
    "EarlyStopping",
    "Run",
    "Trainer",
    "TrainingKitError",
    "attach",
    "compress",
    "join",
    "muon",
    "open_run",
    "plan",
    "small_states",
    "train",
]

_MODULES = {
    "Callback": "trainingkit.trainer.callbacks.base",
    "EarlyStopping": "trainingkit.trainer.callbacks.base",
    "Trainer": "trainingkit.api.trainer",
    "TrainingKitError": "trainingkit.core.errors",
    **dict.fromkeys(("Run", "join", "open_run", "train"), "trainingkit.api.runs"),
    "attach": "trainingkit.api.attachment",
    "compress": "trainingkit.api.compression",
    "muon": "trainingkit.optim.optimizers",
    "plan": "trainingkit.planner",
    "small_states": "trainingkit.optim.small_states",
}

require_linux()


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module 'trainingkit.api' has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
