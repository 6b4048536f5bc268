"""`trainingkit bench advise`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude


def bench_advise(
    *,
    hosts: int = 4,
    link: Annotated[list[str] | None, Parameter(negative="", consume_multiple=False)] = None,
    rounds: int = 5,
    scale: str = "full",
    seed: int = 0,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Compare the step times that `trainingkit advise` predicts with measured ones.

    The same ranks measure compute, codecs and the link, make their prediction, and then time each compression level.
    Needs root or user namespaces; about ten minutes.

    Examples:
      trainingkit bench advise --json advise.json
      trainingkit bench advise --link 25mbit --rounds 7
      trainingkit bench advise --hosts 2 --scale tiny --link 100mbit

    Exits with 0 if all checks pass, and with 1 otherwise.

    Parameters
    ----------
    hosts
        Number of emulated hosts, each with one process.
    link
        Rate of each host's link, both ways. May be repeated. Default: 100mbit and 25mbit.
    rounds
        Trials per compression level and link. Checks need at least five for a confidence interval.
    scale
        Size of the model, "full" or "tiny", as in `trainingkit bench network`.
    seed
        Random seed for the weights, the data order and the order of trials.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.advise.comparison import ComparisonSpec
    from trainingkit.bench.advise.run import run
    from trainingkit.cli.progress import progress
    from trainingkit.core.section import check

    values = {"hosts": hosts, "rounds": rounds, "scale": scale, "seed": seed, **({"links": link} if link else {})}
    spec = check(ComparisonSpec, values)
    with progress() as show:
        result = run(spec, command=command_typed(), show=show)
    return conclude(result, json_, page)
