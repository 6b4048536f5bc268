"""The model, the data and the scripts that stand in for the GPU jobs of `pace_jobs`."""

from __future__ import annotations

import functools
import os
import socket
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from trainingkit.cluster.membership import arrivals
from trainingkit_lab.bench.suite.scale.pace_jobs import (
    BATCH,
    EVALUATE_EVERY,
    EVALUATIONS_FILE,
    FOLDER_VARIABLE,
    HELD_OUT,
    PASSES_FILE,
    ROW_VARIABLE,
    START_FILE,
    STEPS_VARIABLE,
    TRAINER,
    Row,
)

SAMPLES = 16384
TOKENS = 4
"""The inputs per sample. A batch's gradient has a rank of at most its number of inputs."""
LABEL_NOISE = 0.1
LEARNING_RATE = 1e-4
FORWARD_SHARE = 1 / 3
DDP_BUCKET_MB = 25
MICRO_BATCHES = 4


class StandIn(nn.Module):
    """Linear regressions with noisy targets, which take as long as the row's GPU.

    The inputs have a power-law spectrum, and each sample has its own inputs and noise. Gradients therefore differ
    between ranks and steps, and the loss falls slowly. The model sleeps until deadlines, which absorbs its CPU time.

    Args:
        passes: A file that receives the start and the duration of each training pass. Evaluations go beside it.
    """

    def __init__(self, row: Row, host: int, passes: Path | None = None) -> None:
        super().__init__()
        job = row.job
        count, rows, columns = job.shape
        randn = functools.partial(torch.randn, generator=torch.Generator().manual_seed(0))
        self.vector = nn.Parameter(0.02 * randn(round(job.vectors / job.shrink))) if job.vectors else None
        self.norm = nn.BatchNorm1d(round(job.channels / job.shrink)) if job.channels else None
        self.matrices = nn.ParameterList(0.02 * randn(rows, columns) for _ in range(count))
        self._noise = randn(2, 2 * SAMPLES * TOKENS)
        self._spectrum = torch.arange(1.0, columns + 1).rsqrt()[randn(columns).argsort()]
        lengths = np.random.default_rng(0).lognormal(0, row.setup.spread, SAMPLES)
        self._sample_seconds = lengths / lengths.mean() * job.step_s * row.setup.slowdowns[host] / BATCH
        self._own_work_s = row.own_work_s
        self._local_workers = row.workers(host)
        self._is_charged = False
        register_optimizer_step_post_hook(self._end_step)
        self._passes = passes
        self._returns_tuple = row.entry == TRAINER

    def _end_step(self, *_: object) -> None:
        self._is_charged = False

    def _take_own_work_s(self) -> float:
        """Return TrainingKit's own work in the first pass of a step, unless this host trains alone."""
        has_other_hosts = dist.is_initialized() and dist.get_world_size() > self._local_workers
        seconds = self._own_work_s if has_other_hosts and not self._is_charged else 0.0
        self._is_charged = True
        return seconds

    def forward(self, labels: Tensor) -> Tensor | tuple[Tensor]:
        """Return the mean loss of the samples with the numbers `labels`."""
        began_s = time.monotonic()
        seconds = float(self._sample_seconds[labels.numpy()].sum())
        if torch.is_grad_enabled():
            seconds += self._take_own_work_s()
            record_pass(self._passes, began_s, seconds)
        elif self._passes is not None:
            record_pass(self._passes.with_name(EVALUATIONS_FILE), began_s, seconds)

        def sleep_until(share: float, _gradient: Tensor | None = None) -> None:
            time.sleep(max(0.0, began_s + share * seconds - time.monotonic()))

        def draw(source: int, width: int) -> Tensor:
            starts = TOKENS * labels.view(-1, 1) + torch.arange(TOKENS)
            return self._noise[source].unfold(0, width, 1).index_select(0, starts.flatten())

        count = len(self.matrices)
        inputs = draw(0, len(self._spectrum)) * self._spectrum
        targets = (LABEL_NOISE * draw(1, count * len(self.matrices[0]))).chunk(count, dim=1)
        loss = torch.zeros(())
        if self.vector is not None:
            loss = loss + (self.vector - LABEL_NOISE * draw(1, len(self.vector))).square().mean()
        if self.norm is not None:
            features = draw(0, self.norm.num_features)
            loss = loss + nn.functional.mse_loss(self.norm(features), features + LABEL_NOISE * features.roll(1, 1))
        for number, matrix in enumerate(self.matrices):
            loss = loss + nn.functional.mse_loss(nn.functional.linear(inputs, matrix), targets[number])
            if loss.requires_grad:
                loss.register_hook(functools.partial(sleep_until, 1 - (1 - FORWARD_SHARE) * number / count))
        sleep_until(FORWARD_SHARE)
        return (loss,) if self._returns_tuple else loss


