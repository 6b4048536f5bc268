"""`trainingkit verify`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.core.errors import ConfigError

MAX_STEPS = 100
"""Adaptive clipping and spike detection start later, and the reference has neither."""


def verify(
    recipe: str = "default",
    *,
    model: str | None = None,
    data: str | None = None,
    task: str | None = None,
    workers: str | None = None,
    steps: int = 3,
    json: Path | None = None,
    set_: Annotated[list[str] | None, Parameter(name="--set", negative="", consume_multiple=False)] = None,
) -> int:
    """Check that a recipe trains like one plain PyTorch process, and name the first parameter that differs.

    Trains a few steps on this machine's workers, without dropout, compression or mixed precision, and compares every
    gradient and update. A second run then shows the losses with the recipe's own codec and precision. The model must
    fit in one process. The recipe's run folder and trackers are not used.

    Examples:
      trainingkit verify my.toml
      trainingkit verify my.toml --workers 4 --set parallel.shard=2 --steps 5 --json verify.json
      trainingkit verify finetune --model HuggingFaceTB/SmolLM2-135M-Instruct --data chats.jsonl --workers 2

    Exit codes: 0 the run matches, 1 it differs or fails, 2 bad input, 3 no comparison is possible (for example, the
    model does not fit in one process), 130 interrupted.

    Parameters
    ----------
    recipe
        A TOML file, or the name of a bundled recipe.
    model
        A pretrained model: a Hugging Face Hub name or a folder.
    data
        The training data: a file, a folder, a glob pattern or a Hub dataset.
    task
        The task, as for `train`. By default, it is inferred from the model and the data's columns.
    workers
        Worker processes on this machine. Default: the recipe's number.
    steps
        Optimizer steps to compare, up to 100. With LoRA, half of the parameters get their first gradient in step 2.
    json
        Also write the result to this JSON file.
    set_
        Override a setting of the recipe, as section.key=value. May be repeated.
    """
    _check_options(steps, json)
    from trainingkit.cli.progress import progress
    from trainingkit.cli.train.checks import check_start, show_warnings
    from trainingkit.cli.train.recipe_options import workers_overrides
    from trainingkit.cli.train.run import print_line
    from trainingkit.cli.train.start import load_for_host
    from trainingkit.cli.verify.output import EXIT_CODES, print_result, write_json
    from trainingkit.config.compatibility import check_compatibility
    from trainingkit.config.recipe import source_overrides
    from trainingkit.verify.run import Verification

    overrides = [
        *source_overrides(recipe, model=model, data=data),
        *([] if task is None else [f"data.task={task}"]),
        *workers_overrides(workers),
        *(set_ or []),
    ]
    loaded = load_for_host(recipe, overrides, None)
    check_compatibility(loaded, world_size=loaded.workers)
    with progress():  # SIGTERM acts like Ctrl-C here, so the temporary folder is removed
        result = Verification(
            loaded,
            steps,
            check_start=lambda short, run: show_warnings(check_start(short, run)),
            notify=print_line,
            progress=progress,
        ).run()
    print_result(result)
    if json is not None:
        write_json(result, json)
    return EXIT_CODES[result.status]


def _check_options(steps: int, json: Path | None) -> None:
    from trainingkit.cli.json_file import check_json_path
    from trainingkit.cluster.rank import find_place

    if not 1 <= steps <= MAX_STEPS:
        raise ConfigError(
            "`--steps` is out of range.",
            field="--steps",
            found=steps,
            expected=f"1 to {MAX_STEPS}",
            next_step="A few steps are enough, for example --steps 3.",
        )
    check_json_path(json)
    if not find_place().alone:
        raise ConfigError(
            "`trainingkit verify` starts its own workers.",
            field="launcher",
            found=find_place().launcher,
            next_step="Run it without the launcher: trainingkit verify RECIPE --workers N.",
        )
