"""`trainingkit verify`: compare a recipe with plain PyTorch, and print the result or write it as JSON."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from trainingkit.cli.output import print_text, write_json_file
from trainingkit.cli.progress import progress
from trainingkit.cli.recipe_options import Settings, recipe_overrides
from trainingkit.cluster.rank import find_place
from trainingkit.core import exitcodes
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import check_json_path
from trainingkit.core.units import format_names
from trainingkit.verify.result import CannotVerify, Result

MAX_STEPS = 100
"""Adaptive clipping and spike detection start later, and the reference has neither."""
EXIT_CODES = {
    "match": exitcodes.DONE,
    "differs": exitcodes.FAILED,
    "failed": exitcodes.FAILED,
    "inconclusive": CannotVerify.exit_code,
}
NAMES_SHOWN = 4
_ADVICE = {
    "initial value": "Build the same model on every rank, with random numbers from the global generators only.",
    "replicas": "Look for code that modifies this parameter outside the optimizer.",
}
_GENERAL_ADVICE = (
    "Look for code that depends on the rank, keeps state between calls or modifies parameters or gradients. To find "
    "the setting involved, verify again with --workers 1 and with one [parallel] setting at a time."
)


def verify(
    recipe: str = "default",
    *,
    model: str | None = None,
    data: str | None = None,
    task: str | None = None,
    workers: str | None = None,
    steps: int = 3,
    json: Path | None = None,
    set_: Settings = None,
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
    from pydantic import TypeAdapter

    from trainingkit.config.compatibility import check_compatibility
    from trainingkit.config.outputs import check_json_output
    from trainingkit.launch.checks import check_start, show_warnings
    from trainingkit.launch.start import load_for_host
    from trainingkit.verify.run import Verification

    overrides = recipe_overrides(recipe, model=model, data=data, task=task, workers=workers, settings=set_)
    loaded = load_for_host(recipe, overrides, None)
    check_json_output(json, recipe, loaded)
    check_compatibility(loaded, world_size=loaded.workers)
    with progress():  # SIGTERM acts like Ctrl-C here, so the temporary folder is removed
        result = Verification(
            loaded,
            steps,
            check_start=lambda short, run: show_warnings(check_start(short, run)),
            notify=print_text,
            progress=progress,
        ).run()
    print_text("\n".join(["", *_step_table_lines(result), *_verdict_lines(result)]))
    if json is not None:
        write_json_file(json, TypeAdapter(Result).dump_json(result, indent=1) + b"\n")  # NaN and Inf become null
    return EXIT_CODES[result.status]


def _check_options(steps: int, json: Path | None) -> None:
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


def _step_table_lines(result: Result) -> Iterator[str]:
    if not result.steps:
        return
    configured = result.configured_losses
    yield "step  plain loss  exact loss  gradient error  update error" + ("  configured loss" if configured else "")
    for row in result.steps:
        yield (
            f"{row.step:4}{row.reference_loss:12.6f}{row.loss:12.6f}{row.gradient_error:16.1e}{row.update_error:14.1e}"
            + (f"{configured[row.step - 1]:17.6f}" if configured else "")
        )
    yield ""


def _verdict_lines(result: Result) -> Iterator[str]:
    if result.status == "differs":
        yield from _difference_lines(result)
    elif result.status == "match":
        count, total = len(result.compared), len(result.compared) + len(result.not_compared)
        yield f"MATCH: The exact run agrees with one plain process in {count} of {total} trainable parameters."
        if result.not_compared:
            names = format_names(result.not_compared, NAMES_SHOWN)
            yield f"Not compared, because their gradients were zero or rounding noise: {names}."
        if result.configured_losses:
            yield "The configured run ended with equal replicas. It is approximate, so its losses are not judged."
    else:
        yield f"{result.status.upper()}: {result.message}"


def _difference_lines(result: Result) -> Iterator[str]:
    first, *rest = result.differences
    if first.quantity == "replicas":
        yield f"DIFFERS: After step {first.step}, the ranks hold different values of {first.parameter}."
    else:
        subject = first.quantity + (f" of {first.parameter}" if first.parameter else "")
        amount = "" if first.error is None else f" by {first.error:.1%}"
        yield f"DIFFERS: At step {first.step}, the {subject} differs from one plain process{amount}."
    if others := [each.parameter for each in rest if each.parameter and each.quantity == first.quantity]:
        yield f"Also different: {format_names(others, NAMES_SHOWN)}."
    yield result.message or _ADVICE.get(first.quantity, _GENERAL_ADVICE)
