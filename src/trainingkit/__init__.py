"""TrainingKit: train PyTorch models on slow links, unequal machines and machines that fail.

The public names are loaded on first use, so `import trainingkit` is quick and pulls in no torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from trainingkit.core.errors import TrainingKitError
from trainingkit.core.system import require_linux
from trainingkit.core.version import __version__ as __version__

if TYPE_CHECKING:
    from trainingkit.api.attachment import attach
    from trainingkit.api.compression import compress
    from trainingkit.api.runs import Run, join, open_run, train
    from trainingkit.api.trainer import Trainer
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
    **dict.fromkeys(("Run", "join", "open_run", "train"), "trainingkit.api.runs"),
    "attach": "trainingkit.api.attachment",
    "compress": "trainingkit.api.compression",
    "muon": "trainingkit.optim.optimizers",
    "plan": "trainingkit.planner",
    "small_states": "trainingkit.optim.small_states",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module 'trainingkit' has no attribute {name!r}")
    require_linux()
    return getattr(importlib.import_module(_MODULES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
