"""The worker of the precision benchmark: `python -m trainingkit.bench.suite.precision.worker FOLDER`.

The training runs are divided among the ranks. After the others have exited, rank 0 measures time and memory.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

from trainingkit.bench.suite.precision.spec import BenchSpec, Pair, PrecisionMeasurements
from trainingkit.bench.suite.precision.training import (
    MODELS,
    cost_of_choosing,
    measure_memory,
    speed_of_bf16,
    train_pair,
)
from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.files import write_atomic
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.precision.section import PrecisionSection

RECIPES = {"fp32": PrecisionSection(compute="fp32"), "few bits": PrecisionSection(compute="bf16", weights="bf16")}
POLL_S = 0.2


def main(path: Path) -> None:
    """Run one rank. Rank 0 saves the measurements."""
    folder, place = JobFolder(path), find_place()
    spec = check(BenchSpec, json.loads(folder.spec.read_text(encoding="utf-8")))
    jobs = {name: make(spec.scale, spec.cache) for name, make in MODELS.items()}
    assigned = spec.trainings[place.rank :: place.world_size]
    for number, (name, seed) in enumerate(assigned):
        steps = spec.steps_of(name)

        def report(step: int, number: int = number, steps: int = steps, what: str = f"{name}, seed {seed}") -> None:
            if place.rank == 0:
                folder.report(part=f"training in fp32 and auto: {what}", done=(number + step / steps) / len(assigned))

        pair = train_pair(name, jobs[name], seed, steps, report)
        write_atomic(path / f"pair-{name}-{seed}.json", json.dumps(vars(pair)))
    if place.rank != 0:
        return
    files = [path / f"pair-{name}-{seed}.json" for name, seed in spec.trainings]
    while not all(file.exists() for file in files):
        time.sleep(POLL_S)  # If another worker fails, the launcher stops this one.
    measured = PrecisionMeasurements([Pair(**json.loads(file.read_text(encoding="utf-8"))) for file in files])
    folder.report(part="memory", done=0.0)
    decoder = jobs["decoder"]
    measured.memory = {
        name: measure_memory(decoder, section, small=name != "fp32") for name, section in RECIPES.items()
    }
    folder.report(part="overhead of precision selection", done=0.0)
    measured.seconds = cost_of_choosing(decoder, spec.rounds)
    if has_fast_bf16():
        folder.report(part="bf16 against fp32", done=0.0)
        measured.bf16 = speed_of_bf16(decoder, spec.rounds)
    measured.facts = {"steps": spec.steps, "seeds": spec.seeds, "scale": spec.scale}
    measured.facts |= {name: job.facts for name, job in jobs.items()}
    folder.keep(measured.to_json())


if __name__ == "__main__":
    run_and_exit(lambda: main(Path(sys.argv[1])))
