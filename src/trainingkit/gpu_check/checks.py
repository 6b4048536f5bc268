"""The GPU checks, each of which runs on the ranks of its own job.

Two check single kernels: a matmul on each GPU, and the bits of TrainingKit's kernels on the first. The others check the
trainer with pairs of short runs whose losses must agree.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import torch
import torch.version

from trainingkit.cluster.devices import try_device
from trainingkit.cluster.rank import find_place
from trainingkit.codec.kernel_checks import check_kernels
from trainingkit.core.runfolder import RunFolder
from trainingkit.device import (
    compute_capability,
    find_cuda,
    gpu_name,
    total_bytes,
)
from trainingkit.gpu_check.report import INT4, CheckResult, make_check_result
from trainingkit.gpu_check.worker import CheckJob
from trainingkit.models.speedups import FUSED_KERNELS, GATED_MLP, LORA, MERGED
from trainingkit.report.rundata import read_run
from trainingkit.trainer.callbacks.base import Callback, RunContext, StepMetrics
from trainingkit.trainer.memory.fitting import FIRST_WAIT
from trainingkit.trainer.trainer import Trainer
from trainingkit.tuning import gpu_driver_version

STEPS = 8
STOP_STEP = 3
COUNTING_VOCABULARY = 64
FP32_TOLERANCE = 1e-3
MIXED_TOLERANCE = 2e-2
FP32 = "precision.compute=fp32"
SETTINGS = (
    *("model.layers=2", "model.hidden=64", "model.feed_forward=128", "batch.size=4", "schedule.warmup_steps=1"),
    *("data.kind=python", f"data.ref={__name__}:counting_rows", f"data.vocab_size={COUNTING_VOCABULARY}"),
    *(f"run.steps={STEPS}", "run.device=cuda", "run.tune=false", "run.threads=1", "sync.codec=none", "balance=off"),
)
Rows = list[dict[str, torch.Tensor]]


def check_devices(_job: CheckJob) -> CheckResult:
    """Describe each GPU and run a matmul on it."""
    gpus = [
        {
            "name": gpu_name(device),
            "capability": compute_capability(device),
            "memory_bytes": total_bytes(device),
            "problem": try_device(device),
        }
        for device in (torch.device("cuda", index) for index in range(find_cuda().count))
    ]
    problems = [f"GPU {index}: {gpu['problem']}" for index, gpu in enumerate(gpus) if gpu["problem"]]
    summary = ", ".join(problems or [gpu["name"] for gpu in gpus])
    return make_check_result(
        not problems, summary, gpus=gpus, driver=gpu_driver_version(), cuda=torch.version.cuda, hip=torch.version.hip
    )


def check_bits(job: CheckJob) -> CheckResult:
    """Compare each kernel's output with the CPU reference. A missing Triton is allowed, as training has a fallback."""
    results = check_kernels("cuda", (INT4,) if job.quick else None)
    failed = [f"{result.kernel} {result.name}: {result.detail}" for result in results if result.status == "failed"]
    unavailable = sorted({result.detail for result in results if result.status == "unavailable"})
    matching = f"{sum(result.status == 'ok' for result in results)} of {len(results)} match the reference bit for bit"
    return make_check_result(
        not failed, "; ".join([matching, *failed[:1], *unavailable]), kernels=list(map(asdict, results))
    )


def check_against_cpu(job: CheckJob) -> CheckResult:
    """Compare a run on one GPU with the same run on the CPU, in fp32 and in the GPU's default precision."""
    cpu = _train(job.folder / "cpu", FP32, "run.device=cpu")
    fp32 = compare_losses("fp32 against the CPU", _train(job.folder / "fp32", FP32), cpu, FP32_TOLERANCE)
    mixed = compare_losses("default precision", _train(job.folder / "mixed"), cpu, MIXED_TOLERANCE)
    passed = fp32.status == mixed.status == "passed"
    return make_check_result(
        passed, f"{fp32.summary}; {mixed.summary}", fp32=fp32.details, default_precision=mixed.details
    )


def check_default_precision(job: CheckJob) -> CheckResult:
    """Check that LoRA trains in 16 bits and with fused layers by default, and that its losses are those of fp32."""
    settings = ("lora.rank=4", "run.fused_kernels=on")
    losses, expected = _train(job.folder / "default", *settings), _train(job.folder / "fp32", *settings, FP32)
    uses = read_run(RunFolder(job.folder / "default")).uses
    result = compare_losses(f"{uses['Precision']} against fp32", losses, expected, MIXED_TOLERANCE)
    unfused = [name for name in (LORA, MERGED, GATED_MLP) if name not in uses[FUSED_KERNELS].split(", ")]
    passed = result.status == "passed" and not unfused and not uses["Precision"].startswith("fp32")
    summary = result.summary + f"; not fused: {', '.join(unfused)}" * bool(unfused)
    return make_check_result(passed, summary, uses=uses, **result.details)


