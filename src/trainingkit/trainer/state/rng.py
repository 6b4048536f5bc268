"""Save, restore and seed random generators: the global ones, and those inside a DataLoader.

A loader, sampler or dataset with its own generator (PyTorch, NumPy or Python) does not draw from the global ones, so
its order can be reproduced only if that generator is restored too.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import random
from collections.abc import Callable, Generator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, Sampler

from trainingkit.device import gpu_rng_state, set_gpu_rng_state
from trainingkit.device.generators import seed_all_devices
from trainingkit.recovery.jsonstate import decode_arrays, encode_arrays

SEARCHED_SUFFIXES = ("sampler", "dataset")
"""Attributes whose names end like this are searched, whatever their type."""
MAX_LIST_LENGTH = 64
"""The longest list that is searched, such as the datasets of a ConcatDataset."""


def generator_states() -> dict[str, Any]:
    """Return the raw states of the Python, NumPy, PyTorch and (if initialized) CUDA generators.

    The states can be compared with `==`. `rng_state_to_json` converts them to JSON.
    """
    name, keys, *rest = np.random.get_state(legacy=True)
    states: dict[str, Any] = {
        "python": random.getstate(),
        "numpy": (name, np.asarray(keys).tobytes(), *rest),
        "torch": torch.get_rng_state().numpy().tobytes(),
    }
    if (on_gpu := gpu_rng_state()) is not None:
        states["cuda"] = on_gpu.numpy().tobytes()
    return states


def rng_state_to_json(part: str, value: Any) -> Any:
    """Convert one state from `generator_states` to JSON. This is much slower than reading the state."""
    if part == "python":
        version, words, gauss = value
        return [version, list(words), gauss]
    if part == "numpy":
        name, keys, position, has_gauss, gauss = value
        return [name, np.frombuffer(keys, dtype=np.uint32).tolist(), int(position), int(has_gauss), float(gauss)]
    return base64.b64encode(value).decode()


def random_state() -> dict[str, Any]:
    """Return the states of all global generators as JSON."""
    return {part: rng_state_to_json(part, value) for part, value in generator_states().items()}


def set_random_state(state: dict[str, Any]) -> None:
    """Restore the global generators from a result of `random_state`."""
    version, words, gauss = state["python"]
    random.setstate((version, tuple(words), gauss))
    name, keys, position, has_gauss, cached = state["numpy"]
    np.random.set_state((name, np.array(keys, dtype=np.uint32), position, has_gauss, cached))
    torch.set_rng_state(_base64_to_tensor(state["torch"]))
    if "cuda" in state:
        set_gpu_rng_state(_base64_to_tensor(state["cuda"]))


def set_generator_states(states: Mapping[str, Any]) -> None:
    """Restore the global generators from a result of `generator_states`."""
    set_random_state({part: rng_state_to_json(part, value) for part, value in states.items()})


@contextlib.contextmanager
def preserved_random_state() -> Generator[None]:
    """Undo what the enclosed code draws from the global generators."""
    before = generator_states()
    try:
        yield
    finally:
        if generator_states() != before:
            set_generator_states(before)


def seed_all(seed: int) -> None:
    """Seed the global generators of Python, NumPy, the CPU and all CUDA devices."""
    random.seed(seed)
    np.random.seed(seed % 2**32)
    seed_all_devices(seed)


def _base64_to_tensor(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8)


class _StateAccessors(NamedTuple):
    get: Callable[[Any], Any]
    put: Callable[[Any, Any], object]


GENERATOR_KINDS: dict[type, _StateAccessors] = {
    torch.Generator: _StateAccessors(
        lambda own: base64.b64encode(own.get_state().numpy().tobytes()).decode(),
        lambda own, state: own.set_state(_base64_to_tensor(state)),
    ),
    np.random.Generator: _StateAccessors(
        lambda own: encode_arrays(own.bit_generator.state),
        lambda own, state: setattr(own.bit_generator, "state", decode_arrays(state)),
    ),
    np.random.RandomState: _StateAccessors(
        lambda own: encode_arrays(own.get_state(legacy=False)), lambda own, state: own.set_state(decode_arrays(state))
    ),
    random.Random: _StateAccessors(
        lambda own: encode_arrays(own.getstate()),
        lambda own, state: own.setstate((state[0], tuple(state[1]), state[2])),
    ),
}
"""The getter and setter of the JSON state for each generator type."""


def find_generators(loader: Any) -> dict[str, Any]:
    """Return the generators of a loader, its samplers and its dataset, keyed by attribute path."""
    generators: dict[str, Any] = {}
    seen: set[int] = set()

    def search(holder: Any, name: str) -> None:
        if id(holder) in seen:
            return
        seen.add(id(holder))
        if isinstance(holder, tuple(GENERATOR_KINDS)):
            generators[name] = holder
        elif isinstance(holder, (list, tuple)) and len(holder) <= MAX_LIST_LENGTH:
            for index, part in enumerate(holder):
                search(part, f"{name}.{index}")
        elif holder is loader or isinstance(holder, (DataLoader, Dataset, Sampler)) or name.endswith(SEARCHED_SUFFIXES):
            for own, value in getattr(holder, "__dict__", {}).items():
                search(value, f"{name}.{own}".lstrip("."))

    search(loader, "")
    return generators


def get_states(generators: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON state of each generator."""
    return {name: _state_accessors_for(own).get(own) for name, own in generators.items()}


