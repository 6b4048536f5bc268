"""Compare equal and speed-proportional pipeline stages on two workers with a speed ratio of 2:1.

The first run measures the speeds with `balance = "auto"`, and the second is partitioned accordingly. Both then
alternate in the same processes. Each worker is `python -m trainingkit.bench.balance.stages FOLDER`.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from pydantic import Field

from trainingkit.bench.jobs import run_here
from trainingkit.bench.parallel.spec import recipe_for
from trainingkit.bench.parallel.steps import Loop
from trainingkit.bench.result import Result, make_check
from trainingkit.bench.stats import median_interval
from trainingkit.cluster.cpucap import capped
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core import decisions
from trainingkit.core.records import StartRecord, StepRecord, read_records
from trainingkit.core.section import Section, check
from trainingkit.core.status import Pace, Show, ignore
from trainingkit.launch.jobfolder import JobFolder, job_folder
from trainingkit.parallel.stage_partition import StagePartition
from trainingkit.trainer.balance.stages import SPEEDS_CHOICE

SPEEDS = (2.0, 1.0)
MOST_OF_A_CORE = 0.9
MODEL = {"layers": 12, "hidden": 128, "feed_forward": 352, "heads": 4, "kv_heads": 4}
SEQ = 128
MICRO_BATCHES = 8
"""Micro-batches per step. Each holds one sample."""
MOST_MEASURING = 40
"""The maximum number of steps for measuring the workers' speeds."""
ROUNDS = 7
NOTE = (
    "2:1 stages: two workers form a pipeline. Equal uses the default partition of blocks; balanced partitions them "
    "by the speeds measured in the first run. The ideal assumes no pipeline bubble, so it cannot be reached."
)


class StageSpec(Section):
    """Settings passed to the workers."""

    cores: float = Field(gt=0, description="CPU cores shared by both workers")

    def cap(self, rank: int) -> float:
        """Return a worker's CPU limit. Workers are single-threaded, so it stays below one core."""
        return min(self.cores / sum(SPEEDS), MOST_OF_A_CORE / max(SPEEDS)) * SPEEDS[rank]


@dataclass
class Found:
    """The measurements of both pipeline partitions.

    Args:
        cuts: Blocks per stage in the equal and in the balanced partition.
        equal_s, balanced_s: The step time in each round.
        own_s: Each worker's compute time per step in the equal partition.
    """

    cuts: list[dict[str, Any]]
    equal_s: list[float] = field(default_factory=list)
    balanced_s: list[float] = field(default_factory=list)
    own_s: list[float] = field(default_factory=list)


def with_stages(result: Result, *, cores: float, show: Show = ignore) -> Result:
    """Run the pipeline measurement and add it to the load-balancing result.

    Raises:
        ClusterError: workers cannot be capped here, or one failed.
    """
    spec = StageSpec(cores=cores)
    with job_folder(spec.model_dump_json()) as folder:
        run_here(__name__, folder, workers=len(SPEEDS), on_report=Pace(show))
        return add_to(result, Found(**json.loads(folder.measured.read_text(encoding="utf-8"))))


def add_to(result: Result, found: Found) -> Result:
    """Add the pipeline's check and row to a result."""
    name = ":".join(f"{speed:g}" for speed in SPEEDS) + " stages"
    ratios = [equal / balanced for equal, balanced in zip(found.equal_s, found.balanced_s, strict=True)]
    equal, balanced = (StagePartition.from_table(table) for table in found.cuts)
    alone = equal.speeds(found.own_s, [0, 1])
    row = {
        "speeds": name,
        "ideal_per_s": round(MICRO_BATCHES * sum(alone) / sum(equal.work), 3),
        "equal_per_s": round(MICRO_BATCHES / statistics.median(found.equal_s), 3),
        "balanced_per_s": round(MICRO_BATCHES / statistics.median(found.balanced_s), 3),
        "shares": f"{balanced} blocks, equal {equal}",
        "rounds": len(ratios),
    }
    claim = make_check(f"vs_equal_cut@{name}", median_interval(ratios), ">= 1.2")
    more = {"checks": [*result.checks, claim], "rows": [*result.rows, row], "notes": [*result.notes, NOTE]}
    return result.model_copy(update=more)


def measure(spec: StageSpec, folder: JobFolder) -> None:
    """Time both partitions on one rank. Rank 0 saves the measurements."""
    os.environ["XDG_CACHE_HOME"] = str(folder.path / "cache")  # real runs should not begin with speeds from here
    equal = _loop(folder, "equal", "auto")
    session = equal.kit.session
    rank, group = session.rank, session.group
    assert group is not None
    with capped(os.getpid(), spec.cap(rank)):
        speeds: list[float] = []
        for step in range(MOST_MEASURING):
            if rank == 0:
                folder.report(part="measuring stage speeds", done=step / MOST_MEASURING)
            equal.step()
            rows = decisions.read(session.run.decisions)
            speeds = next((row["value"] for row in rows if row.get("choice") == SPEEDS_CHOICE), [])
            if max_over_ranks(group, float(bool(speeds)))[0]:
                break
        speeds = [
            speed or 1.0 for speed in max_over_ranks(group, *(speeds or [0.0] * len(SPEEDS)))
        ]  # rank 0 has read them
        balanced = _loop(folder, "balanced", json.dumps(speeds))
        balanced.step()
        found = Found([_cut(equal), _cut(balanced)])
        for count in range(ROUNDS):
            if rank == 0:
                folder.report(part="timing pipeline stages", done=count / ROUNDS)
            turns = [(equal, found.equal_s), (balanced, found.balanced_s)]
            for loop, seconds in turns if count % 2 else turns[::-1]:
                seconds.append(loop.turn(group))
        found.own_s = [max_over_ranks(group, _own_s(equal) if each == rank else 0.0)[0] for each in range(len(SPEEDS))]
    if rank == 0:
        folder.keep(json.dumps(asdict(found)))


def _loop(folder: JobFolder, name: str, balance: str) -> Loop:
    settings = {"parallel.pipeline": len(SPEEDS), "parallel.micro_batches": MICRO_BATCHES, "batch.size": MICRO_BATCHES}
    return Loop(recipe_for(folder.path, name, {**settings, "balance": balance}, model=MODEL, seq=SEQ))


def _cut(loop: Loop) -> dict[str, Any]:
    records, _ = read_records(loop.kit.session.run.metrics(loop.kit.session.rank))
    stages = next(record.stages for record in records if isinstance(record, StartRecord))
    return {name: value for name, value in stages.items() if name != "place"}


def _own_s(loop: Loop) -> float:
    records, _ = read_records(loop.kit.session.run.metrics(loop.kit.session.rank))
    steps = [record for record in records if isinstance(record, StepRecord)][-ROUNDS:]
    return statistics.median(step.phases["forward"] + step.phases["backward"] for step in steps)


def main(folder: Path) -> None:
    """Run one worker."""
    job = JobFolder(folder)
    measure(check(StageSpec, json.loads(job.spec.read_text(encoding="utf-8"))), job)


if __name__ == "__main__":
    run_and_exit(lambda: main(Path(sys.argv[1])))
