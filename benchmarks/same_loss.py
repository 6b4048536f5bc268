"""Measure how much sooner two home hosts reach one host's validation loss, with a real model on real chats.

    python benchmarks/alpaca_chats.py code_chats.jsonl new_codealpaca.json
    python benchmarks/shrink_vocabulary.py EleutherAI/pythia-14m code_chats.jsonl pythia-code
    python benchmarks/same_loss.py --model pythia-code --data code_chats.jsonl

The job needs about 3,500 chats, or it overfits. The stored result used the 4,535 model-generated ones of Code Alpaca
(data/new_codealpaca.json in github.com/sahil280114/codealpaca at 2f78ddc5), which are for non-commercial use only.

The recipe `finetune` trains LoRA adapters on the hosts of `trainingkit bench scale --parts pace`. Its passes are padded
to the step time of the 8B QLoRA, and the links shrink with the adapters, which gives a GPU's computation per byte.
Two whole jobs of different lengths on one host give the time that it needs for the final loss of two hosts.
This takes about ten minutes, on two idle cores and as root.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import shlex
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
from torch import nn

from trainingkit.config.recipe import Recipe, load_recipe, source_overrides
from trainingkit.core.errors import TrainingKitError
from trainingkit.sync.parameters import trainable_elements, trainable_parameters
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import build_initial_model
from trainingkit_lab.bench.result import Result, make_check, make_result, write
from trainingkit_lab.bench.suite.scale import stand_in, worker
from trainingkit_lab.bench.suite.scale.pace_jobs import BATCH, HELD_OUT, JOBS, Row
from trainingkit_lab.bench.suite.scale.pace_runs import open_row
from trainingkit_lab.bench.suite.scale.runs import Machines
from trainingkit_lab.netlab.preload import preloaded

JOB = "qlora8b"
GOAL = 1.7
SHORTER = 0.85
"""The length of the second job on one host, relative to the first."""
START_LIMIT_S = 300.0
SETTINGS = (
    "lora.rank=96",
    "data.seq_len=128",
    "data.truncate=true",
    f"eval.samples={HELD_OUT}",
    "eval.answers=0",
    "run.threads=1",
)
"""With smaller adapters, the link would shrink until control messages fill it. Short samples let a core keep up."""


class Padding:
    """Makes a model's passes last as long as the GPU's, by sleeping after forward and before the last gradient."""

    def __init__(self, model: nn.Module, token_s: float) -> None:
        self._token_s = token_s
        self._began_s = 0.0
        self._seconds = 0.0
        self._is_hooked = False
        self._passes = stand_in.find_passes_file()
        model.register_forward_pre_hook(self._begin, with_kwargs=True)
        model.register_forward_hook(lambda *_: self._sleep_until(stand_in.FORWARD_SHARE))

    def _begin(self, model: nn.Module, _arguments: object, batch: dict[str, Any]) -> None:
        mask = batch.get("attention_mask")
        self._began_s = time.monotonic()
        self._seconds = self._token_s * (batch["input_ids"].numel() if mask is None else int(mask.count_nonzero()))
        if not (model.training and torch.is_grad_enabled()):
            return
        stand_in.record_pass(self._passes, self._began_s, self._seconds)
        if not self._is_hooked:
            self._is_hooked = True
            trainable_parameters(model)[0].register_hook(lambda _: self._sleep_until(1.0))

    def _sleep_until(self, share: float) -> None:
        time.sleep(max(0.0, self._began_s + share * self._seconds - time.monotonic()))


def preload(token_s: str) -> None:
    """Prepare the process that the hosts are forked from: a worker pads its model, and waits for the clock."""
    from trainingkit.trainer.kit import Kit

    worker.preload()
    open_kit = Kit.__init__

    def open_padded(kit: Kit, session: Any, model: nn.Module, *arguments: Any, **keywords: Any) -> None:
        Padding(model, float(token_s))
        stand_in.wait_for_start()
        open_kit(kit, session, model, *arguments, **keywords)

    Kit.__init__ = open_padded  # pyright: ignore[reportAttributeAccessIssue]


def describe_workload(recipe: Recipe) -> tuple[int, float]:
    """Return the trainable parameters, and the seconds per token that give the GPU's mean step time."""
    corpus = open_data(recipe)
    tokens = sum(len(corpus.train.sample(row)["input_ids"]) for row in range(len(corpus.train)))
    parameters = trainable_elements(build_initial_model(recipe, corpus.info))
    return parameters, JOBS[JOB].step_s / BATCH * len(corpus.train) / tokens


