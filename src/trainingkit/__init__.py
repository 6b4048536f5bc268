"""TrainingKit: train PyTorch models on slow links, unequal machines and machines that fail.

The public names are loaded on first use, so `import trainingkit` is quick and pulls in no torch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trainingkit.core.errors import TrainingKitError
from trainingkit.core.version import __version__ as __version__

if TYPE_CHECKING:
    from trainingkit.api import (
        Callback,
        EarlyStopping,
        Run,
        Trainer,
        attach,
        compress,
        join,
        muon,
        open_run,
        plan,
        small_states,
        train,
    )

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


def __getattr__(name: str) -> Any:
    if name in __all__:
        from trainingkit import api

        return getattr(api, name)
    raise AttributeError(f"module 'trainingkit' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
