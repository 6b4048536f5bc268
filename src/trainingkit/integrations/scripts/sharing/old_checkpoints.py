"""Recognize the numbered checkpoints of a `launch` job that a restart does not need."""

from __future__ import annotations

import contextlib
import json
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.runfolder import RunFolder

KEPT = 2
"""A failure may have interrupted the newest checkpoint, so the one before it is sent too."""
_STEP = re.compile(r"(?:checkpoint|ckpt|snapshot|step|epoch|iter|iteration|model)[-_=]?(\d+)", re.IGNORECASE)
_CERTAIN_STEP = re.compile(r"(?:step|epoch|iter|iteration)[-_=]?(\d+)", re.IGNORECASE)
_METRIC = re.compile(r"\d+\.\d+")
_CHECKPOINT_WORD = re.compile("checkpoint|ckpt", re.IGNORECASE)
_ALWAYS_SENT = re.compile(r"best|\d-of-\d", re.IGNORECASE)
CHECKPOINT_SUFFIXES = (".pt", ".pth", ".ckpt", ".bin", ".safetensors", ".tar")


@dataclass(frozen=True)
class OldCheckpoints:
    """Tells a job's checkpoints from its inputs by their names and ages.

    Args:
        first_launch_ns: When the project was first launched. Anything older is an input.
        launch_ns: When this command started. Anything older counts only if its path calls it a checkpoint.
    """

    first_launch_ns: int
    launch_ns: int

    @staticmethod
    def begin(run: RunFolder) -> OldCheckpoints:
        """Record the start of a command, by the clock of the file system."""
        first = run.root / ".first-launch"
        latest = run.root / ".latest-launch"
        with run.written():
            if not first.exists():
                first.touch()
            latest.touch()
            return OldCheckpoints(first.stat().st_mtime_ns, latest.stat().st_mtime_ns)

    def find(self, root: Path, names: Iterable[str], arguments: Sequence[str]) -> set[Path]:
        """Return all but the newest of each series of checkpoints, the best one, and those that `arguments` name.

        Args:
            root, names: A shared folder, and the relative paths of its files.
        """
        candidates = {path for name in names if _STEP.search(name) for path in (Path(name), *Path(name).parents)}
        series: dict[tuple[Path, str], dict[Path, tuple[int, ...]]] = defaultdict(dict)
        for name in candidates:
            if self._is_checkpoint(root, name):
                pattern, step = _split_name(name.name)
                series[name.parent, pattern][root / name] = step
        old = set()
        for steps in series.values():
            if _may_count_ranks(steps):
                continue
            latest = max(steps, key=lambda path, steps=steps: (path.stat().st_mtime_ns, steps[path]))
            kept = {steps[latest], *sorted(set(steps.values()))[-KEPT:]}
            words = [*arguments, *(_read_best(path) for path in steps if steps[path] in kept)]
            named = {part for word in words for part in re.split("[/=]", word) + word.split("/")}
            kept |= {step for path, step in steps.items() if path.name in named}
            old |= {path for path, step in steps.items() if step not in kept}
        return old

    def _is_checkpoint(self, root: Path, name: Path) -> bool:
        path = root / name
        if not _STEP.search(name.name) or _ALWAYS_SENT.search(name.name):
            return False
        if any(map(_STEP.search, name.parent.parts)):  # Inside a checkpoint, numbers count models or ranks.
            return False
        since_ns = self.first_launch_ns if _CHECKPOINT_WORD.search(f"{root.name}/{name}") else self.launch_ns
        return (path.is_dir() or path.suffix in CHECKPOINT_SUFFIXES) and path.stat().st_mtime_ns > since_ns


def _split_name(name: str) -> tuple[str, tuple[int, ...]]:
    """Return a name without its steps and metrics, and the steps. Other numbers, such as a rank or a fold, remain."""
    numbers = _CERTAIN_STEP if _CERTAIN_STEP.search(name) else _STEP
    without_steps = numbers.sub(lambda match: match[0].removesuffix(match[1]), name)
    return _METRIC.sub("", without_steps), tuple(map(int, numbers.findall(name)))


def _may_count_ranks(steps: dict[Path, tuple[int, ...]]) -> bool:
    """Return whether a series such as model_0.pt, model_1.pt may hold one file for each rank or fold."""
    path = next(iter(steps))
    if _CERTAIN_STEP.search(path.name):
        return False
    numbers = sorted(step[0] for step in steps.values())
    is_consecutive = numbers[-1] - numbers[0] < len(numbers)
    if _CHECKPOINT_WORD.search(path.name):
        return is_consecutive and numbers[0] == 0 and not path.is_dir()
    return is_consecutive


def _read_best(checkpoint: Path) -> str:
    """Return the path of the best checkpoint that a Trainer's checkpoint records, or ""."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        return str(json.loads((checkpoint / "trainer_state.json").read_bytes())["best_model_checkpoint"])
    return ""
