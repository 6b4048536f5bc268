"""The GPU checks, each of which runs on the ranks of its own job.

Four check single kernels: a matmul on each GPU, and the bits, error and speed of TrainingKit's kernels on the first.
One compares the gradients and step times of plain DDP, int4 and "auto" on two ranks. The others check the trainer with
pairs of short runs whose losses must agree.
"""

from __future__ import annotations

import math
import signal
import statistics
import time
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.version
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

from trainingkit.api.compression import compress
from trainingkit.cluster.devices import try_device
from trainingkit.cluster.rank import find_place
from trainingkit.codec.kernel_checks import check_kernels
from trainingkit.core.runfolder import RunFolder
from trainingkit.device import (
    compute_capability,
    find_cuda,
    gpu_name,
    gpu_supports,
    set_current_device,
    synchronize,
    total_bytes,
)
from trainingkit.gpu_check.bandwidth import measure_bandwidth
from trainingkit.gpu_check.memory_checks import check_memory
from trainingkit.gpu_check.report import FULL, INT4, QUICK, CheckResult, Workload, make_check_result
from trainingkit.gpu_check.script_checks import compare_scripts
from trainingkit.models.speedups import COMPILE, FUSED_KERNELS, GATED_MLP, LORA, MERGED, TALLY
from trainingkit.precision.compute import forward_context
from trainingkit.precision.int8 import FORWARD, InputQuantizer, Int8Copy, unsupported_reason
from trainingkit.precision.int8_calibration import time_matmul
from trainingkit.report.rundata import read_run
from trainingkit.trainer.callbacks.base import Callback, RunContext, StepMetrics
from trainingkit.trainer.memory.fitting import FIRST_WAIT
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.tuning.compiling import CompiledForward, missing_compiler
from trainingkit.tuning import gpu_driver_version

CODECS = {"plain": None, "plain again": None, "int4": INT4, "auto": "auto"}
"""The two plain replicas differ only by the noise of the timing."""
VOCABULARY = 256
COMPARED_STEP = 4
"""The step whose gradients are compared. The first two steps are never compressed."""
TRIAL_STEPS = 2
TIMING_S = 30.0
MAX_GRADIENT_ERROR = 0.4
"""Rounding to int4 changes a gradient by 0.1 to 0.2 of its norm, and a stale or missing bucket by about 1."""
MAX_INT8_ERROR = 0.02
"""Rounding two normally distributed operands to int8 changes their product by about 0.012 of its norm."""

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


def run_named_check(name: str, folder: Path, *, quick: bool) -> CheckResult:
    """Run one of `report.CHECKS` on this rank. Training runs go to `folder`."""
    workload = QUICK if quick else FULL
    checks = {
        "devices": check_devices,
        "kernels": lambda: check_bits(workload),
        "bandwidth": lambda: measure_bandwidth(workload),
        "int8": lambda: measure_int8(workload),
        "steps": lambda: compare_steps(workload),
        "training": lambda: check_against_cpu(folder),
        "precision": lambda: check_default_precision(folder),
        "compile": lambda: check_compiled_shapes(workload),
        "memory": check_memory,
        "shortage": lambda: check_shortage(folder),
        "resume": lambda: check_resume(folder),
        "sharding": lambda: check_sharding(folder),
        "scripts": lambda: compare_scripts(workload, folder),
    }
    return checks[name]()


def check_devices() -> CheckResult:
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


def check_bits(workload: Workload) -> CheckResult:
    """Compare each kernel's output with the CPU reference. A missing Triton is allowed, as training has a fallback."""
    results = check_kernels("cuda", workload.codecs)
    failed = [f"{result.kernel} {result.name}: {result.detail}" for result in results if result.status == "failed"]
    unavailable = sorted({result.detail for result in results if result.status == "unavailable"})
    matching = f"{sum(result.status == 'ok' for result in results)} of {len(results)} match the reference bit for bit"
    return make_check_result(
        not failed, "; ".join([matching, *failed[:1], *unavailable]), kernels=list(map(asdict, results))
    )


