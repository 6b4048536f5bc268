"""The worker of the memory benchmark: `python -m trainingkit.bench.memory.worker FOLDER`.

Workers either predict or train one recipe each, or train one recipe together under a budget. Peak memory covers the
whole process. With a budget, steps with and without activation checkpointing are then timed alternately.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch

from trainingkit.bench.memory.recipes import WHOLE_RUNS, make_recipe, result_file_name
from trainingkit.bench.training import Training
from trainingkit.cluster.peak_memory import lifetime_peak_bytes, process_bytes
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.errors import StepError
from trainingkit.core.files import write_atomic
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.parallel.blocks import count_parameters
from trainingkit.trainer.callbacks.base import Callback, StepMetrics
from trainingkit.trainer.memory.budget import MemoryBudget
from trainingkit.trainer.memory.predict import predict
from trainingkit.trainer.session.session import open_session
from trainingkit.trainer.trainer import Trainer

CPU = torch.device("cpu")
STEPS, BUDGET_STEPS = 5, 6


def main(path: Path) -> None:
    """Run one worker and save its measurements."""
    folder = JobFolder(path)
    spec = json.loads(folder.spec.read_text(encoding="utf-8"))
    rank = find_place().rank
    torch.set_num_threads(1)
    if "recipes" not in spec:
        measured = _measure_training(spec["recipe"], path, budget=spec["budget"], rounds=spec["rounds"])
        write_atomic(path / result_file_name(rank), json.dumps(measured))
        return
    for name in ("RANK", "WORLD_SIZE"):  # Each worker trains alone, not as a rank of the job.
        os.environ.pop(name, None)
    rank_folder = path / str(rank)
    rank_folder.mkdir()
    measure = _predict_peak if spec["predict"] else _measure_training
    write_atomic(path / result_file_name(rank), json.dumps(measure(spec["recipes"][rank], rank_folder)))


def _predict_peak(name: str, path: Path) -> dict[str, Any]:
    began_s = time.perf_counter()
    recipe = make_recipe(name, path)
    prediction = predict(recipe, ranks=recipe.workers, device=CPU)
    return {
        "peak": prediction.peak,
        "parts": dict(prediction.parts),
        "how": prediction.how,
        "s": time.perf_counter() - began_s,
    }


def _measure_training(name: str, path: Path, *, budget: int | None = None, rounds: int = 0) -> dict[str, Any]:
    """Train and return peak memory above the level after imports. With a budget, also return step times."""
    begin = process_bytes()["VmRSS"]
    more = () if budget is None else (f"memory.budget='{begin + budget}B'",)
    recipe = make_recipe(name, path, more)
    run = RunFolder(path / "run")
    try:
        if name in WHOLE_RUNS:
            facts = _ModelRecorder()
            Trainer(recipe, run=run, callbacks=[facts]).fit()
            return {"peak": lifetime_peak_bytes() - begin, **facts.found}
        training = Training(open_session(recipe, run=run), recipe)
        memory_budget = training.kit._budget
        for _ in range(STEPS if memory_budget is None else BUDGET_STEPS):
            training.take(0 if training.kit.stopped else 1)
    except StepError as error:
        return {"peak": lifetime_peak_bytes() - begin, "refused": f"refused: {error.found}"}
    peak = lifetime_peak_bytes() - begin
    if memory_budget is None:
        return {"peak": peak}
    turns = [] if training.kit.stopped else _time_trials(training, memory_budget, rounds)
    return {"peak": peak, "again": len(memory_budget.checkpointed), "turns": turns}


class _ModelRecorder(Callback):
    """Records the size of a run's model and how many of its blocks are checkpointed."""

    def __init__(self) -> None:
        self.found: dict[str, int] = {}

    def on_step_end(self, kit: Any, metrics: StepMetrics) -> None:
        """Record both values."""
        again = len(kit._budget.checkpointed) if kit._budget else 0
        self.found = {"parameters": count_parameters(kit.local_model), "again": again}


def _time_trials(training: Training, budget: MemoryBudget, rounds: int) -> list[tuple[float, float]]:
    """Return each round's step time with and without the budget's activation checkpointing."""
    turns = []
    for number in range(rounds):
        seconds = {}
        for keep_all in (False, True) if number % 2 else (True, False):
            with budget.without_checkpointing(keep_all):
                began_s = time.perf_counter()
                training.take(1)
                seconds[keep_all] = time.perf_counter() - began_s
        turns.append((seconds[False], seconds[True]))
    return turns


if __name__ == "__main__":
    run_and_exit(lambda: main(Path(sys.argv[1])))
