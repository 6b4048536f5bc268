"""What the pool sends to a worker."""

from __future__ import annotations

import signal
from dataclasses import dataclass
from pathlib import Path

from ranks.faults import Fault

STACKS = signal.SIGRTMIN
"""The signal that makes a worker write the stacks of all its threads. A Kit handles SIGUSR1 and SIGUSR2 itself."""


@dataclass(frozen=True)
class Job:
    """A function call that the pool sends to one rank's worker.

    Attributes:
        call: The function's module and qualified name.
        args: The pickled tuple of arguments.
        folder: Holds the run's FileStore and shared temporary folder.
        stacks: The file to which the worker dumps its stacks on request.
        path: The worker's `sys.path`.
        timeout_s: The timeout of the default process group.
    """

    call: tuple[str, str]
    args: bytes
    rank: int
    world_size: int
    folder: Path
    stacks: Path
    faults: tuple[Fault, ...]
    env: dict[str, str]
    path: list[str]
    timeout_s: float
    backend: str
