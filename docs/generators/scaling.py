"""Tables of how runs scale: calculated with the cost model of the exchange, and measured by `bench scale`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from generators.results import RESULTS, load, load_scale
from generators.tables import table
from trainingkit.core.exchange_plan import Traffic, plan_exchange
from trainingkit.core.topology import Host, Topology
from trainingkit.launch.hosts.host_record import OPEN_RUN_HOSTS
from trainingkit.sync.auto.extra_steps import Pretraining
from trainingkit.sync.auto.levels import START_CODEC, Level
from trainingkit.sync.auto.traffic import forecast_step_s
from trainingkit_lab.bench.suite.scale.pace_jobs import Row
from trainingkit_lab.bench.suite.scale.rehearsal.job import ClusterJob

GPU_COUNTS = (8, 64, 256, 1000)
MBIT = 1e6 / 8
SEQ_LEN, BUCKETS, INT4_BYTES = 1024, 24, 4.25 / 8
ENTRIES = {"recipe": "recipe", "trainer": "Trainer script", "launch": "`launch`"}


class Job(NamedTuple):
    """A workload, with an assumed throughput of one GPU."""

    trained_values: float
    global_batch: int
    tokens_per_s: float


class Network(NamedTuple):
    """Hosts of which the first `fast_hosts` are reachable at `fast_mbit`, and the others are homes behind NAT."""

    name: str
    fast_hosts: float
    fast_mbit: float = 1000
    latency_s: float = 0.02
    gpus_per_host: int = 1
    is_invited: bool = True

    def topology(self, gpus: int) -> Topology:
        """Return the hosts that hold `gpus` GPUs."""
        hosts = []
        for index, first in enumerate(range(0, gpus, self.gpus_per_host)):
            is_fast = index < self.fast_hosts
            upload, download = (self.fast_mbit, self.fast_mbit) if is_fast else (20, 100)
            ranks = tuple(range(first, first + self.gpus_per_host))
            hosts.append(Host(str(index), ranks, upload * MBIT, download * MBIT, is_fast or index == 0))
        return Topology(tuple(hosts), 0 if self.is_invited else None, self.latency_s)


PRETRAINING = Job(1e9, 2048, 15_000)
NETWORKS = (
    Network("Homes only", 0),
    Network("Homes and a fast hub", 1),
    Network("Homes and four fast hosts", 4),
    Network("A LAN of 1 Gbit/s", math.inf, latency_s=0.0),
    Network("8 GPUs per host, 10 Gbit/s", math.inf, 10_000, 0.0, gpus_per_host=8),
    Network("8 GPUs per host, 100 Gbit/s, cluster launcher", math.inf, 100_000, 0.0, 8, is_invited=False),
)


def _speed(job: Job, network: Network, gpus: int) -> str:
    """Format the speed relative to one GPU, with the better of a hidden and a synchronous exchange."""
    topology = network.topology(gpus)
    if network.is_invited and len(topology.hosts) > OPEN_RUN_HOSTS:
        return "-"
    plan = plan_exchange(topology, has_islands=network.gpus_per_host > 1)
    compute_s = math.ceil(job.global_batch / gpus) * SEQ_LEN / job.tokens_per_s
    seconds = []
    for hidden in (False, True):
        traffic = Traffic(plan, round(job.trained_values * INT4_BYTES), BUCKETS, overlaps=hidden)
        extra_steps = Pretraining(gpus, uses_muon=True).extra_steps(Level(START_CODEC, hidden=hidden), {})
        seconds.append(forecast_step_s(traffic, compute_s) * (1 + extra_steps))
    speed = job.global_batch * SEQ_LEN / job.tokens_per_s / min(seconds)
    return f"{speed:.0f}" if speed >= 10 else f"{speed:.2g}"


def calculated() -> str:
    """Return the speed of pretraining for each network and number of GPUs."""
    rows = [(each.name, *(_speed(PRETRAINING, each, gpus) for gpus in GPU_COUNTS)) for each in NETWORKS]
    return table(("Links", *(f"{gpus:,} GPUs" for gpus in GPU_COUNTS)), rows)


def pace() -> str:
    """Return the speedups of the stored result of `bench scale --parts pace`."""
    if not (RESULTS / "pace.json").exists():
        return "No result is stored. Run the command below."
    result = load_scale("pace")
    lines = []
    for stored in result.rows:
        row = Row(stored["run"])
        if row.is_on_many_homes:
            continue  # It has a table of its own.
        printed = "-" if stored["stayed_out"] or stored["printed"] is None else f"{stored['printed']:.2f}"
        advised = f"{stored['advised']:.1f}" if stored["advised"] else "-"
        figures = f"{stored['job_s']:.0f} s", f"{stored['speedup']:.2f}", f"{stored['gain']:.2f}", printed, advised
        outcome = "The joiner stays out" if stored["stayed_out"] else f"`{stored['level']}`"
        lines.append((row.job.title, ENTRIES[row.entry], row.setup_title, *figures, outcome))
    header = ("Job", "Entry point", "Setup", "Time", "Speedup", "To the same loss", "Printed", "Advised", "Level")
    first_runs = [_describe_first_run(stored) for stored in result.rows if "cold_loss" in stored]
    return "\n\n".join([table(header, lines), *first_runs])


def _describe_first_run(stored: Mapping[str, Any]) -> str:
    return (
        f"For {_describe_pace_row(stored['run'])}, the longest pause outside evaluations is "
        f"{stored['longest_pause_s']:.1f} s with empty caches. The speedup is {1 - stored['cold_loss']:.0%} of that "
        "with compiled kernels."
    )


def rehearsal() -> str:
    """Return the figures of the stored result of `bench scale --parts rehearsal`."""
    result = load("rehearsal")
    # One file holds the measurements of one CPU. The split job has its own until all jobs are measured together.
    measured = {row["run"] for row in result.rows}
    split_rows = [row for row in load("rehearsal-split").rows if row["run"] not in measured]
    lines = []
    for row in (*result.rows, *split_rows):
        job = _describe_rehearsal(row["run"])
        sizes = f"{row['own_gb']:.2f} GB", f"{row['memory_gb']:.1f} GB", f"{row['resume_read']:.2f}"
        times = (f"{row[f'{phase}_s']:.2g} s" for phase in ("start", "step", "first_save", "save", "stop", "resume"))
        lines.append((job, "last" if row["rank"] else "first", *sizes, *times, f"{row['sockets']:,}"))
    phases = "Start", "Step", "First save", "Later save", "Stop", "Resume"
    header = ("Job", "Rank", "Own state", "Further memory", "Read on resume", *phases, "Sockets")
    return table(header, lines)


def _describe_rehearsal(name: str) -> str:
    job = ClusterJob.parse(name)
    degrees = {"replicas": job.replicas, "shards": job.shards, "stages": job.stages}
    degrees |= {"context": job.context, "tensor": job.tensor}
    return f"{name.partition('-')[0]}, " + " x ".join(f"{size:,} {axis}" for axis, size in degrees.items() if size > 1)


def _describe_pace_row(name: str) -> str:
    row = Row(name)
    return f"{row.job.title} ({ENTRIES[row.entry]}, {row.setup_title})"
