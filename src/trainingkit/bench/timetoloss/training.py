"""Train one loss curve, either on loopback or on a lab's shaped links."""

from __future__ import annotations

import json
from collections.abc import Callable

from trainingkit.bench.jobs import run_here, run_in_lab
from trainingkit.bench.timetoloss.curve import Curve, CurveSpec
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder, job_folder
from trainingkit.netlab import Lab

WORKER = "trainingkit.bench.timetoloss.curve_worker"
START_S = 300.0
SLOWEST_STEP_S = 120.0


def _ignore(taken: int, of: int, loss: float) -> None:
    """Discard a progress update."""


Watch = Callable[[int, int, float], None]
"""A progress callback. It receives the completed steps (`taken`), the total (`of`) and the latest `loss`."""


def train_here(spec: CurveSpec, *, watch: Watch = _ignore) -> Curve:
    """Train over loopback with one thread per rank.

    Raises:
        ClusterError: a rank failed.
        KeyboardInterrupt: the launch was stopped by a signal.
    """
    with job_folder(spec.model_dump_json()) as folder:
        run_here(WORKER, folder, workers=spec.hosts, on_report=watch)
        return _read_curve(folder)


def train_in_lab(lab: Lab, spec: CurveSpec, steps: int, *, watch: Watch = _ignore) -> Curve:
    """Train the first `steps` steps on a lab's hosts, with one thread per rank.

    Raises:
        ClusterError: a rank failed.
    """
    deadline_s = START_S + SLOWEST_STEP_S * steps
    with job_folder(spec.model_dump_json()) as folder:
        run_in_lab(lab, WORKER, folder, deadline_s=deadline_s, on_report=watch, arguments=[str(steps)])
        return _read_curve(folder)


def _read_curve(folder: JobFolder) -> Curve:
    return check(Curve, json.loads(folder.measured.read_text(encoding="utf-8")))
