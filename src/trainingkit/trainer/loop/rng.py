"""Save, restore and seed the global random generators."""

from __future__ import annotations

import base64
import random
from typing import Any

import numpy as np
import torch

from trainingkit.device import gpu_rng_state, set_gpu_rng_state


def generator_states() -> dict[str, Any]:
    """Return the raw states of the Python, NumPy, PyTorch and (if initialized) CUDA generators.

    The states can be compared with `==`. `rng_state_to_json` converts them to JSON.
    """
    name, keys, *rest = np.random.get_state(legacy=True)
    found: dict[str, Any] = {
        "python": random.getstate(),
        "numpy": (name, np.asarray(keys).tobytes(), *rest),
        "torch": torch.get_rng_state().numpy().tobytes(),
    }
    if (on_gpu := gpu_rng_state()) is not None:
        found["cuda"] = on_gpu.numpy().tobytes()
    return found


def rng_state_to_json(part: str, value: Any) -> Any:
    """Convert one state from `generator_states` to JSON. This is much slower than reading the state."""
    return _PACK[part](value)


def random_state() -> dict[str, Any]:
    """Return the states of all global generators as JSON."""
    return {part: rng_state_to_json(part, value) for part, value in generator_states().items()}


def set_random_state(state: dict[str, Any]) -> None:
    """Restore the global generators from a result of `random_state`."""
    version, words, gauss = state["python"]
    random.setstate((version, tuple(words), gauss))
    name, keys, position, has_gauss, cached = state["numpy"]
    np.random.set_state((name, np.array(keys, dtype=np.uint32), position, has_gauss, cached))
    torch.set_rng_state(_unpack(state["torch"]))
    if "cuda" in state:
        set_gpu_rng_state(_unpack(state["cuda"]))


def seed_all(seed: int) -> None:
    """Seed all global generators."""
    random.seed(seed)
    np.random.seed(seed % 2**32)
    torch.manual_seed(seed)


def _pack_python(value: Any) -> list[Any]:
    version, words, gauss = value
    return [version, list(words), gauss]


def _pack_numpy(value: Any) -> list[Any]:
    name, keys, position, has_gauss, gauss = value
    return [name, np.frombuffer(keys, dtype=np.uint32).tolist(), int(position), int(has_gauss), float(gauss)]


def _pack(state: bytes) -> str:
    return base64.b64encode(state).decode()


def _unpack(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8)


_PACK = {"python": _pack_python, "numpy": _pack_numpy, "torch": _pack, "cuda": _pack}
