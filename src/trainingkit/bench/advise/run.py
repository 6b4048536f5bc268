"""Run `trainingkit bench advise`."""

from __future__ import annotations

from trainingkit.bench.advise.comparison import ComparisonSpec, from_json, summarise
from trainingkit.bench.jobs import run_in_lab
from trainingkit.bench.result import Result
from trainingkit.core.status import Pace, Show, ignore
from trainingkit.launch.jobfolder import job_folder
from trainingkit.netlab import Lab, LabSpec
from trainingkit.netlab.spec import UNSHAPED, parse_rate

WORKER = "trainingkit.bench.advise.worker"
DEADLINE_S = 3600.0


def run(spec: ComparisonSpec, *, command: str, show: Show = ignore) -> Result:
    """Run the benchmark and return its result, which records `command` as the way to reproduce it.

    Raises:
        ClusterError: If the lab cannot be created or a level fails.
        ConfigError: If the settings are invalid.
    """
    spec.network().job()
    for link in spec.links:
        parse_rate(link, field="--link")
    with Lab(LabSpec(hosts=spec.hosts, link=UNSHAPED)) as lab, job_folder(spec.model_dump_json()) as folder:
        run_in_lab(lab, WORKER, folder, deadline_s=DEADLINE_S, on_report=Pace(show))
        comparisons = from_json(folder.measured.read_text(encoding="utf-8"))
    return summarise(spec, comparisons, command=command)
