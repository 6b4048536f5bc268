"""Lead one rank of a job through the phases of a rehearsal, and count what it does in each.

The rank runs the `train` command. Wrappers around `Kit.step` and `Checkpointer.save` mark the phases. A callback could
do that too, but the trainer takes other paths when it has one.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import socket
import sys
from collections.abc import Callable
from typing import Any

import psutil
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from trainingkit.cluster import machine
from trainingkit.compat.parallel import local_shard
from trainingkit.core import exitcodes
from trainingkit.core.directio import DirectWriter
from trainingkit.parallel.context import check as context_check
from trainingkit.parallel.local_shards import LocalShards
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loop import step as step_engine
from trainingkit_lab.bench.suite.scale.rehearsal.job import (
    FIRST_SAVE,
    FIRST_STEPS,
    RESUME,
    SAVE,
    START,
    STEP,
    STOP,
    ClusterJob,
    Counts,
)
from trainingkit_lab.bench.suite.scale.rehearsal.meter import UNREPORTED, Meter
from trainingkit_lab.bench.suite.scale.rehearsal.operators import HollowTensors
from trainingkit_lab.bench.suite.scale.rehearsal.peer_files import PeerFiles
from trainingkit_lab.bench.suite.scale.rehearsal.peers import Peers, Pipe
from trainingkit_lab.bench.suite.scale.rehearsal.sparse_files import use_sparse_files

HOST_BYTES = 2 << 40
TIMED = {STEP: "timed_step", SAVE: "timed_save"}
"""These phases are repeated without counting calls, which would distort their short times."""
STEP_PHASES = (FIRST_STEPS, FIRST_STEPS, STEP, TIMED[STEP], UNREPORTED, STOP)
"""The phase of each step of a new run."""
SAVE_AFTER = {1: FIRST_SAVE, 2: SAVE, 5: TIMED[SAVE]}


class RehearsalFailed(Exception):
    """The trainer has not done what the rehearsal asked of it."""


class RehearsedRank:
    """One rank of one `srun` step. It patches this process for good.

    Args:
        is_resume: Whether the job has been preempted before. It then ends after one step.
        finish: Receives the counts, and ends the process.
    """

    def __init__(self, job: ClusterJob, rank: int, *, is_resume: bool, finish: Callable[[Counts], None]) -> None:
        self.meter = Meter()
        self._job = job
        self._rank = rank
        self._is_resume = is_resume
        self._finish = finish
        self._files: PeerFiles | None = None
        self._steps = 0
        self._own_bytes: dict[str, float] = {}

    def run(self, pipe: Pipe | None) -> None:
        """Train. `pipe` leads to the other running rank, and is None in a real job."""
        os.environ.update(self._job.slurm_variables(self._rank))
        self._emulate_host()
        self._exclude_model()
        self._mark_phases()
        if pipe is not None:
            self._files = PeerFiles(self._job, self._rank, pipe, self.meter)
            self._files.install()
            use_sparse_files(self.meter)
            context_check.is_close = lambda *_: True  # The results that it compares have no values here.
        self.meter.install()
        if pipe is not None:
            peers = Peers(self._job, self._rank, pipe, self.meter)
            peers.install()
            HollowTensors(self.meter, peers.run_collective).install()
        sys.argv = ["trainingkit", *self._job.command()]
        self.meter.begin(RESUME if self._is_resume else START)
        try:
            runpy.run_module("trainingkit", run_name="__main__")
        except SystemExit as end:
            if end.code != exitcodes.PREEMPTED or self._is_resume:
                raise RehearsalFailed(f"The command exited with {end.code} after {self._steps} steps.") from None
        self._report()

    def _emulate_host(self) -> None:
        """Report the name and the memory of a cluster's host, so that nothing is adapted to this machine's."""
        memory = psutil.virtual_memory()._replace(total=HOST_BYTES, available=HOST_BYTES)
        psutil.virtual_memory = lambda: memory
        machine.list_cgroup_folders = lambda *_, **__: iter(())
        socket.gethostname = lambda: self._job.host_name(self._rank)

    def _exclude_model(self) -> None:
        """Exclude the work on the model's tensors: passes with their hooks, clipping, updating, freeing and writing."""
        excluded = self.meter.excluded
        self.meter.exclude_calls_of(nn.Module, "__call__")
        self.meter.exclude_calls_of(torch.autograd, "backward")
        self.meter.exclude_calls_of(ParallelModel, "norm")
        self.meter.exclude_calls_of(nn.utils, "clip_grads_with_norm_")
        # Freeing a hollow gradient takes a system call, which a GPU's caching allocator would not make.
        self.meter.exclude_calls_of(LocalShards, "clear_model_gradients")
        self.meter.exclude_calls_of(step_engine, "clear_gradients")
        self.meter.exclude_calls_of(DirectWriter, "write")
        register_optimizer_step_pre_hook(lambda *_: excluded.__enter__())
        register_optimizer_step_post_hook(lambda *_: excluded.__exit__())

    def _mark_phases(self) -> None:
        step = Kit.step
        save = Checkpointer.save

        def marked_step(kit: Kit, *args: Any, **kwargs: Any) -> float:
            self._before_step(kit)
            loss = step(kit, *args, **kwargs)
            if self._is_resume:
                kit.loop.runtime.collectives.barrier()  # Rank 0 serves the store until all ranks are done.
                self._report()
            return loss

        def marked_save(checkpointer: Checkpointer, *args: Any, **kwargs: Any) -> None:
            self._begin(SAVE_AFTER.get(self._steps, STOP))
            save(checkpointer, *args, **kwargs)
            checkpointer.wait()  # The writer thread's work belongs to this phase.

        Kit.step = marked_step  # pyright: ignore[reportAttributeAccessIssue]
        Checkpointer.save = marked_save  # pyright: ignore[reportAttributeAccessIssue]

    def _before_step(self, kit: Kit) -> None:
        self.meter.begin(UNREPORTED)
        self._steps += 1
        if self._is_resume:
            if kit.step_number != self._job.history + len(STEP_PHASES):
                raise RehearsalFailed(f"The run resumed from step {kit.step_number}, and not where it had stopped.")
            return
        if self._steps == 2:
            self._add_history(kit)
            self._own_bytes = _measure_own_bytes(kit)
        if self._steps in SAVE_AFTER:
            kit.request_save()
        phase = STEP_PHASES[self._steps - 1]
        if phase == STOP:
            if self._files is not None:
                self._files.write_outcomes(kit.session.run, kit.step_number + 1)
            signal.raise_signal(signal.SIGUSR1)
        self._begin(phase)

    def _begin(self, phase: str) -> None:
        self.meter.begin(phase, counts_calls=phase not in TIMED.values())

    def _add_history(self, kit: Kit) -> None:
        """Repeat the record of the first step, and advance the run as if it had taken those steps."""
        path = kit.session.run.metrics(self._rank)
        rows = map(json.loads, path.read_text(encoding="utf-8").splitlines())
        before, after = json.dumps(next(row for row in rows if row["kind"] == "step")).split('"step": 1,')
        with path.open("a", encoding="utf-8") as file:
            file.writelines(f'{before}"step": {2 + number},{after}\n' for number in range(self._job.history))
        kit.loop.state.step += self._job.history
        if self._files is not None:
            self._files.link_records(kit.session.run)

    def _report(self) -> None:
        self.meter.begin(UNREPORTED, counts_calls=False)
        counts = self.meter.counts
        del counts[UNREPORTED]
        if not self._is_resume:
            for phase, timed in TIMED.items():
                counts[phase]["cpu_s"] = counts.pop(timed)["cpu_s"]
            counts[START] |= self._own_bytes
        self._finish(counts)


def _measure_own_bytes(kit: Kit) -> dict[str, float]:
    """Return the bytes of this rank's weights and optimizer state, without and with its gradients."""
    weights = sum(local_shard(each).nbytes for group in kit.optimizer.param_groups for each in group["params"])
    states = [each for state in kit.optimizer.state.values() for each in state.values() if torch.is_tensor(each)]
    saved = weights + sum(local_shard(each).nbytes for each in states)
    return {"saved_bytes": saved, "shard_bytes": saved + weights}
