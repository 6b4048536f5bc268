"""Measure how much of a home's link the tunnel carries, with packet loss, with a long queue and with many hosts.

Each host is behind a router, with 20 Mbit/s up, 100 Mbit/s down, 60 ms and CUBIC. Nothing is scaled down. The hub and
the others send to each other at the same time. It needs Linux, nftables, and root or user namespaces.

Examples:
  trainingkit bench link --json link.json
  trainingkit bench link --cases clean,16-hosts
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from pydantic import Field

from trainingkit.cluster.network import DEFAULT_PORT
from trainingkit.core.errors import ClusterError
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit_lab.bench.result import Result, make_check, make_result
from trainingkit_lab.bench.workers import TimeLimit
from trainingkit_lab.netlab import Lab, LabSpec, PortMapping
from trainingkit_lab.netlab.process import HostProcess
from trainingkit_lab.netlab.spec import CONGESTION_CONTROL

WORKER = Path(__file__).with_name("worker.py")
NOTES = [
    "from hub and to hub are Mbit/s of payload, summed over the other hosts. TCP's headers leave 19.1 of 20.",
    "drops counts how often a host lost contact with the hub.",
]


class Case(NamedTuple):
    """One network. The fields are those of `LabSpec`."""

    loss: float = 0.0
    hosts: int = 2
    queue_s: float = 0.0
    upload: str = "20mbit"


CASES = {
    "clean": Case(),
    "loss-0.1": Case(loss=0.001),
    "loss-0.3": Case(loss=0.003),
    "loss-1": Case(loss=0.01),
    "16-hosts": Case(hosts=16),
    "queue": Case(queue_s=2.0, upload="5mbit"),
    "queue-loss": Case(loss=0.003, queue_s=2.0, upload="5mbit"),
}


class LinkSettings(Settings):
    """The options of `bench link`."""

    cases: tuple[Annotated[str, one_of(CASES)], ...] = Field(default=tuple(CASES), min_length=1)
    """clean; loss-0.1, loss-0.3 and loss-1, in percent; 16-hosts; queue: 2 s at 5 Mbit/s; queue-loss: with 0.3%."""
    seconds: float = Field(default=20.0, ge=1, le=600)
    """Length of a case, whose first quarter is not timed. A long queue gets twice as much, so that it fills."""
    minutes: float = Field(default=10.0, gt=0)
    """Total time limit."""


def measure(settings: LinkSettings, context: Context) -> tuple[list[dict[str, Any]], TimeLimit]:
    """Measure one case after another, until Ctrl-C or the time limit."""
    rows = []
    with TimeLimit(settings.minutes) as limit:
        for number, name in enumerate(settings.cases):
            context.show(Status("link", number / len(settings.cases), text=name))
            rows.append({"case": name, **_measure_case(CASES[name], settings.seconds)})
    return rows, limit


def _measure_case(case: Case, seconds: float) -> dict[str, float]:
    spec = LabSpec(
        hosts=case.hosts,
        link="100mbit",
        uploads=(case.upload,) * case.hosts,
        delay_s=0.03,
        loss=case.loss,
        queue_s=case.queue_s,
        nat=tuple(range(case.hosts)),
        ports=(PortMapping(0, DEFAULT_PORT, DEFAULT_PORT),),
    )
    if case.queue_s:
        seconds *= 2
    with Lab(spec) as lab:
        processes = []
        for host in lab.hosts:
            joiners = 0 if host else case.hosts - 1
            argv = [sys.executable, "-P", str(WORKER), lab.address(0), str(joiners), str(seconds)]
            processes.append(lab.run(host, argv, stdout=subprocess.PIPE))
        hub, *others = map(_read_report, processes)
    return {
        "from_hub": sum(report["mbit"] for report in others),
        "to_hub": hub["mbit"],
        "drops": sum(report["drops"] for report in others),
    }


def _read_report(process: HostProcess) -> dict[str, float]:
    assert process.stdout is not None
    with process.stdout as output:
        line = output.readline()
    if not line:
        raise ClusterError(f"Host {process.host} of the benchmark has failed.", next_step="See its error above.")
    return json.loads(line)


def summarize(settings: LinkSettings, measured: tuple[list[dict[str, Any]], TimeLimit]) -> Result:
    """Check the slower direction of each case at 20 Mbit/s, and that no host was dropped."""
    rows, limit = measured
    checks = []
    for row in rows:
        name = row["case"]
        if not CASES[name].queue_s:
            mbit = min(row["from_hub"], row["to_hub"])
            checks.append(make_check(f"rate@{name}", mbit, ">= 15", unit="Mbit/s", bounds="one run"))
        checks.append(make_check(f"drops@{name}", row["drops"], "<= 0", unit="count", bounds="one run"))
    facts = {"congestion_control": CONGESTION_CONTROL, "seconds": settings.seconds}
    return limit.annotate(make_result("link", checks=checks, rows=rows, facts=facts, notes=NOTES), "later cases")


BENCHMARK = Benchmark(LinkSettings, measure, summarize, smallest="--cases loss-1 --seconds 1")
