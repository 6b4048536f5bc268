"""Record loss curves for `bench headline`, and find where they reach a target loss.

A benchmark supplies a worker function that builds a contender and passes it to `record_curve`. `train_on_loopback`
runs that function for its losses, which do not depend on timing, so other work may run meanwhile. `train_in_lab` runs
it on rate-limited links, and measures wall-clock time.

The steps to a target follow one rule for every contender: interpolate linearly to the first crossing, and round up to
the next exchange, because there is no global model between exchanges.
"""

from __future__ import annotations

import hashlib
import math
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from pydantic import Field, field_validator
from torch.multiprocessing.spawn import ProcessExitedException, ProcessRaisedException, start_processes

from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.network import Address
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.errors import ClusterError
from trainingkit.core.records import EvalRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section
from trainingkit.core.status import ProgressEstimator, ShowStatus
from trainingkit_lab.bench.rank import Rank, Replica
from trainingkit_lab.bench.stats import first_crossing
from trainingkit_lab.bench.workers import Call, Worker, prepare_call
from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.netlab.job import rank_variables
from trainingkit_lab.ports import reserved_port

TIMEOUT_S = 3600.0
"""The timeout of a collective. It is long because a busy machine may stall the run."""
RUN_FOLDER = "run"
"""The subfolder of a worker's folder to which `trainingkit train` writes its metrics."""
PRELOADED = [
    "trainingkit.trainer.trainer",
    "transformers.models.llama.modeling_llama",
    "transformers.models.gpt2.modeling_gpt2",
]
POLL_S = 1.0


class Run(Section):
    """One training run, which may have been stopped early."""

    losses: list[list[float]] = Field(description="[steps taken, validation loss], where it is finite")
    sent_bytes: float = Field(description="mean bytes per step that rank 0 reports sending")
    tokens: float = Field(default=0.0, description="mean tokens with a loss per step on rank 0, if the trainer ran")
    clock_s: list[float] = Field(default=[], description="by steps taken, the seconds from launch, with evaluations")
    seconds: float = Field(default=0.0, description="time spent in steps, possibly on a busy machine")
    proof: str = Field(default="", description="SHA-256 of all ranks' parameters at an early step, if requested")
    end: str = Field(default="", description="the same for the final parameters")

    @field_validator("losses", mode="before")
    @classmethod
    def _drop_nonfinite_losses(cls, losses: Any) -> Any:
        if not isinstance(losses, list) or not all(isinstance(point, list) for point in losses):
            return losses  # A damaged cache file fails the field's own validation.
        return [[step, loss] for step, loss in losses if isinstance(loss, (int, float)) and math.isfinite(loss)]

    @property
    def steps(self) -> int:
        """The number of steps taken."""
        return max(0, len(self.clock_s) - 1)

    @property
    def last_loss(self) -> float:
        """The last finite validation loss."""
        return self.losses[-1][1]

    @property
    def final_loss(self) -> float | None:
        """The loss after the last step, or None if the run has diverged or was stopped between evaluations."""
        return self.last_loss if self.losses and self.losses[-1][0] == self.steps else None

    def steps_to(self, target: float | None, period: int = 1) -> int | None:
        """Return the steps needed to reach `target`, rounded up to a multiple of `period`, or None if not reached."""
        crossing = None if target is None else first_crossing(self.losses, target)
        return None if crossing is None else min(period * max(1, math.ceil((crossing - 1e-9) / period)), self.steps)


def record_curve(
    rank: Rank,
    replica: Replica,
    worker: Worker,
    steps: int,
    proof_steps: int | None = None,
    target: float | None = None,
) -> Run:
    """Train for `steps` steps, and save the loss curve after each evaluation. Timestamps come from `time.time`.

    Args:
        proof_steps: Hash the parameters after this step and after the last one.
        target: End the run at the first evaluation with at most this loss.
    """
    clock_s, sent_bytes, seconds, digests = [], 0, 0.0, dict[str, str]()

    def run_so_far() -> Run:
        per_step = sent_bytes / max(1, replica.steps)
        return Run(losses=replica.losses, sent_bytes=per_step, clock_s=clock_s, seconds=seconds, tokens=0.0, **digests)

    for step in range(steps + 1):
        if step:
            began_s = time.monotonic()
            replica.step(rank.batch(replica))
            sent_bytes += replica.contender.finish()
            seconds += time.monotonic() - began_s
        if proof_steps is not None and step in (proof_steps, steps):
            # The ranks' parameters differ under local steps, so all of them count.
            of_ranks = "".join(all_gather_json(replica.digest(), rank.joined.group))
            digests["end"] = hashlib.sha256(of_ranks.encode()).hexdigest()
            digests.setdefault("proof", digests["end"])
        was_evaluated = rank.evaluate_if_due(replica, even_if_not_due=step == steps)
        clock_s.append(time.time())
        if was_evaluated:
            worker.save(run_so_far())
            if target is not None and replica.losses[-1][1] <= target:
                break
    replica.contender.close()
    return run_so_far()