def measure_int8(workload: Workload) -> CheckResult:
    """Time the matmuls of `precision.frozen = "int8"` against 16 bits. Only a large error fails the check."""
    device, tokens = torch.device("cuda", 0), workload.batch * workload.seq_len
    if reason := unsupported_reason(device):
        return CheckResult(status="skipped", summary=reason)
    x, weight = torch.randn(tokens + 1, workload.hidden), torch.randn(75, workload.hidden)
    quantizer = InputQuantizer(torch.ones(workload.hidden, device=device))
    copy, exact = Int8Copy.of(weight.to(device), FORWARD, quantizer.factors), x @ weight.t()
    error = float((copy.multiply(x.to(device), quantizer, len(weight)).cpu() - exact).norm() / exact.norm())
    dtype, speedups = torch.bfloat16 if gpu_supports(device, torch.bfloat16) else torch.float16, {}
    for width in (2 * workload.hidden, 8 * workload.hidden):
        exact_s, int8_s = time_matmul(tokens, width, width, dtype, device)
        speedups[str(width)] = exact_s / int8_s
    speeds = " and ".join(f"{speedup:.2g} at width {width}" for width, speedup in speedups.items())
    summary = f"error {error:.3f}; speed relative to 16 bits is {speeds}"
    return make_check_result(error <= MAX_INT8_ERROR, summary, error=error, speedups=speedups)


class CodecReplica:
    """This rank's replica of a small decoder, trained on random tokens with one codec."""

    def __init__(self, codec: str | None, workload: Workload, device: torch.device) -> None:
        from transformers import LlamaConfig, LlamaForCausalLM

        torch.manual_seed(0)
        config = LlamaConfig(
            vocab_size=VOCABULARY,
            hidden_size=workload.hidden,
            intermediate_size=3 * workload.hidden,
            num_hidden_layers=workload.layers,
            num_attention_heads=8,
            use_cache=False,
        )
        model: torch.nn.Module = LlamaForCausalLM(config)
        self._model = DistributedDataParallel(model.to(device))
        self._optimizer = torch.optim.AdamW(model.parameters(), lr=0.0)  # Equal weights make gradients comparable.
        self._sync = compress(self._model, codec) if codec else None
        torch.manual_seed(dist.get_rank())
        self._tokens = torch.randint(VOCABULARY, (workload.batch, workload.seq_len)).to(device)
        self.time_steps(COMPARED_STEP)
        self.gradients = [p.grad.cpu() for p in model.parameters() if p.grad is not None]
        self._optimizer.param_groups[0]["lr"] = 1e-4
        self.time_steps(workload.warmup_steps)

    def time_steps(self, count: int) -> float:
        """Train, and return the slower rank's seconds per step."""
        began_s = time.perf_counter()
        for _ in range(count):
            self._tokens = (self._tokens + 1) % VOCABULARY
            self._optimizer.zero_grad()
            self._model(input_ids=self._tokens, labels=self._tokens).loss.backward()
            self._optimizer.step()
        synchronize(self._tokens.device)
        seconds = torch.tensor((time.perf_counter() - began_s) / count)
        dist.all_reduce(seconds, dist.ReduceOp.MAX)
        return seconds.item()

    def describe(self, plain: CodecReplica) -> dict[str, Any]:
        """Compare the gradients with plain DDP's, and the weights with the other rank's. Both ranks must call this."""
        weights = parameters_to_vector(self._model.parameters()).detach().cpu()
        gathered = [torch.empty_like(weights) for _ in range(dist.get_world_size())]
        dist.all_gather(gathered, weights)
        pairs = zip(self.gradients, plain.gradients, strict=True)
        errors = torch.stack([(gradient - exact).norm() / exact.norm() for gradient, exact in pairs])
        return {
            "codec": self._sync.stats()["name"] if self._sync else "none",
            "gradient_error": errors.max().item(),
            "replicas_equal": all(torch.equal(weights, other) for other in gathered),
        }


def compare_steps(workload: Workload) -> CheckResult:
    """Time the contenders in alternating trials. Only wrong gradients or unequal replicas fail the check.

    With one GPU, both ranks share it over Gloo, because NCCL refuses two ranks on one device.
    """
    gpus = find_cuda().count
    device = torch.device("cuda", find_place().rank % gpus)
    set_current_device(device)
    backend = "cpu:gloo,cuda:nccl" if gpus > 1 else "gloo"
    dist.init_process_group(backend)
    replicas = {name: CodecReplica(codec, workload, device) for name, codec in CODECS.items()}
    step_s = _time_replicas(replicas, workload.rounds)
    rows = {name: {"step_s": step_s[name], **replica.describe(replicas["plain"])} for name, replica in replicas.items()}
    problems = find_problems(rows)
    times = [f"{name} {1000 * row['step_s']:.1f} ms" for name, row in rows.items()]
    summary = ", ".join(problems or times) + ("" if gpus > 1 else " (two ranks share one GPU)")
    dist.all_reduce(torch.zeros(1))  # Neither rank may exit while the other still receives the weights.
    return make_check_result(not problems, summary, backend=backend, contenders=rows)


