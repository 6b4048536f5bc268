"""Keep what a script's callbacks accumulate, such as a moving average of the weights, for joins and resumes.

Every worker builds its callbacks itself, so only the attributes that have changed since training began are stored.
A frozen model or a fixed batch is therefore only hashed, and never sent or saved.
`state.TrainerCounters` has the callbacks' plain numbers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.compat.modules import buffer_table, parameter_table
from trainingkit.core.errors import CheckpointError
from trainingkit.integrations.unchanged.state import name_callbacks
from trainingkit.integrations.unchanged.user_code import LIBRARIES, is_installed, package_of
from trainingkit.integrations.unchanged.user_state import refill
from trainingkit.recovery import jsonstate

Table = dict[str, Any]
"""The attributes of an object, or the parameters or buffers of a module."""

TRAINER_OBJECTS = ("model", "model_wrapped", "ref_model", "optimizer", "lr_scheduler", "args", "state", "control")
"""The attributes of a Trainer whose state is restored elsewhere, or follows from the script."""


class CallbackState:
    """The changed attributes of a Trainer's own callbacks, and those of the modules and helpers inside them."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loaded: dict[str, Any] | None = None
        self._initial_digests = {(path, name): _digest(entry) for path, name, entry in self._encode_attributes()}

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes that have changed, without copying their tensors."""
        if self._loaded is not None:
            return self._loaded
        entries = []
        for path, name, entry in self._encode_attributes():
            initial = self._initial_digests.get((path, name))
            if initial is not None and initial == _digest(entry):
                continue
            # A worker that has seen the change needs the attribute even if it returns to its initial value.
            self._initial_digests.pop((path, name), None)
            entries.append(entry | {"path": path, "name": name})
        return {"attributes": entries} if entries else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Hold the state of a snapshot or another worker until `restore`."""
        self._loaded = state_dict

    def restore(self) -> list[str]:
        """Write the loaded state into the callbacks. Return the tensors' owners that this worker has not built."""
        entries = (self._loaded or {}).get("attributes", ())
        self._loaded = None
        tables = dict(self._find_tables())
        missing = set()
        for entry in entries:
            table = tables.get(entry["path"])
            if table is None:
                if entry["tensors"]:
                    missing.add(entry["path"])
                continue
            outline = jsonstate.decode_arrays(jsonstate.loads(entry["outline"], where=entry["path"]))
            value = jsonstate.attach_tensors(outline, entry["tensors"])
            device = self._trainer.args.device if entry["is_on_device"] else torch.device("cpu")
            table[entry["name"]] = _merge(table.get(entry["name"]), value, device)
        return sorted(missing)

    def _encode_attributes(self) -> Iterator[tuple[str, str, dict[str, Any]]]:
        model = self._trainer.model
        trained = {_storage_address(tensor) for tensor in (*model.parameters(), *model.buffers())} - {0}
        callbacks = name_callbacks(self._trainer)
        for path, table in self._find_tables():
            for name, value in table.items():
                if path in callbacks and isinstance(value, int | float):
                    continue
                entry = _encode(value)
                # A reference to the model's own tensors must keep pointing to them.
                if entry is not None and trained.isdisjoint(map(_storage_address, entry["tensors"].values())):
                    yield path, name, entry

    def _find_tables(self) -> Iterator[tuple[str, Table]]:
        """Yield each table that the callbacks own. Equal scripts get equal paths."""
        trainer = self._trainer
        visited = {id(trainer), *map(id, trainer.model.modules())}
        visited.update(id(getattr(trainer, name, None)) for name in TRAINER_OBJECTS)
        visited.add(id(getattr(trainer.optimizer, "optimizer", None)))  # Accelerate wraps the script's optimizer.
        waiting = deque(
            (path, callback)
            for path, callback in name_callbacks(trainer).items()
            if package_of(type(callback)) != "transformers"
        )
        while waiting:
            path, owner = waiting.popleft()
            if id(owner) in visited:
                continue
            visited.add(id(owner))
            if isinstance(owner, nn.Module):
                yield f"{path}:parameters", parameter_table(owner)
                yield f"{path}:buffers", buffer_table(owner)
                waiting += ((f"{path}.{name}", child) for name, child in owner.named_children())
                continue
            yield path, vars(owner)
            for name, value in vars(owner).items():
                waiting += ((f"{path}.{name}{key}", item) for key, item in _list_items(value) if _holds_state(item))


def _list_items(value: Any) -> list[tuple[str, Any]]:
    """Return the items of a container with their subscripts, or else the value itself."""
    if isinstance(value, dict):
        return [(f"[{key}]", item) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return [(f"[{index}]", item) for index, item in enumerate(value)]
    return [("", value)]


def _holds_state(value: Any) -> bool:
    """Return whether an object says that it has a state, or belongs to the script. A tokenizer does neither."""
    if isinstance(value, nn.Module):
        return True
    if isinstance(value, type) or not hasattr(value, "__dict__"):
        return False
    package = package_of(type(value))
    return hasattr(type(value), "state_dict") or not (package in LIBRARIES or is_installed(package))


def _encode(value: Any) -> dict[str, Any] | None:
    """Return a value's tensors and the rest of it as JSON text, or None if it holds other objects."""
    contents = list(value) if isinstance(value, set | deque) else value
    try:
        tensors, outline = jsonstate.detach_tensors(contents, "value")
        text = jsonstate.dumps(jsonstate.encode_arrays(outline), where="callback")
    except CheckpointError, RecursionError, TypeError:
        return None
    if not all(map(_is_dense, tensors.values())):
        return None
    return {
        "outline": text,
        "tensors": {name: tensor.detach() for name, tensor in tensors.items()},
        "is_on_device": any(not tensor.is_cpu for tensor in tensors.values()),
    }


def _is_dense(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not tensor.is_meta


def _storage_address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if _is_dense(tensor) else 0


def _digest(entry: Mapping[str, Any]) -> str:
    return combined_digest([entry["outline"], *map(tensor_digest, entry["tensors"].values())])


def _merge(current: Any, value: Any, device: torch.device) -> Any:
    """Return `value`, inside the tensors and containers of `current`, to which the script may hold other references."""
    if isinstance(value, Tensor):
        if isinstance(current, Tensor) and (current.shape, current.dtype) == (value.shape, value.dtype):
            current.detach().copy_(value)
            return current
        return value.to(device, copy=True)
    if isinstance(value, dict):
        merged = current if isinstance(current, dict) else {}
        items = {key: _merge(merged.get(key), item, device) for key, item in value.items()}
        refill(merged, items)
        return merged
    if not isinstance(value, list | tuple):
        return value
    earlier = dict(enumerate(current)) if isinstance(current, list | tuple | deque) else {}
    items = [_merge(earlier.get(index), item, device) for index, item in enumerate(value)]
    if isinstance(current, list | set | deque):
        refill(current, items)
        return current
    return type(value)(items)
