"""The interface and registry of tunable run-wide options. Each option is one file in `kinds/`."""

from __future__ import annotations

from typing import Protocol

from trainingkit.core.registry import Registry
from trainingkit.trainer.tuning.first_batch import FirstBatch
from trainingkit.tuning import Choice, Winner


class RunChoice(Protocol):
    """A tunable option that affects speed and rounding. A resumed run keeps its original selection."""

    def __init__(self, first: FirstBatch) -> None: ...

    def obstacle(self) -> str | None:
        """Return why this option cannot be tuned, or None. A reason on any rank disables it on all ranks."""
        ...

    def choice(self) -> Choice:
        """Return the candidates to benchmark. Each one calls `FirstBatch.step`."""
        ...

    def is_worth_benchmarking(self, run_s: float) -> bool:
        """Return whether a run of `run_s` seconds justifies benchmarking."""
        ...

    def pays(self, winner: Winner, run_s: float) -> bool:
        """Return whether a cached winner repays its startup time in a run that otherwise takes `run_s` seconds."""
        ...

    def take(self, name: str) -> str:
        """Apply the named candidate, falling back to the default if it fails. Return the name of the one applied."""
        ...


RUN_CHOICES: Registry[type[RunChoice]] = Registry("choice of a run", "trainingkit.trainer.tuning.kinds")
