"""The rows and checks of the rehearsal in `bench scale`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from trainingkit_lab.bench.result import Check, make_check
from trainingkit_lab.bench.suite.scale.rehearsal.job import FIRST_SAVE, RESUME, SAVE, START, STEP, STOP, Counts

BUDGETED_JOB = "70B-1024"
BUDGETS = {
    "memory_gb": (8.0, "GB"),
    "resume_read": (2.2, "ratio"),
    "start_s": (30.0, "s"),
    "resume_s": (30.0, "s"),
    "save_s": (1.0, "s"),
    "step_s": (0.02, "s"),
}
"""The upper limit and the unit of each column that is checked for `BUDGETED_JOB`."""
NOTES = [
    "The times of a rehearsal are CPU seconds without imports, the model's operators, and moving tensor data.",
    "memory_gb is the peak host memory beyond the rank's weights, gradients and optimizer state. resume_read is the "
    "bytes that a resume reads, divided by own_gb, the rank's weights and optimizer state.",
    "upload_requests and resume_requests are the S3 requests of the whole job for one snapshot in a bucket.",
]


def host_memory_bytes(counts: Counts) -> float:
    """Return a rank's peak memory beyond its own shards.

    The tensors of a step, such as activations and gathered weights, would be on the GPU, and are left out.
    """
    resident = max(phase["memory_bytes"] for phase in counts.values())
    tensors = max(counts[phase].get("tensor_bytes", 0) for phase in (START, FIRST_SAVE, SAVE, RESUME))
    return resident + max(0, tensors - counts[START]["shard_bytes"])


def make_rows(jobs: Mapping[str, Mapping[str, Counts]]) -> list[dict[str, Any]]:
    """Return a row for each rank of each job."""
    return [
        {"run": job, "rank": int(rank), **summarize_rank(counts)}
        for job, ranks in jobs.items()
        for rank, counts in ranks.items()
    ]


def check_budgets(row: Mapping[str, Any]) -> list[Check]:
    """Return the checks of a row. Only `BUDGETED_JOB` has any."""
    return [
        make_check(f"{name}@{row['run']}/{row['rank']}", row[name], f"<= {limit:g}", unit=unit, bounds="one run")
        for name, (limit, unit) in BUDGETS.items()
        if row["run"] == BUDGETED_JOB
    ]


def summarize_rank(counts: Counts) -> dict[str, Any]:
    """Return the main figures of one rank."""
    return {
        "own_gb": counts[START]["saved_bytes"] / 1e9,
        "memory_gb": host_memory_bytes(counts) / 1e9,
        "resume_read": counts[RESUME]["read_bytes"] / counts[START]["saved_bytes"],
        **{f"{phase}_s": counts[phase]["cpu_s"] for phase in (START, STEP, FIRST_SAVE, SAVE, STOP, RESUME)},
        "sockets": round(max(phase["sockets"] for phase in counts.values())),
        "store_calls": round(counts[START]["store_calls"]),
        "upload_requests": counts[SAVE].get("bucket_requests"),
        "resume_requests": counts[RESUME].get("bucket_requests"),
    }
