"""Run the scripts of `bench streaming` with the real commands, and evaluate the weights that they save."""

from __future__ import annotations

import hashlib
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from trainingkit.bench.suite.streaming import ddp_script
from trainingkit.bench.suite.streaming.settings import (
    FULL_CHAT,
    POWERSGD,
    RIVALS,
    SHORT_DDP,
    SHORT_SHARE,
    TRAINER_TASKS,
    StreamingSettings,
)
from trainingkit.bench.suite.streaming.tasks import DATA, TASKS
from trainingkit.core.errors import ConfigError, StepError
from trainingkit.sync.codec_setting import NO_CODEC


class Case(NamedTuple):
    """The runs that start from the same weights and see the same batches."""

    task: str
    seed: int

    @property
    def name(self) -> str:
        """The key in the result, and the name of the saved weights."""
        return f"{self.task}-{self.seed}"


def check_datasets(tasks: Iterable[str]) -> None:
    """Raise ConfigError if the dataset of a task is not installed."""
    for task in tasks:
        if task in DATA and not DATA[task].exists():
            raise ConfigError(
                f"The task `{task}` needs {DATA[task]}.",
                field="--tasks",
                next_step="Run `apt-get install dataset-fashion-mnist wordnet-base`.",
            )


def describe_work(case: Case, settings: StreamingSettings) -> dict[str, Any]:
    """Return what the runs of a case must share to be compared."""
    work: dict[str, Any] = {"task": case.task, "lr_scale": settings.lr_scale}
    if case.task in TRAINER_TASKS and settings.data is not None:
        if not settings.data.is_file():
            raise ConfigError(
                "The file does not exist.", field="--data", found=str(settings.data), next_step="Check its path."
            )
        work["model"] = settings.model
        work["data"] = hashlib.sha256(settings.data.read_bytes()).hexdigest()
    return work


def train(cases: Sequence[Case], method: str, settings: StreamingSettings) -> Iterator[tuple[Case, float]]:
    """Yield the final metric of each case. The DDP tasks share one launch, because most train for only seconds."""
    codec = NO_CODEC if method in RIVALS else method
    options = [f"--length={SHORT_SHARE if method == SHORT_DDP else 1}", f"--lr-scale={settings.lr_scale}"]
    if method == POWERSGD:
        options.append("--powersgd")
    if launched := [case for case in cases if case.task not in TRAINER_TASKS]:
        yield from _launch(launched, codec, options)
    for case in cases:
        if case.task in TRAINER_TASKS:
            yield case, _train_chat(case, codec, options, settings)


def _launch(cases: Sequence[Case], codec: str, options: Sequence[str]) -> Iterator[tuple[Case, float]]:
    with tempfile.TemporaryDirectory() as folder:
        names = [case.name for case in cases]
        _run(["launch", "--nproc-per-node=2", f"--codec={codec}", "--", ddp_script.__file__, *options, *names], folder)
        for case in cases:
            task = TASKS[case.task]()
            task.saved_model.load_state_dict(torch.load(Path(folder, case.name), weights_only=True))
            yield case, task.evaluate()


def _train_chat(case: Case, codec: str, options: Sequence[str], settings: StreamingSettings) -> float:
    from trainingkit.bench.suite.streaming import chat_script

    assert settings.data is not None
    model = str(Path(settings.model).absolute()) if Path(settings.model).is_dir() else settings.model
    data = settings.data.absolute()
    is_full = case.task == FULL_CHAT
    options = [*options, f"--seed={case.seed}"]
    if is_full:
        options.append("--full")
    with tempfile.TemporaryDirectory() as folder:
        command = ["train", chat_script.__file__, "--workers=2", "--set", f"sync.codec={codec!r}"]
        _run([*command, "--", model, str(data), *options], folder)
        return chat_script.evaluate(model, data, Path(folder, chat_script.SAVED), is_full=is_full)


def _run(arguments: Sequence[str], folder: str) -> None:
    command = [sys.executable, "-m", "trainingkit", *arguments]
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise StepError(
            f"A benchmark run exited with code {done.returncode}.",
            found=done.stdout.strip()[-2000:],
            next_step="Fix the cause, and run the same command again.",
        )
