"""Convert what `launch` keeps about a job's files."""

from __future__ import annotations

from typing import Any


def upgrade_file_version(stored: Any) -> Any:
    """Return an entry of `outputs.jsonl` whose version is a string. It used to be an author and a number."""
    match stored:
        case [stamp, [author, _], is_own, _]:
            return [stamp, author, is_own]
        case _:
            return stored


def is_process_placeholder(target: str) -> bool:
    """Return whether a link's target is a placeholder's former form, which led into /proc."""
    return target.startswith("/proc/") and "/placeholder-" in target
