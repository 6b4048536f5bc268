"""Convert `run.epochs` to steps, also when a resumed run has a different global batch size.

`RUN/batch_sizes.json` lists [step, samples per step] for every step after which the global batch size changed.
With `data.per_host`, the first entry also has the samples per epoch, which must not change with the hosts.
"""

from __future__ import annotations

import contextlib
import json
import math
from itertools import pairwise
from pathlib import Path
from typing import Any

from trainingkit.cluster.messages import all_gather_json
from trainingkit.config.recipe import Recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import LOG
from trainingkit.recovery.all_ranks import run_together
from trainingkit.recovery.layout import newest_complete_step
from trainingkit.trainer.session.session import Session

BATCH_SIZES = "batch_sizes.json"


def with_total_steps(
    recipe: Recipe,
    info: DataInfo,
    session: Session,
    *,
    step: int | None = None,
    replayed: tuple[int, int] | None = None,
) -> Recipe:
    """Return the recipe with `run.steps` derived from `run.epochs`, if that is set. Every rank must call this.

    Args:
        step: The step after which the members have changed, or -1 on a new member. The default is the newest snapshot.
        replayed: The step from which the journal was replayed up to `step`, and the batch size of those steps.
    """
    if recipe.run.epochs is None:
        return recipe
    path = session.run.root / BATCH_SIZES

    def find_saved_step() -> int | None:
        return newest_complete_step(session.run.snapshots) if session.disks.is_leader else None

    saved = run_together(session.control_group, find_saved_step, doing="listing snapshots") if step is None else step
    epoch_samples = info.train_samples * session.data_ranks / session.data_shard[1]
    local = [saved or 0, _read_history(path), epoch_samples]
    gathered = all_gather_json(local, session.control_group)
    # The newest snapshot counts. With `data.per_host` the longest epoch counts, and other hosts repeat their data.
    resume_step, history, _ = max(gathered)
    epoch_samples = max(count for _, _, count in gathered)

    batch = recipe.samples_per_step(session.data_ranks)
    first = [0, batch, epoch_samples] if session.data_per_host else [0, batch]
    history = [entry for entry in history if entry[0] < resume_step] or [first]
    if replayed is not None and history[-1][0] == replayed[0]:  # The start assumed the new size from there on.
        history[-1][1] = replayed[1]
    _, _, *stored_samples = history[0]
    samples = max(1, round(recipe.run.epochs * (stored_samples[0] if stored_samples else epoch_samples)))
    if history[-1][1] != batch:
        history.append([resume_step, batch])
    if session.disks.is_leader:
        # A full disk must not end a run whose members are changing.
        with session.run.written() if step is None else contextlib.suppress(OSError):
            write_atomic(path, json.dumps(history) + "\n")

    consumed = sum((end - start) * size for (start, size, *_), (end, *_) in pairwise(history))
    steps = history[-1][0] + max(0, math.ceil((samples - consumed) / batch))
    return recipe.model_copy(update={"run": recipe.run.model_copy(update={"steps": steps})})


def expected_samples(recipe: Recipe, info: DataInfo) -> int:
    """Return the samples that a run takes at least. All hosts find the same, whatever their number."""
    if recipe.run.epochs is not None:
        return round(recipe.run.epochs * info.train_samples)
    return (recipe.run.steps or 0) * recipe.samples_per_step(1)


def _read_history(path: Path) -> list[list[Any]]:
    try:
        return [[int(step), int(size), *map(float, rest)] for step, size, *rest in json.loads(path.read_bytes())]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, TypeError) as error:
        LOG.warning("%s is unreadable, so epochs are counted as if the batch size never changed: %s", path, error)
        return []
