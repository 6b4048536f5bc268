"""Worker entry point: `python -m trainingkit.advise.worker FOLDER`. Rank 0 writes the result."""

from __future__ import annotations

import faulthandler
import json
import sys
from pathlib import Path

from trainingkit.advise.rank import Request, measure_recipe
from trainingkit.cluster.jobfolder import JobFolder
from trainingkit.cluster.launch import die_with_parent
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.config.recipe import load_recipe
from trainingkit.core.logging import capture_output

RECIPE = "recipe.toml"
LOG = "rank-"
"""Name prefix of the files that capture each rank's stderr."""
OWN_LAUNCHER = "trainingkit"


def main(folder: str) -> None:
    """Measure as one rank."""
    faulthandler.enable()
    place = find_place()
    if place.launcher == OWN_LAUNCHER:
        die_with_parent()
    job = JobFolder(Path(folder))
    capture_output(job.path / f"{LOG}{place.rank}.txt", keep_stdout=True)
    request = Request.from_table(json.loads(job.spec.read_text(encoding="utf-8")))

    def report(part: str, done: float) -> None:
        if place.rank == 0:
            job.report(part=part, done=done)

    facts = measure_recipe(load_recipe(str(Path(folder) / RECIPE)), place, request, report)
    if place.rank == 0:
        job.keep(facts.to_json())


if __name__ == "__main__":
    run_and_exit(lambda: main(sys.argv[1]))
