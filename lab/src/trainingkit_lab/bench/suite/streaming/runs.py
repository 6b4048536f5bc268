"""Run the scripts of `bench streaming` with the real commands, and evaluate the weights that they save."""

from __future__ import annotations

import hashlib
import itertools
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from trainingkit.core.errors import ConfigError, StepError
from trainingkit.sync.codec_setting import NO_CODEC
from trainingkit.sync.loop.traits import Trait
from trainingkit_lab.bench.suite.streaming import ddp_script
from trainingkit_lab.bench.suite.streaming.settings import (
    CHAT_BATCH,
    DDP,
    FULL_CHAT,
    MUON,
    POWERSGD,
    PRETRAIN,
    RIVALS,
    SHORT_DDP,
    SHORT_SHARE,
    TRAINER_TASKS,
    Outcome,
    StreamingSettings,
)
from trainingkit_lab.bench.suite.streaming.tasks import TASKS, TASKS_BY_DATASET


class Case(NamedTuple):
    """The runs that start from the same weights and see the same batches."""

    task: str
    seed: int
    hosts: int = 2

    @property
    def name(self) -> str:
        """The name of the saved weights."""
        return f"{self.task}-{self.seed}"

    @property
    def key(self) -> str:
        """The key in the result."""
        return self.name if self.hosts == 2 else f"{self.name}@{self.hosts}"

    @property
    def chat_batch(self) -> int:
        """The samples of a step in a chat task, which the hosts divide."""
        return max(CHAT_BATCH, self.hosts)


def check_datasets(tasks: Iterable[str]) -> None:
    """Raise ConfigError if the dataset of a task is not installed."""
    for task, (path, users) in itertools.product(tasks, TASKS_BY_DATASET.items()):
        if task in users and not path.exists():
            raise ConfigError(
                f"The task `{task}` needs {path}.",
                field="--tasks",
                next_step="Run `apt-get install dataset-fashion-mnist wordnet-base fortunes-de`.",
            )


def describe_work(case: Case, settings: StreamingSettings) -> dict[str, Any]:
    """Return what the runs of a case must share to be compared."""
    work: dict[str, Any] = {"task": case.task, "lr_scale": settings.lr_scale}
    if settings.hosts != 2:  # Earlier results have no such key.
        work["hosts"] = settings.hosts
    if case.task in TRAINER_TASKS and settings.data is not None:
        if not settings.data.is_file():
            raise ConfigError(
                "The file does not exist.", field="--data", found=str(settings.data), next_step="Check its path."
            )
        work["model"] = settings.model
        work["data"] = hashlib.sha256(settings.data.read_bytes()).hexdigest()
    return work


def train(cases: Sequence[Case], method: str, settings: StreamingSettings) -> Iterator[tuple[Case, Outcome]]:
    """Yield the outcome of each case. The DDP tasks share one launch, because most train for only seconds."""
    codec = NO_CODEC if method in RIVALS else method
    options = [f"--length={SHORT_SHARE if method == SHORT_DDP else 1}", f"--lr-scale={settings.lr_scale}"]
    if method == POWERSGD:
        options.append("--powersgd")
    # Without BatchNorm, one rank gets DDP's update by accumulation, and much sooner than many ranks on a few cores.
    accumulated = [case for case in cases if case.task in (PRETRAIN, MUON) and method in (DDP, SHORT_DDP)]
    if accumulated:
        yield from _launch(accumulated, codec, [*options, f"--shares={settings.hosts}"], hosts=1)
    if launched := [case for case in cases if case.task not in TRAINER_TASKS and case not in accumulated]:
        yield from _launch(launched, codec, options, settings.hosts)
    for case in cases:
        if case.task in TRAINER_TASKS:
            yield case, _train_chat(case, codec, options, settings)


def _launch(cases: Sequence[Case], codec: str, options: Sequence[str], hosts: int) -> Iterator[tuple[Case, Outcome]]:
    with tempfile.TemporaryDirectory() as folder:
        names = [case.name for case in cases]
        command = ["launch", f"--nproc-per-node={hosts}", f"--codec={codec}"]
        _run([*command, "--", ddp_script.__file__, *options, *names], folder)
        for case in cases:
            task = TASKS[case.task]()
            task.saved_model.load_state_dict(torch.load(Path(folder, case.name), weights_only=True))
            files = [Path(folder, ddp_script.norms_file(case.name, rank)) for rank in (0, hosts - 1)]
            norms = [torch.load(file, weights_only=True) for file in files]
            yield case, Outcome(task.evaluate(), find_last_local_step(*norms))


def find_last_local_step(first: torch.Tensor, second: torch.Tensor) -> int | None:
    """Return the step after which two ranks' gradient norms became equal again, counted from 1, or None."""
    local_steps = (first != second).nonzero().flatten() + 1
    if not len(local_steps) or local_steps[-1] == len(first):
        return None
    return int(local_steps[-1])


def _train_chat(case: Case, codec: str, options: Sequence[str], settings: StreamingSettings) -> Outcome:
    from trainingkit_lab.bench.suite.streaming import chat_script

    assert settings.data is not None
    model = str(Path(settings.model).absolute()) if Path(settings.model).is_dir() else settings.model
    data = settings.data.absolute()
    is_full = case.task == FULL_CHAT
    options = [*options, f"--seed={case.seed}", f"--batch={case.chat_batch}"]
    if is_full:
        options.append("--full")
    # DDP's update does not depend on how the batch is divided, and one worker computes it soonest.
    workers = 1 if codec == NO_CODEC else case.hosts
    with tempfile.TemporaryDirectory() as folder:
        command = ["train", chat_script.__file__, f"--workers={workers}", "--set", f"sync.codec={codec!r}"]
        _run([*command, "--", model, str(data), *options], folder)
        metric = chat_script.evaluate(model, data, Path(folder, chat_script.SAVED), is_full=is_full)
        return Outcome(metric, _find_reported_pull(Path(folder)))


def _find_reported_pull(folder: Path) -> int | None:
    """Return the step at which the run in this folder has reported that its ranks pull apart, or None."""
    (metrics,) = folder.rglob("metrics/rank-0.jsonl")
    for line in metrics.read_text(encoding="utf-8").splitlines():
        if Trait.PULLED_APART.clause in line:
            return json.loads(line)["step"]
    return None


def _run(arguments: Sequence[str], folder: str) -> None:
    command = [sys.executable, "-m", "trainingkit", *arguments]
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise StepError(
            f"A benchmark run exited with code {done.returncode}.",
            found=done.stdout.strip()[-2000:],
            next_step="Fix the cause, and run the same command again.",
        )
