"""One rank of a `Trial`: `python -m trainingkit.bench.quality.worker FOLDER`.

The loop is a user's DDP script with one call of `compress`. All contenders use fused AdamW at a constant rate and bf16
autocast. The validation loss is computed without autocast.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn import functional as F
from torch.optim import Optimizer

from trainingkit.api import compress
from trainingkit.bench.contenders import POWERSGD_DENSE_STEPS, data_parallel
from trainingkit.bench.quality.trial import LEARNING_RATES, START_STEPS, Outcome, Trial, powersgd_rank
from trainingkit.bench.quality.workload import BATCH_ROWS, Workload, load_workload
from trainingkit.bench.result import known
from trainingkit.cluster.allocator import keep_all_freed_memory
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.rendezvous import join, leave
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.errors import ClusterError
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.sync.contract import Sync
from trainingkit.sync.section import NO_CODEC

TIMEOUT_S = 600.0
ONE_BUCKET_MB = 1 << 20
"""PowerSGD's hook aborts on Gloo with several buckets (`bench.contenders.powersgd`)."""


def main(folder: Path) -> None:
    """Run the trial that the job folder describes, and leave its outcome there."""
    from transformers.utils import logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    keep_all_freed_memory()
    torch.set_float32_matmul_precision("medium")  # selects oneDNN, which is twice as fast as MKL on AMD CPUs
    job = JobFolder(folder)
    trial = check(Trial, json.loads(job.spec.read_text(encoding="utf-8")))
    joined = join(find_place(), join_s=TIMEOUT_S, timeout_s=TIMEOUT_S)
    if joined is None:
        raise ClusterError(
            "The benchmark worker needs a launcher.", field="RANK", next_step="trainingkit bench quality"
        )
    try:
        outcome = _train(trial, load_workload(trial, dist.get_rank()), joined.group, job)
        if dist.get_rank() == 0:
            job.keep(outcome.model_dump_json())
    finally:
        leave()


def _train(trial: Trial, work: Workload, group: dist.ProcessGroup, job: JobFolder) -> Outcome:
    first_loss = _validation_loss(work, group) if trial.contender == NO_CODEC else None
    parameters = [parameter for parameter in work.model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=LEARNING_RATES[trial.task], fused=True)
    model, sync = _wrap(work.model, trial.contender, optimizer, group)
    at_start = after_start = _written_bytes(group)
    started_s = time.process_time()
    for step, batch in enumerate(work.batches, 1):
        optimizer.zero_grad()
        with torch.autocast("cpu", dtype=torch.bfloat16):
            loss = _summed_loss(model, batch) / batch[:, 1:].numel()
        loss.backward()
        optimizer.step()
        if step == START_STEPS:
            after_start, started_s = _written_bytes(group), time.process_time()
        if dist.get_rank() == 0:
            job.report(step=step)
    if sync is not None:
        sync.settle()
    cpu_s = (time.process_time() - started_s) / (trial.steps - START_STEPS)
    later_bytes = _written_bytes(group) - after_start
    return Outcome(
        first_loss=first_loss,
        loss=_validation_loss(work, group),
        start_bytes=after_start - at_start,
        later_bytes=later_bytes,
        cpu_s=cpu_s,
    )


def _wrap(
    model: nn.Module, contender: str, optimizer: Optimizer, group: dist.ProcessGroup
) -> tuple[nn.Module, Sync | None]:
    rank = powersgd_rank(contender)
    if rank is not None:
        ddp = data_parallel(model, group, bucket_cap_mb=ONE_BUCKET_MB, gradient_as_bucket_view=True)
        state = PowerSGDState(group, matrix_approximation_rank=rank, start_powerSGD_iter=POWERSGD_DENSE_STEPS)
        ddp.register_comm_hook(state, powerSGD_hook)
        return ddp, None
    ddp = data_parallel(model, group, gradient_as_bucket_view=True)
    return ddp, None if contender == NO_CODEC else compress(ddp, contender, optimizer=optimizer, timeout_s=TIMEOUT_S)


def _summed_loss(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    logits = model(input_ids=batch[:, :-1], use_cache=False).logits
    return F.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten(), reduction="sum")


@torch.no_grad()
def _validation_loss(work: Workload, group: dist.ProcessGroup) -> float | None:
    totals = torch.tensor([0.0, work.validation[:, 1:].numel()], dtype=torch.float64)
    for start in range(0, len(work.validation), 4 * BATCH_ROWS):
        totals[0] += _summed_loss(work.model, work.validation[start : start + 4 * BATCH_ROWS])
    dist.all_reduce(totals, group=group)
    return known(float(totals[0] / totals[1]))


def _written_bytes(group: dist.ProcessGroup) -> float:
    """Return the kernel's count of the bytes that a rank has written, averaged over the ranks.

    It includes everything that Gloo writes to its sockets, but no TCP/IP headers; see proc_pid_io(5).
    """
    dist.barrier(group)
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text(encoding="ascii").splitlines())
    written = torch.tensor(float(counters["wchar"]), dtype=torch.float64)
    dist.all_reduce(written, group=group)
    return float(written) / dist.get_world_size(group)


if __name__ == "__main__":
    run_and_exit(lambda: main(Path(sys.argv[1])))