def _read_row() -> Row:
    return Row(os.environ[ROW_VARIABLE], int(os.environ[STEPS_VARIABLE]))


def find_passes_file() -> Path | None:
    """Return the file for `record_pass` on the first worker of the first host, and None elsewhere."""
    is_first = socket.gethostname() == "h0" and os.environ.get("LOCAL_RANK", "0") == "0"
    return Path(os.environ[FOLDER_VARIABLE], PASSES_FILE) if is_first else None


def record_pass(passes: Path | None, began_s: float, seconds: float) -> None:
    """Append the start and the duration of a pass to a file, if there is one."""
    if passes is not None:
        with passes.open("a", encoding="ascii") as file:
            file.write(f"{began_s} {seconds}\n")


def wait_for_start() -> None:
    """Tell the benchmark that this host has built its model, and wait until the clock starts."""
    folder = Path(os.environ[FOLDER_VARIABLE])
    (folder / socket.gethostname()).touch()
    while not (folder / START_FILE).exists():
        time.sleep(0.05)


def build_model() -> StandIn:
    """Build this host's model, and wait for the start."""
    row = _read_row()
    _stretch_arrival_windows(row.setup.dilation)
    model = StandIn(row, int(socket.gethostname().removeprefix("h")), find_passes_file())
    wait_for_start()
    return model


@functools.cache
def _stretch_arrival_windows(dilation: int) -> None:
    """Make a slowed-down run wait for its joiners' slowed-down downloads, so that it still admits them together.

    The cache applies the factor only once, even if a process builds its model again.
    """
    arrivals.QUIET_S *= dilation
    arrivals.MAX_WAIT_S *= dilation


def build_data() -> tuple[Any, Any]:
    """Return the training and validation samples."""
    samples = [{"labels": np.array(number)} for number in range(SAMPLES)]
    return samples[HELD_OUT:], samples[:HELD_OUT]


def trainer_arguments() -> dict[str, Any]:
    """Return the `TrainingArguments` of the Trainer script, whose model then counts as one from a library."""
    from trainingkit.integrations.unchanged import callback_state, user_code, user_state

    # A model that counts as user code and writes files would keep the second host a spare.
    for module in (callback_state, user_code, user_state):
        vars(module)["LIBRARIES"] |= {"trainingkit_lab"}
    row = _read_row()
    return {
        "per_device_train_batch_size": row.setup.batch // MICRO_BATCHES,
        "gradient_accumulation_steps": MICRO_BATCHES,
        "max_steps": row.steps,
        "learning_rate": LEARNING_RATE,
        "eval_strategy": "steps",
        "eval_steps": EVALUATE_EVERY,
        "save_steps": EVALUATE_EVERY,
        "logging_steps": row.setup.log_every,
        "prediction_loss_only": True,
        "use_cpu": True,
        "report_to": "none",
        "disable_tqdm": True,
    }


def train_with_ddp() -> None:
    """Run a plain DDP loop with logs, evaluations and checkpoints on the default group."""
    row = _read_row()
    model = nn.parallel.DistributedDataParallel(build_model(), bucket_cap_mb=DDP_BUCKET_MB / row.job.shrink)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, fused=True)
    own = slice(dist.get_rank(), None, dist.get_world_size())
    torch.manual_seed(0)
    for step in range(1, row.steps + 1):
        loss = model(torch.randint(HELD_OUT, SAMPLES, (row.setup.batch,))[own])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % row.setup.log_every == 0:
            dist.all_reduce(loss.detach())
        if step % EVALUATE_EVERY == 0:
            with torch.no_grad():
                dist.all_reduce(model.module(torch.arange(HELD_OUT)[own]))
            if dist.get_rank() == 0:
                torch.save(model.module.state_dict(), "model.pt")
    dist.destroy_process_group()