def train_on_loopback[JobT](
    function: Callable[[JobT, Worker], Run | None], job: JobT, ranks: int, watch: Callable[[Run], None]
) -> Run:
    """Run a worker function on this host, and periodically pass the partial training run to `watch`.

    The ranks are forked from a process that has imported torch and transformers, which would otherwise take a third of
    a short curve's CPU time.

    Raises:
        ClusterError: If a rank fails.
    """
    multiprocessing.set_forkserver_preload([function.__module__, *PRELOADED])
    with reserved_port() as port, prepare_call(function, job) as call:
        address = Address("127.0.0.1", port)
        launched_s = time.time()
        workers: Any = start_processes(_run_rank, (call, job, ranks, address), ranks, False, start_method="forkserver")
        try:
            while not workers.join(POLL_S):
                watch(_read_run(call, launched_s))
        except (ProcessExitedException, ProcessRaisedException) as error:
            raise ClusterError(
                "A benchmark worker failed.", found=str(error), next_step="See its error above."
            ) from error
        finally:
            for process in workers.processes:
                process.kill()
                process.join()
        return _read_run(call, launched_s)


def train_in_lab[JobT](
    function: Callable[[JobT, Worker], Run | None],
    job: JobT,
    lab_spec: LabSpec,
    watch: Callable[[Run], None],
    *,
    target: float | None = None,
    limit_s: float = math.inf,
    deadline_s: float | None = None,
    env: Mapping[str, str] | None = None,
    arguments: Callable[[Path], Sequence[str]] | None = None,
) -> Run:
    """Train in one new process per emulated host. End the run early at the target loss or after `limit_s`.

    Args:
        arguments: Maps a run folder to the interpreter's arguments for `trainingkit train`, which replaces `function`.

    Raises:
        ClusterError: If the lab cannot be created, a rank fails, or `deadline_s` passes.
    """
    with prepare_call(function, job) as call, ThreadPoolExecutor(1) as pool, Lab(lab_spec) as lab:
        launched_s = time.time()
        argv = [sys.executable, *(arguments(call.files.path / RUN_FOLDER) if arguments else call.arguments)]
        ranks = pool.submit(lab.launch, argv, env=env, deadline_s=deadline_s)
        while True:
            has_ended = bool(wait([ranks], POLL_S).done)
            watch(run := _read_run(call, launched_s))
            if has_ended:
                ranks.result()
            if has_ended or run.steps_to(target) is not None or time.time() - launched_s > limit_s:
                return run


def show_progress(show: ShowStatus, part: str, steps: int, about: str = "") -> Callable[[Run], None]:
    """Return a `watch` function that displays a run's progress and latest loss."""
    pace = ProgressEstimator(show)
    return lambda run: pace(
        part, run.steps / steps, about + (f"loss {run.last_loss:.3f}" if run.losses else "starting")
    )


def _run_rank(rank: int, call: Call[Run | None], job: object, ranks: int, address: Address) -> None:
    os.environ.update(rank_variables(rank, ranks, *address), GLOO_SOCKET_IFNAME="lo")
    with open(os.devnull, "w", encoding="utf-8") as nowhere:
        os.dup2(nowhere.fileno(), 1)
    worker = Worker(call.files.path)
    run_and_exit(lambda: worker.save(call.function(job, worker)))


def _read_run(call: Call[Run | None], launched_s: float) -> Run:
    """Read the loss curve that rank 0 has written so far, with times relative to `launched_s`."""
    if (run := call.partial()) is not None:
        return run.model_copy(update={"clock_s": [time_s - launched_s for time_s in run.clock_s]})
    records, _ = read_records(RunFolder(call.files.path / RUN_FOLDER).metrics(0))
    timed = [record for record in records if isinstance(record, (StepRecord, EvalRecord))]
    ends = {record.step: record.time_s - launched_s for record in timed}
    losses = {record.step: record.metrics["loss"] for record in timed if isinstance(record, EvalRecord)}
    steps = [record for record in timed if isinstance(record, StepRecord)]
    return Run(
        losses=[[float(step), loss] for step, loss in losses.items()],
        sent_bytes=sum(record.wire_bytes for record in steps) / max(1, len(steps)),
        tokens=sum(record.tokens for record in steps) / max(1, len(steps)),
        clock_s=[ends[step] for step in sorted(ends)],
    )
