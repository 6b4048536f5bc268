"""Run the network benchmark in a lab. If a contender crashes its process, the run is repeated without it."""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from typing import Any

from trainingkit.bench.contenders import builder_of, read_name
from trainingkit.bench.jobs import run_in_lab
from trainingkit.bench.network.spec import NetworkMeasurements, NetworkSpec
from trainingkit.bench.network.summary import summarise
from trainingkit.bench.result import Result
from trainingkit.bench.time_limit import STOPPED
from trainingkit.codec import parse
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.status import Pace, Show, ignore
from trainingkit.launch.jobfolder import job_folder
from trainingkit.netlab import Lab, LabSpec
from trainingkit.netlab.spec import UNSHAPED, parse_rate
from trainingkit.sync.section import AUTO_CODEC, NO_CODEC

WORKER = "trainingkit.bench.network.worker"
START_S = 1200.0
"""Extra time for startup and warm-up when there is no overall deadline."""
GRACE_S = 45.0
"""The time by which `run` may exceed its limit, including startup and warm-up."""


def run(spec: NetworkSpec, *, command: str, show: Show = ignore) -> Result:
    """Run the benchmark, exceeding the time limit by less than a minute, and return its result.

    Ctrl-C after the first round returns a partial result with the fact `STOPPED`. Raises the same errors as `measure`.

    Args:
        command: The command that reproduces the result.
        show: Receives progress updates.
    """
    limited = spec.model_copy(update={"until_s": time.monotonic() + 60 * spec.minutes + GRACE_S})
    return summarise(spec, measure(limited, show=show), command=command)


def measure(spec: NetworkSpec, *, show: Show = ignore) -> NetworkMeasurements:
    """Run the workers in a lab and return their measurements.

    Raises:
        ClusterError: If the lab cannot be created, or the reference or the contender under test fails.
        ConfigError: If the settings are invalid.
    """
    _check(spec)
    lab_spec = LabSpec(hosts=spec.hosts, link=UNSHAPED, delay_s=spec.delay_s)
    dropped: dict[str, str] = {}
    with Lab(lab_spec) as lab:
        while True:
            left = [name for name in spec.contenders if name not in dropped]
            outcome = _attempt(lab, spec.model_copy(update={"contenders": left}), show)
            if isinstance(outcome, NetworkMeasurements):
                break
            if outcome.contender not in left:
                raise outcome.error
            dropped[outcome.contender] = f"it crashed the process. {outcome.error.problem}"
    outcome.labels |= {name: name for name in dropped}
    outcome.failed |= dropped
    return outcome


def _check(spec: NetworkSpec) -> None:
    """Validate the settings before starting anything."""
    spec.job()
    parse_rate(spec.link, field="--link")
    if spec.codec not in (NO_CODEC, AUTO_CODEC):
        parse(spec.codec, field="--codec")
    for name in spec.contenders:
        builder_of(read_name(name).method)
    if spec.hosts < 2:
        raise ConfigError(
            "A network needs two hosts.",
            field="--hosts",
            found=spec.hosts,
            expected="2 or more",
            next_step="Raise --hosts, or omit it to use four.",
        )


@dataclass(frozen=True)
class _Crash:
    """Describes a worker's crash and the contender that was running."""

    contender: str
    error: ClusterError


def _attempt(lab: Lab, spec: NetworkSpec, show: Show) -> NetworkMeasurements | _Crash:
    pace = Pace(show)
    running = ""

    def note(part: str, contender: str, **figures: Any) -> None:
        nonlocal running
        running = contender or running
        pace(part, contender=contender, **figures)

    with job_folder(spec.model_dump_json()) as folder:
        try:
            completed = run_in_lab(lab, WORKER, folder, deadline_s=START_S + 2 * 60 * spec.minutes, on_report=note)
        except ClusterError as error:
            return _Crash(running, error)
        measured = NetworkMeasurements.from_json(folder.measured.read_text(encoding="utf-8"))
    return measured if completed else replace(measured, facts={**measured.facts, STOPPED: True})
