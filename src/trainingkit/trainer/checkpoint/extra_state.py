"""Save the objects that a script registers with `kit.keep`, such as averaged weights or a second optimizer.

States that hold only JSON values are stored under "kept", in snapshots and in the journal. States with tensors are
stored under "kept_tensors", in snapshots only, and their tensors are named `rank-R/kept/NAME/...`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import torch

from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.stateful import Stateful
from trainingkit.recovery import detach_tensors, jsonstate

PLAIN, TENSORS = "kept", "kept_tensors"


class ExtraState:
    """Holds the registered objects by name, and the restored states of objects that are not registered yet.

    Args:
        restored: This rank's restored loop state, or None for a new run.
    """

    def __init__(self, restored: Mapping[str, Any] | None) -> None:
        self._objects: dict[str, Stateful] = {}
        self._plain: dict[str, Any] = dict((restored or {}).get(PLAIN) or {})
        self._tensors: dict[str, Any] = dict((restored or {}).get(TENSORS) or {})
        self._with_tensors: set[str] = set()

    def add(self, name: str, stateful: Stateful) -> bool:
        """Register an object and load the state saved under `name`. Return whether there was such a state.

        Raises:
            ConfigError: If the object's state cannot be stored in a snapshot.
        """
        now = _validated_state(name, stateful)
        self._objects[name] = stateful
        if _has_tensors(now) or name in self._tensors:
            self._with_tensors.add(name)
        saved = self._tensors.pop(name, None) or self._plain.get(name)
        if saved is None:
            return False
        stateful.load_state_dict(_to_matching_devices(saved, now))
        return True

    def load(self, restored: Mapping[str, Any]) -> None:
        """Replace all states, including those of the registered objects."""
        self._plain, self._tensors = dict(restored[PLAIN]), dict(restored[TENSORS])
        for name, stateful in list(self._objects.items()):
            self.add(name, stateful)

    def holds_tensors(self, name: str | None = None) -> bool:
        """Return whether the named object's state contains tensors. Without a name, check all objects."""
        return bool(self._with_tensors) if name is None else name in self._with_tensors

    def plain(self) -> dict[str, Any]:
        """Return the states that contain no tensors."""
        found = dict(self._plain)
        for name, stateful in self._objects.items():
            found.pop(name, None)
            state = None if name in self._with_tensors else stateful.state_dict()
            if _has_tensors(state):  # such as a second optimizer's, after its first step
                self._with_tensors.add(name)
            elif state is not None:
                found[name] = state
        return found

    def tensors(self) -> dict[str, Any]:
        """Return the states that contain tensors, without copying them."""
        return self._tensors | {name: self._objects[name].state_dict() for name in sorted(self._with_tensors)}


def _has_tensors(state: Any) -> bool:
    return bool(detach_tensors(state, "")[0])


def _validated_state(name: str, stateful: Stateful) -> Any:
    """Return the object's state, or raise ConfigError if a snapshot could not store it."""
    try:
        state = stateful.state_dict()
        tensors, plain = detach_tensors(state, name)
        jsonstate.dumps(plain, where=name)
        if not tensors:
            json.dumps(plain)  # as the journal writes it
        other = [key for key, value in tensors.items() if value.layout is not torch.strided or value.is_meta]
        if other:
            raise ValueError(f"{other[0]} is not a dense tensor with data")
    except (AttributeError, TypeError, ValueError, CheckpointError) as error:
        raise ConfigError(
            "The state of this object cannot be saved in a snapshot.",
            field=f"kit.keep({name!r})",
            found=f"{type(stateful).__name__}: {_reason(error)}",
            expected="state_dict() and load_state_dict(), with a state of tensors, strings, numbers, lists and dicts",
            next_step="Pass only such objects to kit.keep, and rebuild the others when the script starts.",
        ) from error
    return state


def _reason(error: Exception) -> str:
    return f"{error.field} is a {error.found}" if isinstance(error, CheckpointError) else str(error)


def _to_matching_devices(saved: Any, now: Any) -> Any:
    """Move the tensors of a saved state to the devices of the matching tensors in the current state."""
    if isinstance(saved, torch.Tensor):
        return saved.to(now.device) if isinstance(now, torch.Tensor) else saved
    if isinstance(saved, Mapping):
        there = now if isinstance(now, Mapping) else {}
        return {key: _to_matching_devices(value, there.get(key)) for key, value in saved.items()}
    if type(saved) in (list, tuple):
        there = now if isinstance(now, (list, tuple)) and len(now) == len(saved) else [None] * len(saved)
        return type(saved)([_to_matching_devices(*pair) for pair in zip(saved, there, strict=True)])
    return saved
