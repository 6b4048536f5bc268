"""`trainingkit bench update`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude

NO_MODEL = "none"


def bench_update(
    *,
    models: str = "vit-large,bert-large",
    minutes: float = 4.5,
    seeds: int = 3,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Measure optimizer step time on large models, the overhead of `kit.step`, and 8-bit optimizer states.

    Runs on the first GPU if there is one, otherwise on the CPU. Needs 6 GiB of memory for the largest model.

    Examples:
      trainingkit bench update --json update.json
      trainingkit bench update --models vit-large --minutes 2 --seeds 1
      trainingkit bench update --models none --seeds 0 --minutes 1

    Exits with 0 if all checks pass, and with 1 otherwise.

    Parameters
    ----------
    models
        Models to time, separated by commas: vit-large, bert-large, tiny; or none.
    minutes
        Total time limit.
    seeds
        Number of seeds for comparing 8-bit with fp32 optimizer states. 0 skips this comparison.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.update import large, run
    from trainingkit.cli.progress import progress
    from trainingkit.core.choices import match_choice
    from trainingkit.core.errors import ConfigError

    chosen = [] if models.strip().lower() == NO_MODEL else models.split(",")
    names = tuple(match_choice(name.strip(), large.MODELS) or name for name in chosen)
    if unknown := set(names) - set(large.MODELS):
        raise ConfigError(
            "This benchmark has no such model.",
            field="--models",
            found=", ".join(sorted(unknown)),
            expected=", ".join([*large.MODELS, NO_MODEL]),
            next_step="For example: --models vit-large",
        )
    with progress() as show:
        result = run.run(models=names, minutes=minutes, seeds=seeds, command=command_typed(), show=show)
    return conclude(result, json_, page)
