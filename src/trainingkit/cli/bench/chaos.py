"""`trainingkit bench chaos`."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude, without_options


def bench_chaos(
    *,
    parts: str | None = None,
    kills: int = 20,
    local_kills: int = 3,
    steps: int = 64,
    seeds: int = 3,
    seed: int = 0,
    link: str = "100mbit",
    scale: str = "full",
    minutes: float = 20.0,
    folder: Path | None = None,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Measure what a run loses when hosts are killed, freeze, lose their link, fill their disk or join.

    It runs `trainingkit train --hosts MIN:MAX` and `trainingkit join` on simulated hosts with separate disks, beside a
    torchrun restart and, if it is installed, torchft. It needs Linux, and root or user namespaces.

    Examples:
      trainingkit bench chaos --json chaos.json
      trainingkit bench chaos --parts kills,torchrun --kills 4 --scale tiny

    Exits with 0 if all checks pass, and with 1 otherwise.

    Parameters
    ----------
    parts
        Separated by commas: kills, local-kills, faults, goodput, loss (includes goodput), torchrun, torchft.
        Default: all.
    kills
        Kills with a gradient exchange in every step.
    local_kills
        Kills under local steps.
    steps
        Length of the run that measures goodput and the final loss.
    seeds
        Undisturbed runs to compare the final loss with.
    seed
        Seed of the victims and of the moments at which they are killed.
    link
        Rate of each host's link.
    scale
        "full": a decoder of 10.8 M parameters. "tiny": for a quick test.
    minutes
        Total time limit.
    folder
        Keep the hosts' logs and records in this new folder.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.suite.chaos.run import run
    from trainingkit.bench.suite.chaos.settings import ChaosSettings
    from trainingkit.cli.progress import progress
    from trainingkit.core.section import check

    asked = {"kills": kills, "local_kills": local_kills, "steps": steps, "seeds": seeds, "seed": seed, "link": link}
    chosen = {} if parts is None else {"parts": [part.strip() for part in parts.split(",")]}
    spec = check(ChaosSettings, {**asked, **chosen, "scale": scale, "minutes": minutes})
    command = shlex.join(without_options(shlex.split(command_typed()), ("--folder",)))
    with progress() as show:
        result = run(spec, command=command, folder=folder, show=show)
    return conclude(result, json_, page)
