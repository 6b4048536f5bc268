"""Compare the step time, memory and loss of both contenders in one layout, with AdamW, over loopback.

Both runs start once, and then take turns while the other's processes are stopped. A step that a pause has interrupted
is not timed.
"""

from __future__ import annotations

import os
import statistics
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core.section import Section
from trainingkit_lab.bench.paired import shuffle_round
from trainingkit_lab.bench.suite.titan.processes import ClusterRecipe, Contender, PlainLoop
from trainingkit_lab.bench.suite.titan.workload import STORED_BATCHES, Inputs

OURS, PLAIN = "cluster", "plain"
LR, WARMUP_STEPS = 1e-3, 20
UNTIMED_STEPS = 3
"""The first step compiles, and the next two are profiled for their memory."""
STEPS_PER_TURN = 2


@dataclass(frozen=True)
class Layout:
    """The degrees of parallelism, and whether blocks are checkpointed."""

    shard: int = 1
    tensor: int = 1
    checkpointing: bool = False

    @property
    def ranks(self) -> int:
        """The number of processes."""
        return self.shard * self.tensor

    def recipe_settings(self, batch: int) -> dict[str, Any]:
        """Return the recipe's keys for this layout, with the plain loop's micro-batch, optimizer and precision."""
        return {
            "parallel.shard": self.shard,
            "parallel.tensor": self.tensor,
            "parallel.recompute": "full" if self.checkpointing else "none",
            "batch.size": batch // self.shard,
            "optimizer.kind": "adamw",
            "optimizer.lr": LR,
            "schedule.warmup_steps": WARMUP_STEPS,
            "precision.compute": "bf16",
            "run.compile": "on",
            "run.steps": STORED_BATCHES,
        }

    def job(self) -> dict[str, Any]:
        """Return the plain loop's settings."""
        return vars(self) | {"steps": STORED_BATCHES, "warmup_steps": WARMUP_STEPS, "lr": LR}


LAYOUTS = {
    "shard": Layout(shard=2),
    "tensor": Layout(tensor=2),
    "shard-tensor": Layout(shard=2, tensor=2, checkpointing=True),
}


class Timing(Section):
    """One contender's measurements in one layout.

    Attributes:
        step_s: The mean step time of each turn.
        losses: The mean training loss of all ranks in each step.
        tensor_bytes: The most memory that a worker's tensors take in a step. On a GPU, this is the device's.
        resident_bytes: The largest resident memory of a worker during the turns, which includes its libraries.
    """

    step_s: list[float]
    losses: list[float]
    tensor_bytes: int
    resident_bytes: int


def compare(inputs: Inputs, folder: Path, layout: Layout, rounds: int) -> dict[str, Timing]:
    """Run both contenders, with one turn each per round in a shuffled order."""
    settings = layout.recipe_settings(inputs.workload.batch)
    with (
        ClusterRecipe(inputs, folder / OURS, settings, layout.ranks, _probe_variables(folder / OURS)) as ours,
        PlainLoop(inputs, folder / PLAIN, layout.job(), layout.ranks, _probe_variables(folder / PLAIN)) as plain,
    ):
        contenders: dict[str, Contender] = {OURS: ours, PLAIN: plain}
        for contender in (plain, ours):
            contender.wait_until(lambda contender=contender: len(contender.steps()) >= UNTIMED_STEPS)
            contender.wait_until(lambda contender=contender: len(_tensor_peaks(contender)) == layout.ranks)
            contender.pause()
            for pid in contender.worker_pids():
                Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")  # This resets the peak.
        step_s: dict[str, list[float]] = {name: [] for name in contenders}
        for number in range(rounds):
            for name in shuffle_round(list(contenders), number, seed=0):
                step_s[name].append(_take_turn(contenders[name]))
        return {
            name: Timing(
                step_s=step_s[name],
                losses=_mean_losses(contender),
                tensor_bytes=max(_tensor_peaks(contender)),
                resident_bytes=max(map(_resident_peak, contender.worker_pids())),
            )
            for name, contender in contenders.items()
        }


def _take_turn(contender: Contender) -> float:
    """Return the time per step, from the end of the interrupted step, so that the work between steps counts too."""
    resumed_s = time.time()
    contender.resume()

    def step_ends() -> list[float]:
        return [step.ended_s for step in contender.steps() if step.ended_s > resumed_s]

    contender.wait_until(lambda: len(step_ends()) > STEPS_PER_TURN)
    contender.pause()
    ends = step_ends()
    return (ends[-1] - ends[0]) / (len(ends) - 1)


def _mean_losses(contender: Contender) -> list[float]:
    by_step = zip(*map(contender.steps, range(contender.ranks)), strict=False)  # A pause may find ranks a step apart.
    return [statistics.fmean(step.loss for step in ranks) for ranks in by_step]


def _tensor_peaks(contender: Contender) -> list[int]:
    return [int(text) for file in contender.folder.glob("*.bytes") if (text := file.read_text("ascii"))]


def _resident_peak(pid: int) -> int:
    return 1024 * int(Path(f"/proc/{pid}/status").read_text("ascii").partition("VmHWM:")[2].split()[0])


def _probe_variables(folder: Path) -> dict[str, str]:
    """Return the environment in which each worker writes the peak of its tensors to `folder`."""
    paths = [str(Path(__file__).with_name("probe")), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {"PYTHONPATH": os.pathsep.join(paths), "TITAN_MEMORY_FOLDER": str(folder)}
