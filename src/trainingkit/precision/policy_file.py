"""Read and write a run's `precision.json`, which lets another run start with the same per-layer formats."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit.core.files import write_atomic
from trainingkit.precision.formats import FORMATS

VERSION = 1


def write_formats(path: Path, formats: Mapping[str, str]) -> None:
    """Write the formats by layer name."""
    write_atomic(path, json.dumps({"version": VERSION, "formats": dict(sorted(formats.items()))}, indent=1) + "\n")


def read_formats(path: Path) -> dict[str, str]:
    """Read the formats by layer name.

    Raises:
        ConfigError: If the file is missing or is not a policy file.
    """
    expected = "the precision.json of a run whose precision.compute was 'auto'"
    try:
        found = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else f"invalid JSON: {error}"
        raise _policy_file_error(f"{path} ({reason})", expected) from error
    if not isinstance(found, dict) or not isinstance(found.get("formats"), dict):
        raise _policy_file_error(f"{path}, without formats", expected)
    if found.get("version") != VERSION:
        raise _policy_file_error(f"{path} of version {found.get('version')!r}", f"version {VERSION}")
    wrong = next((f"{name} = {each!r}" for name, each in found["formats"].items() if each not in FORMATS), None)
    if wrong is not None:
        raise _policy_file_error(f"{path}, with {wrong}", "one of " + ", ".join(FORMATS))
    return found["formats"]


def _policy_file_error(found: str, expected: str) -> ConfigError:
    return ConfigError(
        "The precision policy file cannot be read.",
        field="precision.policy",
        found=found,
        expected=expected,
        next_step="Name a valid policy file, or remove the setting to measure the formats from scratch.",
    )