def run_job(row: Row, machines: Machines, settings: list[str], starting: Any) -> dict[str, Any]:
    """Return the measurements of one job, with its final validation loss."""
    words = [word for setting in (*settings, f"run.steps={row.steps}") for word in ("--set", setting)]
    machines = dataclasses.replace(machines, folder=machines.folder / f"{row.steps}-steps")
    machines.folder.mkdir(parents=True, exist_ok=True)
    with open_row(row, machines, recipe=["finetune", *words]) as run:
        job = run.measure(starting)
        if "failure" in job:
            sys.exit(f"{row.name} has failed: {job['failure']}")
        job |= {"hosts": row.hosts, "steps": row.steps, "loss": run.read_final_loss()}
    print(f"{row.setup_title}: {row.steps} steps, {job['job_s']:.0f} s, validation loss {job['loss']:.4f}", flush=True)
    return job


def describe_result(speedup: float, jobs: list[dict[str, Any]], arguments: list[str]) -> Result:
    """Return the measurements in the format of the other benchmarks."""
    command = shlex.join(["python", "benchmarks/same_loss.py", *arguments])
    return make_result("same-loss", checks=[make_check("speedup", speedup, f">= {GOAL}")], rows=jobs, command=command)


def main() -> None:
    """Run the three jobs, and print the speedup to the same loss."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, required=True, help="the folder of a small pretrained model")
    parser.add_argument("--data", type=Path, required=True, help="a file of chats")
    parser.add_argument("--steps", type=int, default=JOBS[JOB].steps, help="the length of the job, at least 10")
    parser.add_argument("--json", type=Path, help="where to store the measurements")
    parser.add_argument("--folder", type=Path, help="keep the hosts' logs in this new folder")
    options = parser.parse_args()
    if options.steps < 10:
        parser.error("--steps must be at least 10")
    sources = source_overrides("finetune", model=str(options.model.absolute()), data=str(options.data.absolute()))
    settings = [*sources, *SETTINGS]
    parameters, token_s = describe_workload(load_recipe("finetune", settings))
    env = {**os.environ, "OMP_NUM_THREADS": "1"}
    starting = threading.Lock()
    with tempfile.TemporaryDirectory() as temporary, preloaded(Path(__file__), [str(token_s)], env) as fork:
        machines = Machines(fork, env, options.folder or Path(temporary), START_LIMIT_S)

        def measure(setup: str, steps: int) -> dict[str, Any]:
            row = Row(f"{JOB}-recipe-{setup}", steps)
            row.job = dataclasses.replace(row.job, shape=(1, 1, parameters))
            return run_job(row, machines, settings, starting)

        pair = measure("equal", options.steps)
        with ThreadPoolExecutor() as pool:
            whole, shorter = pool.map(measure, ["alone"] * 2, [options.steps, round(SHORTER * options.steps)])
    if shorter["loss"] <= whole["loss"]:
        sys.exit("The longer job has not ended with a lower loss. Use more chats, or fewer --steps.")
    shortfall = max(0.0, pair["loss"] - whole["loss"]) / (shorter["loss"] - whole["loss"])
    speedup = (whole["job_s"] - shortfall * (whole["job_s"] - shorter["job_s"])) / pair["job_s"]
    print(f"Two hosts reach the same loss {speedup:.2f} times as soon (printed: {pair['printed']}; goal: {GOAL}).")
    if options.json:
        write(describe_result(speedup, [pair, whole, shorter], sys.argv[1:]), options.json)


if __name__ == "__main__":
    try:
        main()
    except TrainingKitError as error:
        sys.exit(str(error))