def set_states(generators: Mapping[str, Any], states: Mapping[str, Any]) -> list[str]:
    """Restore the generators, and return the names of those that have no saved state."""
    for name in generators.keys() & states.keys():
        _state_accessors_for(generators[name]).put(generators[name], states[name])
    return sorted(generators.keys() - states.keys())


def _state_accessors_for(generator: Any) -> _StateAccessors:
    return next(kind for base, kind in GENERATOR_KINDS.items() if isinstance(generator, base))


def _digest(states: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(states, sort_keys=True).encode()).hexdigest()


class LoaderGenerators:
    """Tracks a loader's own generators across passes and resumes.

    A restarted script creates fresh generators. They are advanced to the saved state, unless the script reseeds them
    for every pass.

    Args:
        saved: A result of `state_dict`, or an empty mapping for a new run.
    """

    def __init__(self, saved: Mapping[str, Any]) -> None:
        self._fresh: str | None = saved.get("fresh")
        self._after: dict[str, Any] | None = saved.get("now")
        self._carries_over: bool = saved.get("flows", True)
        self._resumed = bool(saved)
        self._generators: dict[str, Any] = {}
        self._start: dict[str, Any] = saved.get("start", {})

    def state_dict(self) -> dict[str, Any]:
        """Return a hash of the initial states, the states at the start of this pass, and the current ones."""
        now = self._after if self._after is not None else get_states(self._generators)
        return {"fresh": self._fresh, "start": self._start, "now": now, "flows": self._carries_over}

    def begin_pass(self, loader: Any) -> None:
        """Record the generators' states at the start of a new pass."""
        self._generators = find_generators(loader)
        states = get_states(self._generators)
        if self._fresh is None:
            self._fresh = _digest(states)
        elif self._resumed:
            if self._carries_over and _digest(states) == self._fresh and self._after:
                set_states(self._generators, self._after)
        elif self._after is not None and states != self._after:
            self._carries_over = False
        self._resumed, self._after = False, None
        self._start = get_states(self._generators)

    def repeat_pass(self, loader: Any) -> list[str]:
        """Reset the generators to the start of the pass, and return the names of those without a state."""
        self._generators = find_generators(loader)
        return set_states(self._generators, self._start)

    def resume_pass(self) -> None:
        """Restore the generators' latest states after the loader was fast-forwarded."""
        set_states(self._generators, self._after or {})
        self._resumed, self._after = False, None

    def end_pass(self) -> None:
        """Record the generators' states when a pass ends or is abandoned."""
        self._after = get_states(self._generators)
