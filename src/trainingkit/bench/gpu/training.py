"""Check the trainer with pairs of short runs whose losses must agree."""

from __future__ import annotations

import math
import signal
from pathlib import Path

import torch

from trainingkit.bench.gpu.report import CheckResult, make_check_result
from trainingkit.bench.gpu.spec import INT4
from trainingkit.bench.suite.finetune import run as finetune
from trainingkit.cluster.rank import find_place
from trainingkit.core import hub
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ignore
from trainingkit.trainer.callbacks.base import Callback, RunContext, StepMetrics
from trainingkit.trainer.trainer import Trainer

STEPS = 8
STOP_STEP = 3
VOCABULARY = 64
FP32_TOLERANCE = 1e-3
MIXED_TOLERANCE = 2e-2
FP32 = "precision.compute=fp32"
SETTINGS = (
    *("model.layers=2", "model.hidden=64", "model.feed_forward=128", "batch.size=4", "schedule.warmup_steps=1"),
    *("data.kind=python", f"data.ref={__name__}:counting_rows", f"data.vocab_size={VOCABULARY}"),
    *(f"run.steps={STEPS}", "run.device=cuda", "run.tune=false", "run.threads=1", "sync.codec=none", "balance=off"),
)
Rows = list[dict[str, torch.Tensor]]


def check_against_cpu(folder: Path) -> CheckResult:
    """Compare a run on one GPU with the same run on the CPU, in fp32 and in the GPU's default precision."""
    cpu = _train(folder / "cpu", FP32, "run.device=cpu")
    fp32 = compare_losses("fp32 against the CPU", _train(folder / "fp32", FP32), cpu, FP32_TOLERANCE)
    mixed = compare_losses("default precision", _train(folder / "mixed"), cpu, MIXED_TOLERANCE)
    passed = fp32.status == mixed.status == "passed"
    return make_check_result(
        passed, f"{fp32.summary}; {mixed.summary}", fp32=fp32.details, default_precision=mixed.details
    )


def check_resume(folder: Path) -> CheckResult:
    """Stop a run with SIGTERM, resume it from its snapshot, and compare it with an uninterrupted run."""
    settings = ["run.deterministic=true", "optimizer.states=8bit"]
    if find_place().world_size > 1:
        settings.append(f"sync.codec={INT4!r}")
    expected = _train(folder / "uninterrupted", *settings)
    before = _train(folder / "resumed", *settings, stop_step=STOP_STEP)
    if len(before) == STEPS:
        return make_check_result(False, "the run did not stop on SIGTERM")
    after = _train(folder / "resumed", *settings)
    return compare_losses(f"resumed after step {len(before)}", before + after, expected, 0.0)


def compare_with_trl(*, quick: bool) -> CheckResult:
    """Run a short `bench finetune` with LoRA. Only unequal losses fail it; without TRL or the model it is skipped."""
    if quick:
        return CheckResult(status="skipped", summary="not part of --quick")
    spec = finetune.FinetuneSettings(
        cases=["lora"], contenders=["trainingkit", "trl-padding-free", "trl-padded"], steps=12
    )
    try:
        finetune.require_trl()
        hub.resolve(spec.model, field="model", files=(*hub.METADATA_FILES, *hub.WEIGHT_FILES))
    except ConfigError as error:
        advice = "" if error.field == "model" else f" Run: {finetune.INSTALL}"
        return CheckResult(status="skipped", summary=f"{error.problem}{advice}")
    result = finetune.run(spec, command="trainingkit bench gpu", show=ignore)
    checks = {check.name.partition("[")[0]: check for check in result.checks}
    summary = ", ".join(f"{name} {check.value:.2f}" for name, check in checks.items())
    return make_check_result(checks["loss_gap"].holds, summary, result=result.model_dump())


def check_sharding(folder: Path) -> CheckResult:
    """Compare a model that is sharded over two GPUs with two replicas."""
    expected = _train(folder / "replicas", FP32)
    sharded = _train(folder / "sharded", FP32, "parallel.shard=2")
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
    sequences = [torch.arange(start, start + 32) % VOCABULARY for start in range(68)]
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


def _train(folder: Path, *settings: str, stop_step: int | None = None) -> list[float]:
    """Start or resume the run in a folder, and return the losses of the steps that this call took."""
    recorder = _LossRecorder(stop_step)
    overrides = (*SETTINGS, f"workers={find_place().world_size}", *settings)
    Trainer("default", overrides, run=RunFolder(folder), callbacks=[recorder]).fit()
    return recorder.losses
