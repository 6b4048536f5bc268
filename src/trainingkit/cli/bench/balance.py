"""`trainingkit bench balance`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude

STAGES_SHARE = 0.08
"""Fraction of the time limit that is reserved for the pipeline comparison."""


def bench_balance(
    *,
    speeds: str = "1:1:1:1,4:4:4:1,4:3:2:1",
    cores: float = 1.2,
    codec: str = "none",
    scale: str = "full",
    minutes: float = 7.5,
    stages: bool = True,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Measure the speedup from splitting batches by worker speed on unequal machines.

    Local workers are limited to fractions of a core, which needs root and cgroups v1 or v2. Three configurations
    alternate in the same processes: an equal batch split, a split by measured speed, and the latter with local steps,
    every(4). Both balanced ones are also timed without the slowest worker. Worker speeds change during the run. On two
    cores, confidence intervals need about five minutes per scenario.

    Examples:
      trainingkit bench balance --json balance.json
      trainingkit bench balance --speeds 1:1,3:1 --minutes 2

    Exits with 0 if all checks pass, and with 1 otherwise.

    Parameters
    ----------
    speeds
        Relative worker speeds, such as 3:1. Separate successive scenarios with commas.
    cores
        CPU cores shared by all workers. Leave some of the host's capacity free.
    codec
        Gradient codec.
    scale
        "full": a decoder of 0.9 M parameters, 24 x 64 bytes for each worker. "tiny": for a quick test.
    minutes
        Total time limit.
    stages
        Also compare pipeline partitions on two workers with speeds 2:1.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.balance.run import run
    from trainingkit.bench.balance.spec import BalanceSpec
    from trainingkit.bench.balance.stages import with_stages
    from trainingkit.bench.time_limit import STOPPED
    from trainingkit.cli.progress import progress
    from trainingkit.core.errors import ConfigError
    from trainingkit.core.section import check

    try:
        rows = [[float(speed) for speed in setting.split(":")] for setting in speeds.split(",")]
    except ValueError as error:
        raise ConfigError(
            "`--speeds` cannot be parsed.",
            field="--speeds",
            found=speeds,
            expected="one speed per worker separated by colons, with commas between scenarios",
            next_step="For example: --speeds 4:4:4:1,4:3:2:1",
        ) from error
    minutes *= 1 - STAGES_SHARE if stages else 1
    spec = check(BalanceSpec, {"speeds": rows, "cores": cores, "codec": codec, "scale": scale, "minutes": minutes})
    with progress() as show:
        result = run(spec, command=command_typed(), show=show)
        if stages and not result.facts.get(STOPPED):
            result = with_stages(result, cores=cores, show=show)
    return conclude(result, json_, page)
