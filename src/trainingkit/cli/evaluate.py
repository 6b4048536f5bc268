"""`trainingkit eval`: evaluate the model of a finished or stopped run."""

from __future__ import annotations

import json
import sys
from typing import Annotated, Literal

from cyclopts import Parameter

from trainingkit.cli.options import Flag, Location, choose_run
from trainingkit.cli.output import announce_loading
from trainingkit.cli.progress import display_progress
from trainingkit.core.errors import ConfigError


def evaluate(
    run: Location = None,
    *,
    data: str | None = None,
    step: int | None = None,
    best: Flag = False,
    samples: int | None = None,
    device: Literal["auto", "cpu", "cuda"] = "auto",
    json_: Annotated[bool, Parameter(name="--json", negative="")] = False,
) -> int:
    """Evaluate a run's trained model on its validation data, or on other data.

    Examples:
      trainingkit eval runs/default-20261130-120000
      trainingkit eval runs/default-20261130-120000 --step 50 --json
      trainingkit eval runs/pretrain-20261130-120000 --data held-out.txt

    Parameters
    ----------
    run
        The run folder, its name or its URL. Default: the only run below the current folder.
    data
        Evaluate on this file, folder, glob, URL or Hub dataset instead. If it has a validation or test split, only that
        is used.
    step
        Evaluate the snapshot of this step. Default: the newest intact snapshot.
    best
        Evaluate the snapshot with the lowest validation loss (see snapshot.keep_best).
    samples
        Number of validation samples, evenly spaced over the split. Default: all.
    device
        "auto" uses a GPU if there is one, unless the run has run.device = "cpu" or the model does not fit.
    json_
        Print one JSON object instead of a line.
    """
    from trainingkit.report.next_step import warn_if_unfinished

    if samples is not None and samples < 1:
        raise ConfigError(
            "There is nothing to evaluate on.",
            field="--samples",
            found=samples,
            expected="1 or more",
            next_step="Omit it to use all validation samples.",
        )
    folder = choose_run(run)
    if step is None:
        warn_if_unfinished(folder)
    announce_loading("PyTorch and the model")
    from trainingkit.trainer.trained.load import evaluate_run

    with display_progress() as show:
        result = evaluate_run(folder.root, data=data, step=step, best=best, samples=samples, device=device, show=show)
    if json_:
        sys.stdout.write(json.dumps(result) + "\n")
    else:
        figures = "  ".join(f"{name} {value:.4f}" for name, value in result["metrics"].items())
        sys.stdout.write(f"step {result['step']}  {figures}  ({result['samples']} validation samples)\n")
    return 0
