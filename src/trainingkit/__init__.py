"""TrainingKit: train PyTorch models on slow links, unequal machines and machines that fail.

The names people type are loaded on first use, so `import trainingkit` is quick and pulls in no torch.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from trainingkit.core import aliases
from trainingkit.core.version import __version__ as __version__

if TYPE_CHECKING:
    from trainingkit.api import Callback as Callback
    from trainingkit.api import EarlyStopping as EarlyStopping
    from trainingkit.api import Trainer as Trainer
    from trainingkit.api import attach as attach
    from trainingkit.api import compress as compress
    from trainingkit.api import muon as muon
    from trainingkit.api import small_states as small_states
    from trainingkit.planner import plan as plan

__all__ = ["Callback", "EarlyStopping", "Trainer", "attach", "compress", "muon", "plan", "small_states"]

sys.meta_path.insert(0, aliases.AliasFinder(aliases.read_table()))


def __getattr__(name: str) -> Any:
    if name == "plan":
        from trainingkit import planner

        return planner.plan
    if name in __all__:
        from trainingkit import api

        return getattr(api, name)
    raise AttributeError(f"module 'trainingkit' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