def _time_replicas(replicas: dict[str, CodecReplica], rounds: int) -> dict[str, float]:
    """Return each replica's median seconds per step. All ranks see the same times, so they stop together."""
    trials: dict[str, list[float]] = {name: [] for name in replicas}
    for _ in range(rounds):
        for name, replica in replicas.items():
            trials[name].append(replica.time_steps(TRIAL_STEPS))
        if TRIAL_STEPS * sum(map(sum, trials.values())) > TIMING_S:
            break
    return {name: statistics.median(seconds) for name, seconds in trials.items()}


def find_problems(rows: dict[str, dict[str, Any]]) -> list[str]:
    """List the contenders whose replicas differ, or whose gradient error is large or NaN."""
    problems = [f"{name}: the replicas differ" for name, row in rows.items() if not row["replicas_equal"]]
    return problems + [
        f"{name}: a gradient is off by {row['gradient_error']:.2f} of its norm"
        for name, row in rows.items()
        if not row["gradient_error"] <= MAX_GRADIENT_ERROR
    ]


def check_against_cpu(folder: Path) -> CheckResult:
    """Compare a run on one GPU with the same run on the CPU, in fp32 and in the GPU's default precision."""
    cpu = _train(folder / "cpu", FP32, "run.device=cpu")
    fp32 = compare_losses("fp32 against the CPU", _train(folder / "fp32", FP32), cpu, FP32_TOLERANCE)
    mixed = compare_losses("default precision", _train(folder / "mixed"), cpu, MIXED_TOLERANCE)
    passed = fp32.status == mixed.status == "passed"
    return make_check_result(
        passed, f"{fp32.summary}; {mixed.summary}", fp32=fp32.details, default_precision=mixed.details
    )


def check_default_precision(folder: Path) -> CheckResult:
    """Check that LoRA trains in 16 bits and with fused layers by default, and that its losses are those of fp32."""
    settings = ("lora.rank=4", "run.fused_kernels=on")
    losses, expected = _train(folder / "default", *settings), _train(folder / "fp32", *settings, FP32)
    uses = read_run(RunFolder(folder / "default")).uses
    result = compare_losses(f"{uses['Precision']} against fp32", losses, expected, MIXED_TOLERANCE)
    unfused = [name for name in (LORA, MERGED, GATED_MLP) if name not in uses[FUSED_KERNELS].split(", ")]
    passed = result.status == "passed" and not unfused and not uses["Precision"].startswith("fp32")
    summary = result.summary + f"; not fused: {', '.join(unfused)}" * bool(unfused)
    return make_check_result(passed, summary, uses=uses, **result.details)


def check_compiled_shapes(workload: Workload) -> CheckResult:
    """Check that compiled blocks serve a small batch, one sample, and a batch beyond Inductor's guards on size."""
    from transformers import LlamaConfig, LlamaForCausalLM

    device, width = torch.device("cuda", 0), workload.hidden
    if workload is not QUICK and (reason := missing_compiler(device)):
        return CheckResult(status="skipped", summary=reason)
    sizes = {"hidden_size": width, "intermediate_size": width, "num_hidden_layers": 1, "num_attention_heads": 8}
    model: Any = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, use_cache=False, **sizes))
    backend = "eager" if workload is QUICK else "inductor"
    CompiledForward(model.to(device).model.layers[0], partial(torch.compile, dynamic=True, backend=backend)).on = True
    TALLY.reset(is_counting=True)
    for samples in (4, 1, 8 * workload.batch):
        tokens = torch.randint(VOCABULARY, (samples, workload.seq_len)).to(device)
        with forward_context("bf16" if gpu_supports(device, torch.bfloat16) else "fp16", device):
            loss = model(input_ids=tokens, labels=tokens).loss
        loss.backward()
    problem = TALLY.missed.get(COMPILE)
    return make_check_result(COMPILE in TALLY.used and not problem, problem or f"3 batch shapes ran with {backend}")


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


def check_shortage(folder: Path) -> CheckResult:
    """Make two allocations fail in the first step. The losses must not change, and micro-batches must grow again."""
    settings, shortage = (FP32, "batch.global=4", f"run.steps={FIRST_WAIT + 2}"), _Shortage(failures=2)
    expected = _train(folder / "ample", *settings)[-STEPS:]
    losses = _train(folder / "short", *settings, callbacks=[shortage])[-STEPS:]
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
