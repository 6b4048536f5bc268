"""`trainingkit bench precision`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude


def bench_precision(
    *,
    seeds: int = 3,
    steps: int = 120,
    scale: str = "full",
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Measure the quality and savings of mixed precision: `precision.compute = "auto"` against fp32.

    A decoder and a vision transformer are trained in both, from the same weights and on the same batches. fp8 is
    emulated on CPUs, so only its quality is measured, not its speed.

    Examples:
      trainingkit bench precision --json precision.json
      trainingkit bench precision --seeds 1 --steps 60

    Exits with 0 if all checks pass, and with 1 otherwise.

    Parameters
    ----------
    seeds
        Training runs per model and precision.
    steps
        Steps per decoder run; the vision transformer takes twice as many.
    scale
        "full": a decoder of 0.8 M parameters, a vision transformer of 0.2 M. "tiny": for a quick test.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.suite.precision.run import run
    from trainingkit.bench.suite.precision.spec import BenchSpec
    from trainingkit.cli.progress import progress
    from trainingkit.core.section import check

    spec = check(BenchSpec, {"seeds": seeds, "steps": steps, "scale": scale})
    with progress() as show:
        result = run(spec, command=command_typed(), show=show)
    return conclude(result, json_, page)
