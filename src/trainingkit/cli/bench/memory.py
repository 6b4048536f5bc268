"""`trainingkit bench memory`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude


def bench_memory(
    *,
    recipe: Annotated[list[str] | None, Parameter(negative="", consume_multiple=False)] = None,
    pretrained: Annotated[bool, Parameter(negative="")] = False,
    rounds: int = 2,
    minutes: float = 6.0,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Measure how well `trainingkit memory` predicts, and whether steps stay within `memory.budget`.

    Runs each recipe on the CPU in separate processes.

    Examples:
      trainingkit bench memory --json memory.json
      trainingkit bench memory --recipe 'ResNet, SGD' --rounds 2
      trainingkit bench memory --pretrained --minutes 30
      trainingkit bench memory --recipe 'SmolLM2, int4'

    Exits with 0 if all checks pass, and with 1 otherwise.

    Parameters
    ----------
    recipe
        Name of a recipe, as shown in the result table. May be repeated. Default: the six small ones.
    pretrained
        Add three whole runs of SmolLM2-135M. They download it, and need 10 GB of memory and 15 GB of temporary files.
    rounds
        Trials per recipe, with and without the budget.
    minutes
        Time limit. Partial results are reported when it is reached, and after Ctrl-C.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.memory.recipes import NAMES, RECIPES, WHOLE_RUNS
    from trainingkit.bench.memory.run import run
    from trainingkit.cli.progress import progress
    from trainingkit.core.errors import ConfigError

    names = list(dict.fromkeys([*(recipe or RECIPES), *(WHOLE_RUNS if pretrained else ())]))
    if unknown := set(names) - set(NAMES):
        raise ConfigError(
            "This benchmark has no such recipe.",
            field="--recipe",
            found=", ".join(sorted(unknown)),
            expected="; ".join(NAMES),
            next_step="For example: --recipe 'ResNet, SGD'",
        )
    with progress() as show:
        result = run(recipes=names, rounds=rounds, minutes=minutes, command=command_typed(), show=show)
    return conclude(result, json_, page)
