"""Convert what `launch` keeps about a job and its files."""

from __future__ import annotations

from typing import Any

from trainingkit.upgrade.records import read_stated_speedup


def split_job_status(stored: Any) -> tuple[Any, dict[str, Any] | None]:
    """Return the table of a `JobProgress`, and that of a `CommandState` if `job.json` still holds the state."""
    match stored:
        case {"state": state, "summary": dict(summary)}:
            time_s = stored.get("updated_s") or 0.0
            speedup = read_stated_speedup(str(summary.get("speed", "")))
            progress = {**stored, "stepped_s": time_s if stored.get("steps") else 0.0, "speedup": speedup}
            return progress, {"stage": state, "message": stored.get("message", ""), "time_s": time_s}
        case _:
            return stored, None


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
