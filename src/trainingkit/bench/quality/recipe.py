"""Measure how compression affects the validation loss, by training one recipe with plain DDP and with each codec.

The seed fixes the initial weights and the data order, so paired runs differ only in the codec. A check's bounds are the
smallest and largest ratio over the seeds.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.stats import Interval
from trainingkit.core.errors import StepError
from trainingkit.core.records import EvalRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import Show, Status, ignore
from trainingkit.sync.section import NO_CODEC

GOAL = "<= 1.01"
NOTES = [
    "The bounds are the smallest and the largest ratio over the seeds, not a 90 % interval.",
    "Sparse codecs send 8-bit gradients during their warm-up steps. The byte counts include these steps.",
]


def run(
    folder: Path,
    *,
    recipe: str,
    codecs: Sequence[str],
    beside: Sequence[str] = (),
    seeds: Sequence[int],
    overrides: Sequence[str] = (),
    command: str,
    show: Show = ignore,
) -> Result:
    """Train the recipe with plain DDP and each codec, for each seed.

    Args:
        folder: The parent of the run folders.
        codecs: The codecs that must meet the goal.
        beside: Additional codecs, which are reported but not checked.
        overrides: `section.key=value` settings for all runs.
        show: Called with the progress before each run.

    Raises:
        StepError: If a run failed. It includes that run's message.
    """
    rows: list[dict[str, Any]] = []
    contenders = (NO_CODEC, *codecs, *beside)
    runs = len(seeds) * len(contenders)
    for seed in seeds:
        for codec in contenders:
            show(Status("training", len(rows) / runs, text=f"seed {seed}, codec {codec}"))
            rows.append({"codec": codec, "seed": seed, **_train(folder, recipe, codec, seed, overrides)})
    for row in rows:
        row["loss_vs_plain"] = row["loss"] / _plain_losses(rows)[row["seed"]]
    checks = [_check(codec, rows) for codec in codecs]
    return make_result("quality", command=command, checks=checks, rows=rows, facts={"recipe": recipe}, notes=NOTES)


def _train(folder: Path, recipe: str, codec: str, seed: int, overrides: Sequence[str]) -> dict[str, Any]:
    """Run `trainingkit train`, and return the final metrics, the step count and the bytes sent per step."""
    place = folder / f"seed-{seed}-{''.join(c if c.isalnum() else '-' for c in codec)}"
    settings = [f"sync.codec={codec!r}", f"run.seed={seed}", f"run.folder={str(place)!r}", *overrides]
    arguments = [word for setting in settings for word in ("--set", setting)]
    done = subprocess.run(
        [sys.executable, "-m", "trainingkit", "train", recipe, *arguments], capture_output=True, text=True, check=False
    )
    if done.returncode != 0:
        raise StepError(
            f"A benchmark run exited with code {done.returncode}.",
            field="codec",
            found=codec,
            next_step=done.stderr.strip() or done.stdout.strip()[-500:],
        )
    records, _ = read_records(RunFolder(place).metrics(0))
    last = [record for record in records if isinstance(record, EvalRecord)][-1]
    steps = [record for record in records if isinstance(record, StepRecord)]
    return {"steps": last.step, **last.metrics, "sent_bytes": round(sum(r.wire_bytes for r in steps) / len(steps))}


def _plain_losses(rows: Sequence[dict[str, Any]]) -> dict[int, float]:
    """Return plain DDP's loss for each seed."""
    return {row["seed"]: row["loss"] for row in rows if row["codec"] == NO_CODEC}


def _check(codec: str, rows: Sequence[dict[str, Any]]) -> Check:
    """Check the ratio of the codec's loss to plain DDP's loss with the same seed."""
    ratios = [row["loss_vs_plain"] for row in rows if row["codec"] == codec]
    interval = Interval(sum(ratios) / len(ratios), min(ratios), max(ratios))
    return make_check(f"loss_vs_plain[{codec}]", interval, GOAL)
