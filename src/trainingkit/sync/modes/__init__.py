"""The three modes of the `Synchronizer`, and their common interface.

| Module        | What is sent                       | Who decides to skip | The optimizer applies       |
| ------------- | ---------------------------------- | ------------------- | --------------------------- |
| `synchronous` | Gradients, during backward         | All ranks together  | The mean gradient           |
| `hidden`      | Gradients, during the next step    | Each rank           | The previous step's mean    |
| `local`       | Weight changes, in sync rounds     | Each rank           | The rank's own gradient     |

A mode is told when steps begin and end. The trainer's `StepEngine` makes these calls. After `compress`, the hooks
in `sync.driver` make them. Under `launch`, `integrations.launched.loop_driver` does.

The table describes the trainer. In a script's hidden steps, and in local steps under `launch`, all ranks skip together.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from trainingkit.sync.contract import NULL_CONTEXT, SyncStats


class Mode:
    """One way to keep replicas in agreement. `Sync` documents the methods of the same names in full."""

    def begin(self) -> None:
        """Start a step."""

    def micro_batch(self, *, last: bool) -> AbstractContextManager[object]:
        """Return the context for one forward and backward pass."""
        return NULL_CONTEXT

    def end_step(self, *, taken: bool, weight: float = 0.0) -> SyncStats:
        """Finish a step that was taken or skipped. `weight` is this rank's weight in it."""
        raise NotImplementedError

    def settle(self) -> bool:
        """Bring all training so far into the shared weights, and return whether they changed. All ranks call it."""
        return False

    def rest(self) -> None:
        """Wait for the messages in flight."""

    def global_weights(self) -> AbstractContextManager[None]:
        """Return a context in which the model holds the weights that all ranks share. A single rank may enter it."""
        return NULL_CONTEXT

    def stats(self) -> dict[str, Any]:
        """Return the settings and the running totals."""
        raise NotImplementedError

    def state_views(self) -> dict[str, Any]:
        """Return this rank's state without copying its tensors."""
        raise NotImplementedError

    def restore(self, state_dict: dict[str, Any]) -> None:
        """Load a saved state. All ranks call it."""
        raise NotImplementedError

    def detach(self) -> None:
        """Switch permanently to plain DDP. All ranks call it."""
        raise NotImplementedError

    def close(self) -> None:
        """Remove the hooks and stop the threads."""
        raise NotImplementedError

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, so that a copied or saved model has no synchronizer."""
        return type(None), ()
