"""`trainingkit bench exchange`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude

BYTES_PER_VALUE = 4


def bench_exchange(
    *,
    codec: str | None = None,
    size: str = "16MiB",
    bucket: str = "2MiB",
    islands: str = "2+2",
    link: str = "1gbit",
    between: str = "20mbit",
    rounds: int = 15,
    repeats: int = 5,
    minutes: float = 5.0,
    footprints: bool = True,
    lab: bool = True,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Measure what a gradient exchange costs with more ranks, and its speed between groups of hosts.

    Measures bytes sent and RAM per rank with 2, 4 and 8 real ranks and 4 to 64 simulated ones. Then times the flat and
    the hierarchical exchange between islands (groups of hosts) that share a slow link. No model is trained. The hosts
    are network namespaces of this machine, which needs root or user namespaces. About five minutes.

    Examples:
      trainingkit bench exchange --json exchange.json
      trainingkit bench exchange --no-footprints --islands 3+3 --between 50mbit
      trainingkit bench exchange --no-lab --codec "topk(density=0.05, chunk=4096)|int4" --bucket 16MiB --size 32MiB

    Exits with 0 if all checks pass, and with 1 otherwise.

    Parameters
    ----------
    codec
        Gradient codec. Default: that of `trainingkit train`.
    size
        Size of the fp32 gradient.
    bucket
        Size of one fp32 bucket.
    islands
        Hosts per island, equal for all islands, for example 2+2 or 3+3.
    link
        Rate of each host's link.
    between
        Rate of each island's uplink.
    rounds
        Minimum trials per exchange. More are added until the A/A noise test is within 1.00 +- 0.02.
    repeats
        Number of memory measurements at 4 and at 64 ranks.
    minutes
        Total time limit. Measurements that do not fit are skipped.
    footprints
        Measure bytes sent and RAM per rank.
    lab
        Time the exchange between islands.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.exchange.run import ExchangeSpec, run
    from trainingkit.bench.exchange.spec import Task
    from trainingkit.cli.progress import progress
    from trainingkit.core.section import check
    from trainingkit.core.units import parse_bytes
    from trainingkit.netlab.spec import parse_sizes

    values: dict[str, Any] = {"how": "", "ranks": 0, "rounds": rounds, "most_s": 60 * minutes}
    values["elements"] = parse_bytes(size, field="--size") // BYTES_PER_VALUE
    values["bucket_elements"] = parse_bytes(bucket, field="--bucket") // BYTES_PER_VALUE
    task = check(Task, values | ({"codec": codec} if codec is not None else {}))
    spec = ExchangeSpec(task, repeats=repeats, link=link, between=between, islands=parse_sizes(islands) if lab else ())
    if not footprints:
        spec = ExchangeSpec(task, (), (), 0, spec.islands, link, between)
    with progress() as show:
        result = run(spec, minutes=minutes, command=command_typed(), show=show)
    return conclude(result, json_, page)
