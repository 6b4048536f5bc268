"""Run trials on real ranks, and cache their outcomes so that an interrupted benchmark can continue."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path

from trainingkit.bench.cache import keep, read_kept, require_writable
from trainingkit.bench.jobs import run_here
from trainingkit.bench.quality.trial import Outcome, Trial
from trainingkit.bench.quality.workload import read_text, token_rows
from trainingkit.cluster.machine import describe_versions
from trainingkit.core.status import Show, Status
from trainingkit.launch.jobfolder import job_folder

WORKER = "trainingkit.bench.quality.worker"


def measure(trials: Sequence[Trial], cache: Path, show: Show) -> list[Outcome]:
    """Return the outcome of each trial, and run only those that are not cached. All must share a model and text.

    Raises:
        ConfigError: If the model or text cannot be read, or the cache cannot be written.
        ClusterError: If a worker failed.
    """
    require_writable(cache)
    text = hashlib.sha256(read_text(trials[0].text).encode()).hexdigest()
    paths = [cache / _file_name(trial, text) for trial in trials]
    missing = [(trial, path) for trial, path in zip(trials, paths, strict=True) if read_kept(path, Outcome) is None]
    if missing:
        token_rows(trials[0])  # refuses a wrong model or a short text before any worker starts
    for done, (trial, path) in enumerate(missing):

        def report(step: int, trial: Trial = trial, done: int = done) -> None:
            fraction = (done + step / trial.steps) / len(missing)
            show(Status("training", fraction, text=f"seed {trial.seed}, {trial.contender}"))

        report(0)
        with job_folder(trial.model_dump_json()) as job:
            run_here(WORKER, job, workers=trial.ranks, on_report=report)
            keep(path, job.measured.read_text(encoding="utf-8"))
    return [Outcome.model_validate_json(path.read_text(encoding="utf-8")) for path in paths]


def _file_name(trial: Trial, text_digest: str) -> str:
    settings = {**trial.model_dump(), "text": text_digest, "versions": describe_versions()}
    digest = hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()
    return f"{trial.task}-seed{trial.seed}-{digest[:16]}.json"