def check_resume(job: CheckJob) -> CheckResult:
    """Stop a run with SIGTERM, resume it from its snapshot, and compare it with an uninterrupted run."""
    settings = ["run.deterministic=true", "optimizer.states=8bit"]
    if find_place().world_size > 1:
        settings.append(f"sync.codec={INT4!r}")
    expected = _train(job.folder / "uninterrupted", *settings)
    before = _train(job.folder / "resumed", *settings, stop_step=STOP_STEP)
    if len(before) == STEPS:
        return make_check_result(False, "the run did not stop on SIGTERM")
    after = _train(job.folder / "resumed", *settings)
    return compare_losses(f"resumed after step {len(before)}", before + after, expected, 0.0)


def check_shortage(job: CheckJob) -> CheckResult:
    """Make two allocations fail in the first step. The losses must not change, and micro-batches must grow again."""
    settings, shortage = (FP32, "batch.global=4", f"run.steps={FIRST_WAIT + 2}"), _Shortage(failures=2)
    expected = _train(job.folder / "ample", *settings)[-STEPS:]
    losses = _train(job.folder / "short", *settings, callbacks=[shortage])[-STEPS:]
    compared = compare_losses("after two failed allocations", losses, expected, FP32_TOLERANCE)
    first, fewest, last = shortage.rows[0], min(shortage.rows), shortage.rows[-1]
    summary = f"{compared.summary}; micro-batches have {first}, {fewest} and again {last} samples"
    return make_check_result(compared.status == "passed" and fewest < first == last, summary, **compared.details)


class _Shortage(Callback):
    """Records the samples of each training pass, and allocates more than the GPU has in the first ones."""

    def __init__(self, failures: int) -> None:
        self.rows: list[int] = []
        self._failures = failures

    def on_train_start(self, kit: RunContext) -> None:
        embedding = next(each for each in kit.model.modules() if isinstance(each, torch.nn.Embedding))
        embedding.register_forward_pre_hook(self._before_pass)

    def _before_pass(self, module: torch.nn.Module, args: tuple[torch.Tensor, ...]) -> None:
        if module.training:
            self.rows.append(len(args[0]))
            if len(self.rows) <= self._failures:
                args[0].new_empty(2 * total_bytes(args[0].device), dtype=torch.uint8)


def check_sharding(job: CheckJob) -> CheckResult:
    """Compare a model that is sharded over two GPUs with two replicas."""
    expected = _train(job.folder / "replicas", FP32)
    sharded = _train(job.folder / "sharded", FP32, "parallel.shard=2")
    return compare_losses("FSDP against DDP", sharded, expected, FP32_TOLERANCE)


def compare_losses(label: str, losses: list[float], expected: list[float], tolerance: float) -> CheckResult:
    """Check that both runs have a finite loss for every step, and that these agree within a relative tolerance."""
    details = {"losses": losses, "expected": expected, "tolerance": tolerance}
    if not len(losses) == len(expected) == STEPS or not all(map(math.isfinite, losses + expected)):
        return make_check_result(False, f"{label}: expected {STEPS} finite losses from each run", **details)
    error = max(abs(loss / other - 1) for loss, other in zip(losses, expected, strict=True))
    outcome = f"differ by {error:.1e} (limit {tolerance:g})" if error else "are identical"
    return make_check_result(error <= tolerance, f"{label}: losses {outcome}", **details)


def counting_rows() -> tuple[Rows, Rows]:
    """Return training and validation rows of consecutive tokens, on which the loss falls within a few steps."""
    sequences = [torch.arange(start, start + 32) % COUNTING_VOCABULARY for start in range(68)]
    rows = [{"input_ids": tokens, "labels": tokens} for tokens in sequences]
    return rows[4:], rows[:4]


class _LossRecorder(Callback):
    def __init__(self, stop_step: int | None) -> None:
        self.losses: list[float] = []
        self._stop_step = stop_step

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        self.losses.append(metrics.loss)
        if metrics.step == self._stop_step:
            signal.raise_signal(signal.SIGTERM)


def _train(
    folder: Path, *settings: str, stop_step: int | None = None, callbacks: Sequence[Callback] = ()
) -> list[float]:
    """Start or resume the run in a folder, and return the losses of the steps that this call took."""
    recorder = _LossRecorder(stop_step)
    overrides = (*SETTINGS, f"workers={find_place().world_size}", *settings)
    Trainer("default", overrides, run=RunFolder(folder), callbacks=[recorder, *callbacks]).fit()
    return recorder.losses
