"""Start the contenders of `bench titan` on this host, read their steps, and pause them between turns."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

import psutil

from trainingkit.cluster.allocator import MAX_MMAP_THRESHOLD, MIN_RETURNED_BYTES
from trainingkit.core.errors import ClusterError
from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit_lab.bench.launcher import TRAININGKIT
from trainingkit_lab.bench.suite.titan.workload import Inputs
from trainingkit_lab.bench.workers import run_records
from trainingkit_lab.netlab.job import rank_variables
from trainingkit_lab.ports import reserved_port

POLL_S = 0.1
ONE_THREAD = {"OMP_NUM_THREADS": "1"}
# The plain loop gets the settings of glibc that TrainingKit chooses, so that page faults and idle heap count alike.
WHOLE_ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": str(MAX_MMAP_THRESHOLD), "MALLOC_TRIM_THRESHOLD_": str(1 << 40)}
SPLIT_ALLOCATOR = dict.fromkeys(WHOLE_ALLOCATOR, str(MIN_RETURNED_BYTES))


class Step(NamedTuple):
    """One rank's loss in a step, and the Unix times at which the step began and ended."""

    began_s: float
    loss: float
    ended_s: float


def plain_steps(folder: Path, rank: int = 0) -> list[Step]:
    """Return the steps that a rank of the plain loop has finished."""
    log = folder / f"rank-{rank}.jsonl"
    lines = log.read_text(encoding="utf-8").split("\n")[:-1] if log.exists() else []
    return [Step(**json.loads(line)) for line in lines]


def recipe_steps(folder: Path, rank: int = 0) -> list[Step]:
    """Return the steps that a rank of a recipe has finished."""
    records = run_records(RunFolder(folder), StepRecord, rank)
    return [Step(each.time_s - each.step_s, each.loss or float("nan"), each.time_s) for each in records]


class Contender:
    """The processes of one training run, which are killed when its context ends.

    Args:
        folder: Receives the output.
    """

    def __init__(self, folder: Path, ranks: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.ranks = ranks
        self._started: list[subprocess.Popen[bytes]] = []
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._apply(psutil.Process.kill)
        for process in self._started:
            process.wait()
        self._stack.close()

    def steps(self, rank: int = 0) -> list[Step]:
        """Return the steps that a rank has finished."""
        raise NotImplementedError

    def worker_pids(self) -> list[int]:
        """Return the process of each rank."""
        raise NotImplementedError

    def pause(self) -> None:
        """Stop all processes, so that another contender has the machine."""
        self._apply(psutil.Process.suspend)

    def resume(self) -> None:
        """Continue after `pause`."""
        self._apply(psutil.Process.resume)

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Poll `condition`. Raise ClusterError if a process fails, or all end, before it holds."""
        while True:
            codes = [process.poll() for process in self._started]
            if condition():
                return
            if any(codes) or None not in codes:
                lines = (self.folder / "output.log").read_text(encoding="utf-8", errors="replace").splitlines()
                raise ClusterError(
                    "A run of the benchmark failed. Its last output:\n" + "\n".join(lines[-25:]),
                    field=self.folder.name,
                    found=f"exit codes {codes}",
                    next_step="Fix the cause, and run the command again.",
                )
            time.sleep(POLL_S)

    def _start(self, argv: Sequence[str], env: Mapping[str, str]) -> None:
        with (self.folder / "output.log").open("ab") as log:
            env = {**os.environ, **ONE_THREAD, **env}
            self._started.append(subprocess.Popen(argv, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log))

    def _apply(self, action: Callable[[psutil.Process], object]) -> None:
        roots = [psutil.Process(process.pid) for process in self._started if process.poll() is None]
        for process in [*roots, *(child for root in roots for child in root.children(recursive=True))]:
            with contextlib.suppress(psutil.NoSuchProcess):
                action(process)


class PlainLoop(Contender):
    """A run of `plain_loop.py`. `settings` are fields of its `Job`."""

    def __init__(
        self, inputs: Inputs, folder: Path, settings: Mapping[str, Any], ranks: int, env: Mapping[str, str]
    ) -> None:
        super().__init__(folder, ranks)
        arguments = inputs.write_job(folder, settings)
        port = self._stack.enter_context(reserved_port())
        allocator = SPLIT_ALLOCATOR if ranks > 1 else WHOLE_ALLOCATOR
        for rank in range(ranks):
            variables = rank_variables(rank, ranks, "127.0.0.1", port, given=ONE_THREAD)
            self._start([sys.executable, *arguments], variables | allocator | {"GLOO_SOCKET_IFNAME": "lo", **env})

    def steps(self, rank: int = 0) -> list[Step]:
        """Return the steps that a rank has finished."""
        return plain_steps(self.folder, rank)

    def worker_pids(self) -> list[int]:
        """Return the process of each rank."""
        return [process.pid for process in self._started]

    def validation_loss(self) -> float:
        """Wait for the end of a run that evaluates, and return its loss."""
        self.wait_until(lambda: all(process.poll() == 0 for process in self._started))
        return json.loads((self.folder / "validation.json").read_text(encoding="utf-8"))


class ClusterRecipe(Contender):
    """A run of `trainingkit train cluster`. `settings` are keys of the recipe."""

    def __init__(
        self, inputs: Inputs, folder: Path, settings: Mapping[str, Any], ranks: int, env: Mapping[str, str]
    ) -> None:
        super().__init__(folder, ranks)
        self._run = RunFolder(folder / "run")
        arguments = inputs.recipe_arguments({**settings, "run.folder": str(self._run.root)})
        self._start([*TRAININGKIT, "train", *arguments, "--workers", str(ranks)], env)

    def steps(self, rank: int = 0) -> list[Step]:
        """Return the steps that a rank has finished."""
        return recipe_steps(self._run.root, rank)

    def worker_pids(self) -> list[int]:
        """Return the process of each rank."""
        return [run_records(self._run, StartRecord, rank)[-1].pid for rank in range(self.ranks)]
