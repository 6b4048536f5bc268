"""Atomic snapshots (checkpoints), with tensors in safetensors files and all other state in JSON.

`Snapshots` writes them while training continues, `newest_good` finds the one to resume from, and `reading` opens it.

    >>> import tempfile, torch
    >>> from pathlib import Path
    >>> model = torch.nn.Linear(2, 1)
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     with Snapshots(Path(folder), keep=2) as snapshots:
    ...         seconds = snapshots.save(7, model.state_dict(), {"epoch": 1})
    ...     newest, damaged = newest_good(Path(folder))
    ...     read_states(newest.path, ranks=1)
    [{'epoch': 1}]
"""

from trainingkit.recovery.jsonstate import attach_tensors, detach_tensors
from trainingkit.recovery.layout import SnapshotStatus, find, newest_good
from trainingkit.recovery.reading import read_shared, read_states
from trainingkit.recovery.snapshots import Snapshots
from trainingkit.recovery.training_state import restore_training, training_tensors

__all__ = [
    "SnapshotStatus",
    "Snapshots",
    "attach_tensors",
    "detach_tensors",
    "find",
    "newest_good",
    "read_shared",
    "read_states",
    "restore_training",
    "training_tensors",
]
