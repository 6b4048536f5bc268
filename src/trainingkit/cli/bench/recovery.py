"""`trainingkit bench recovery`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude


def bench_recovery(
    *,
    ranks: int = 3,
    scale: str = "full",
    intervals: str = "30,10",
    rounds: int = 15,
    seeds: int = 5,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Measure the cost of snapshots and journal, the speed of a recovery, and the loss after it.

    Short trials alternate between no journal, a journal, and a journal plus a snapshot. Then real runs
    are killed and resumed. About twenty minutes on two cores.

    Examples:
      trainingkit bench recovery --json recovery.json
      trainingkit bench recovery --scale tiny --intervals 2 --rounds 2 --seeds 0

    Exits with 0 if all checks pass, and with 1 otherwise.

    Parameters
    ----------
    ranks
        Worker processes.
    scale
        "full": the default recipe's model. "small", "tiny": for a quick test.
    intervals
        Seconds between snapshots, separated by commas. The goal applies to the first value.
    rounds
        Trials per configuration.
    seeds
        Number of seeds for comparing uninterrupted runs with killed and resumed ones. 0 skips this comparison.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.recovery.run import run
    from trainingkit.bench.recovery.spec import RecoverySpec
    from trainingkit.cli.progress import progress
    from trainingkit.core.errors import ConfigError
    from trainingkit.core.section import check

    try:
        seconds = [float(word) for word in intervals.split(",")]
    except ValueError as error:
        raise ConfigError(
            "`--intervals` cannot be parsed.",
            field="--intervals",
            found=intervals,
            expected="seconds, separated by commas",
            next_step="For example: --intervals 30,10",
        ) from error
    values = {"ranks": ranks, "scale": scale, "intervals_s": seconds, "rounds": rounds, "seeds": seeds}
    spec = check(RecoverySpec, values)
    with progress() as show:
        result = run(spec, command=command_typed(), show=show)
    return conclude(result, json_, page)
