"""Write into a stored recipe what earlier releases did to a run's inputs without being asked."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from trainingkit.core.runfolder import RunFolder
from trainingkit.core.toml import Table

_FORMER_SEQ_LEN = 1024
_SIZES = (("memory", "budget"), ("snapshot", "staging"))


def upgrade_inputs(stored: Mapping[str, Any], run: RunFolder) -> Table:
    """Return a run's recipe with the settings that keep its length, its tokens, its random base and its sizes.

    Call this before `upgrade_recipe`, which adds the key by which a recipe of today is recognized.
    """
    recipe = dict(stored)
    for name, key in _SIZES:
        if isinstance(size := recipe.get(name, {}).get(key), str):
            recipe[name] = recipe[name] | {key: _plain_size(size)}
    data = recipe.get("data", {})
    if "model" not in recipe or "truncate" in data:
        return recipe
    notes = " ".join(_read_json(run.root / "preprocessing" / "data_info.json").get("notes", ()))
    if "bytes are used as token ids" in notes:
        recipe["data"] = data | {"preprocessing": "plain"}
    # Hosts with their own rows would find different answers, and their recipes must agree.
    if data.get("kind") == "auto" and not data.get("per_host") and f" {_FORMER_SEQ_LEN} tokens" in notes:
        recipe["data"] = {"seq_len": _FORMER_SEQ_LEN, **data}
    if _has_random_base(recipe, run):
        recipe["model"] = recipe["model"] | {"from_scratch": True, "balance_experts": False}
    return recipe


def _plain_size(size: str) -> str:
    """Rewrite sizes such as '1,5 gigabytes' and '64,000 kB'."""
    size = re.sub(r"(?<=[1-9])[,' ](?=[0-9]{3}\b)|(?<=[0-9]{2})[,' ](?=[0-9]{3}\b)", "", size).replace(",", ".")
    return re.sub(r"(?i)([kmgt])(?:ilo|ega|iga|era)? ?bytes?$", r"\1B", size)


def _has_random_base(recipe: Mapping[str, Any], run: RunFolder) -> bool:
    """Return whether the run froze the random weights of a folder that had none. Its snapshots then hold them all."""
    model = recipe["model"]
    is_frozen = recipe.get("lora", {}).get("rank") or model.get("freeze")
    if model.get("kind") != "hf" or model.get("from_scratch") or not is_frozen:
        return False
    if "path" in model:
        path = Path(model["path"])
        folder = path.parent if path.is_file() else path
        if not folder.is_dir() or any(folder.glob("model*.safetensors*")):
            return False
    states = [state for path in run.snapshots.glob("step-*/shared.json") if (state := _read_json(path))]
    return bool(states) and not any(state.get("pretrained") for state in states)


def _read_json(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except OSError, ValueError, TypeError:  # Those who need the file report it.
        return {}
