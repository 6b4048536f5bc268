"""One rank of a rival in the lab: `python -m trainingkit.bench.headline.worker FOLDER train|time LAUNCHED_S`.

The folder's spec is a list of jobs of one case. `train` runs the first to its end, and `time` samples steps of each.
"""

from __future__ import annotations

import json
import math
import sys
import time
from pathlib import Path

import torch.distributed as dist

from trainingkit.bench.contenders import dense_ring_bytes
from trainingkit.bench.headline.measurements import FAST, LINKS, StepTimes, transfer_s
from trainingkit.bench.headline.spec import Job
from trainingkit.bench.headline.stock_rank import ALONE, StockRank
from trainingkit.bench.rank import Replica
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder

DENSE_ELEMENT_BYTES = {"plain": 4, "ddp": 2, "local-sgd": 2}
LONGEST_EXCHANGE_S = 3.0
"""An exchange whose bytes alone take longer is not run. Its time is bounded from below instead."""
WARM_STEPS = 2
TURNS = 2
SHORTEST_TURN_S = 0.7


def time_jobs(rank: StockRank, jobs: list[Job], folder: JobFolder, launched_s: float) -> None:
    """Time each job on all links, and save the list of results so far. All ranks must call this."""
    first = rank.build(_make_one_host_job(jobs[0]))
    ready_s = time.time()
    rank.evaluate_if_due(first, even_if_not_due=True)
    shared = {"start_s": ready_s - launched_s, "eval_s": time.time() - ready_s}
    ring_elements = dense_ring_bytes(first.model, rank.world_size, element_bytes=1)
    del first
    results = []
    for job in jobs:
        results.append(check(StepTimes, shared | _time_job(rank, job, ring_elements, folder)).model_dump())
        if rank.joined.rank == 0:
            folder.keep(json.dumps(results))
            folder.report(done=len(results), of=len(jobs))


def _time_job(rank: StockRank, job: Job, ring_elements: int, folder: JobFolder) -> dict[str, object]:
    method, period = job.trial.method, job.trial.period
    dense_bytes = DENSE_ELEMENT_BYTES.get(method, 0) * ring_elements
    wire_s = {link: transfer_s(dense_bytes, link) for link in LINKS}
    bounded = [link for link in LINKS if wire_s[link] > LONGEST_EXCHANGE_S]
    step_s, sent_bytes, extra_bytes = {}, dense_bytes / period, 0.0
    if bounded or method == ALONE:
        compute_s = _step_s(rank, _build_and_warm_up(rank, _make_one_host_job(job)))
        # DDP can overlap its exchange with backward, whereas a round of local SGD follows the steps.
        step_s = {link: compute_s + s / period if period > 1 else max(compute_s, s) for link, s in wire_s.items()}
    if method != ALONE and FAST not in bounded:
        rank.set_links(folder, FAST)
        entrant = _build_and_warm_up(rank, job)
        first_bytes = entrant.reported_bytes
        for link in (link for link in reversed(LINKS) if link not in bounded):
            rank.set_links(folder, link)
            step_s[link] = _step_s(rank, entrant)
        sent_bytes = entrant.reported_bytes
        extra_bytes = WARM_STEPS * max(0.0, first_bytes - sent_bytes)
        entrant.contender.close()
    return {"step_s": step_s, "sent_bytes": sent_bytes, "extra_bytes": extra_bytes, "bounded": bounded}


def _make_one_host_job(job: Job) -> Job:
    return Job(case=job.case, trial=job.trial.with_settings(method=ALONE, every=1))


def _build_and_warm_up(rank: StockRank, job: Job) -> Replica:
    entrant = rank.build(job)
    if entrant.contender.period == 1:
        rank.turn(entrant, WARM_STEPS)
    return entrant


def _step_s(rank: StockRank, entrant: Replica) -> float:
    """Return the step time of the fastest turn, which favors the rival."""
    period = entrant.contender.period
    turns = [rank.turn(entrant, period).seconds]
    steps = period * math.ceil(SHORTEST_TURN_S / (period * turns[0]))
    if steps > period:
        turns.clear()
    turns += [rank.turn(entrant, steps).seconds for _ in range(TURNS - len(turns))]
    return min(turns)


def main(path: str, mode: str, launched: str) -> None:
    """Work as one rank. Rank 0 writes its measurements to the folder."""
    folder = JobFolder(Path(path))
    jobs = [check(Job, each) for each in json.loads(folder.spec.read_text(encoding="utf-8"))]
    rank = StockRank(jobs[0])
    if mode == "train":
        rank.train(jobs[0], folder, float(launched))
    else:
        time_jobs(rank, jobs, folder, float(launched))
    dist.barrier()


if __name__ == "__main__":
    run_and_exit(lambda: main(*sys.argv[1:]))
