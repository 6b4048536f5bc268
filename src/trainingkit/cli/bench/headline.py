"""`trainingkit bench headline`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude


def bench_headline(
    *,
    cases: str = "scratch,full,lora",
    part: str = "curves,times,clock,free,auto",
    links: str = "10mbit,100mbit",
    repeats: int = 1,
    minutes: float | None = None,
    no_run: Annotated[bool, Parameter(negative="")] = False,
    cache: Path | None = None,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Time `trainingkit train` against stock PyTorch, from launch to a target loss on slow links.

    The rivals are one host alone, DDP, PowerSGD and local SGD. It takes about an hour on two cores and
    downloads distilgpt2. All measurements are cached, so parts can be run separately and interrupted. The parts that
    measure time need an idle machine and the right to create network namespaces.

    Examples:
      trainingkit bench headline --json headline.json
      trainingkit bench headline --cases lora --links 10mbit --repeats 3
      trainingkit bench headline --part tune
      trainingkit bench headline --no-run --page headline.html

    Exits with 0 if all checks were measured with tuned settings and pass, and otherwise with 1.

    Parameters
    ----------
    cases
        Workloads, separated by commas: scratch (a small decoder on 4 hosts), full and lora (distilgpt2 on 2 hosts).
    part
        Parts, separated by commas: curves (loss curves), times (the rivals' step times), clock (whole runs of
        trainingkit train and the best rival), free (the former on an unshaped link), auto (the former with
        sync.codec = "auto", after clock), and tune (the loss curves of all tuning trials).
    links
        The links of the parts clock and auto, separated by commas. Both have a delay of 20 ms.
    repeats
        How often each whole run is timed. A check needs at least two repeats to have bounds and pass.
    minutes
        Total time limit. Measurements that do not fit are skipped. Default: no limit.
    no_run
        Build the result from cached measurements only, and list what is missing.
    cache
        Where measurements are kept. Default: the user's cache folder.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.contenders import split_names
    from trainingkit.bench.headline.measurements import Cache
    from trainingkit.bench.headline.run import WorkRequest, run
    from trainingkit.bench.headline.trials import PLANS
    from trainingkit.bench.timetoloss.run import check_known
    from trainingkit.cli.progress import progress
    from trainingkit.core.files import cache_folder

    names = list(dict.fromkeys(split_names(cases))) or [cases]
    for name in names:
        check_known(name, tuple(PLANS), "--cases")
    asked = WorkRequest(() if no_run else split_names(part), split_names(links), repeats, minutes)
    kept = Cache(cache or cache_folder("headline"))
    with progress() as show:
        result = run([PLANS[name] for name in names], asked, kept, command=command_typed(), show=show)
    return conclude(result, json_, page) or int(bool(result.notes))
