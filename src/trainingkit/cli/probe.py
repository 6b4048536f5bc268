"""`trainingkit probe`: measure hosts and links, print them with any outliers, and write cluster.toml."""

from __future__ import annotations

import json as json_module
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from trainingkit.cli.output import print_table, write_file
from trainingkit.cluster.rank import find_place
from trainingkit.core import toml
from trainingkit.core.errors import ClusterError
from trainingkit.core.units import format_bytes, format_seconds

Row = tuple[str, ...]


def probe(
    *, workers: int | None = None, output: Path = Path("cluster.toml"), json: Path | None = None, seconds: float = 60.0
) -> int:
    """Measure the machines of a cluster and the network between them, and write cluster.toml for `trainingkit plan`.

    Started alone, it measures this host only. Start it with torchrun or srun to measure several hosts. It reports each
    host's speed and memory, the bandwidth and latency between each pair, and hosts or links that are 1.5 times worse
    than the median. It measures CPUs, not GPUs.

    Examples:
      trainingkit probe
      trainingkit probe --workers 3 --output cluster.toml
      torchrun --nnodes 4 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint HOST:29400 -m trainingkit probe

    Parameters
    ----------
    workers
        Number of worker processes on this host.
    output
        Where to write the measurements, as TOML.
    json
        Where to write them as JSON as well.
    seconds
        How long to measure links; pairs that remain after this time are skipped.
    """
    place = find_place()
    if workers is not None and place.alone:
        return _report_inventory(_run_probe_workers(workers, seconds), output, json)
    from trainingkit.cluster.probe.inventory import probe as measure

    table = measure(place, budget_s=seconds).table()
    return _report_inventory(table, output, json) if place.rank == 0 else 0


def _run_probe_workers(workers: int, seconds: float) -> dict[str, Any]:
    import tempfile

    from trainingkit.cluster.machine import threads_per_worker
    from trainingkit.launch.workers.pool import launch

    with tempfile.TemporaryDirectory(prefix="trainingkit-probe-") as folder:
        file = Path(folder) / "inventory.json"
        arguments = ("-m", "trainingkit.cluster.probe.inventory", str(file), str(seconds))
        result = launch(arguments, workers=workers, threads=threads_per_worker(workers), grace_s=5.0)
        if result.crashed or not file.exists():
            crashes = ", ".join(f"rank {rank}: {end}" for rank, end in result.crashed.items())
            raise ClusterError(
                "The probe's workers failed.",
                field="workers",
                found=crashes or "no measurements were written",
                expected="every worker to finish its measurements",
                next_step="Try fewer workers; the full error is printed above.",
            )
        return json_module.loads(file.read_text(encoding="utf-8"))


def _report_inventory(table: dict[str, Any], output: Path, json: Path | None) -> int:
    print_inventory(table)
    sys.stdout.write("These are the speeds and the memory of CPUs. To plan for GPUs, name them in `plan --cluster`.\n")
    write_file(output, toml.dump(table), "--output", subject="measurements")
    if json is not None:
        write_file(json, json_module.dumps(table, indent=1) + "\n", "--json", subject="measurements")
    sys.stdout.write(f"Written: {output}\n")
    return 0


def print_inventory(inventory: dict[str, Any]) -> None:
    """Print the hosts, the link matrices, the collectives and the outliers."""
    from trainingkit.report.tables import Table

    for title, columns, rows in _tables(inventory):
        print_table(Table(title, columns, tuple(rows)))
    for one, other in inventory["not_measured"]:
        sys.stdout.write(f"Skipped ranks {one} and {other} for lack of time: raise --seconds.\n")
    if len(inventory["hosts"]) > 2:
        for sentence in inventory["odd"] or ["No host or link is unusually slow."]:
            sys.stdout.write(sentence + "\n")


def _tables(inventory: dict[str, Any]) -> Iterator[tuple[str, Row, list[Row]]]:
    """Yield the title, columns and rows of each table."""
    columns = ("rank", "host", "cores", "threads", "memory", "fp32 GFLOP/s", "bf16 GFLOP/s", "copy GB/s")
    yield "Hosts", columns, [_host_row(host) for host in inventory["hosts"]]
    ranks = [host["rank"] for host in inventory["hosts"]]
    if links := {(link["source"], link["target"]): link for link in inventory["links"]}:
        rates = {pair: f"{link['bandwidth_bps'] / 1e6:.4g}" for pair, link in links.items()}
        latencies = {pair: format_seconds(link["latency_s"]) for pair, link in links.items()}
        for title, cells in (("Mbit/s, from row to column", rates), ("Latency, one way", latencies)):
            rows = [(str(source), *(cells.get((source, target), "-") for target in ranks)) for source in ranks]
            yield title, ("rank", *map(str, ranks)), rows
    if timings := inventory["collectives"]:
        rows = [
            (format_bytes(each["n_bytes"]), format_seconds(each["seconds"]), f"{each['rate_bps'] / 1e6:.4g}")
            for each in timings
        ]
        yield "All-reduce by size", ("size", "time", "Mbit/s"), rows


def _host_row(host: dict[str, Any]) -> Row:
    return (
        str(host["rank"]),
        host["name"],
        str(host["cores"]),
        str(host["threads"]),
        format_bytes(host["ram_bytes"]),
        f"{host['gemm_fp32_gflops']:.4g}",
        f"{host['gemm_bf16_gflops']:.4g}",
        f"{host['copy_gb_per_s']:.3g}",
    )
