"""Train the undisturbed runs that the final loss is compared with. They do not depend on timing, so they are cached."""

from __future__ import annotations

import contextlib
import hashlib
import json
import subprocess
import time
from pathlib import Path

from pydantic import Field

from trainingkit.bench.cache import keep, read_kept
from trainingkit.bench.chaos.goodput import finite_recipe
from trainingkit.bench.chaos.job import RECIPE, TRAININGKIT
from trainingkit.bench.chaos.spec import BATCH_SIZE, HOSTS, RUN_FOLDER, ChaosSpec, Findings
from trainingkit.cluster.machine import cpu_name, describe_versions
from trainingkit.core import toml
from trainingkit.core.errors import ClusterError
from trainingkit.core.files import cache_folder
from trainingkit.core.records import EvalRecord, Record, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section
from trainingkit.core.status import Show, Status


class SeedLosses(Section):
    """A cache entry."""

    losses: list[float] = Field(description="final validation loss by seed")


def measure_seeds(spec: ChaosSpec, findings: Findings, folder: Path, show: Show) -> None:
    """Train each seed in one process with the global batch of all hosts. Raise ClusterError if one fails."""
    single = {"batch": {"size": HOSTS * BATCH_SIZE}, "snapshot": {"every": 0}}
    recipes = [toml.dump(finite_recipe(spec, seed) | single) for seed in range(spec.seeds)]
    key = hashlib.sha256(json.dumps([recipes, describe_versions(), cpu_name()]).encode()).hexdigest()[:32]
    path = cache_folder("chaos") / f"{key}.json"
    if (cached := read_kept(path, SeedLosses)) is not None:
        findings.notes.append("The undisturbed seeds were taken from the cache.")
    else:
        cached = SeedLosses(losses=_train(recipes, spec.steps, folder, show))
        keep(path, cached.model_dump_json())
    findings.seed_losses = cached.losses


def _train(recipes: list[str], steps: int, folder: Path, show: Show) -> list[float]:
    with contextlib.ExitStack() as stack:
        runs = []
        for seed, recipe in enumerate(recipes):
            (work := folder / f"seed-{seed}").mkdir()
            (work / RECIPE).write_text(recipe, encoding="utf-8")
            with (work / "output.log").open("w") as log:
                process = subprocess.Popen([*TRAININGKIT, "train", RECIPE], cwd=work, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.terminate)
            runs.append((process, work))
        while any(process.poll() is None for process, _ in runs):
            show(Status("loss", min(1.0, len(_records(runs[0][1])) / steps), text=f"{len(runs)} undisturbed seeds"))
            time.sleep(1.0)
    for process, work in runs:
        if process.returncode:
            raise ClusterError(
                "An undisturbed run of the benchmark failed.",
                field="loss",
                found=(work / "output.log").read_text(encoding="utf-8", errors="replace")[-500:],
                next_step="Run it again with --folder, and read the logs there.",
            )
    return [[each.metrics["loss"] for each in _records(work) if isinstance(each, EvalRecord)][-1] for _, work in runs]


def _records(work: Path) -> list[Record]:
    return read_records(RunFolder(work / RUN_FOLDER).metrics(0))[0]
