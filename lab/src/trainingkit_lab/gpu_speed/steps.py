"""Compare the gradients and step times of plain DDP, int4 and "auto" on two ranks."""

from __future__ import annotations

import statistics
import time
from typing import Any

import torch
import torch.distributed as dist
import torch.version
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

from trainingkit.api.compression import compress
from trainingkit.cluster.rank import find_place
from trainingkit.device import (
    find_cuda,
    set_current_device,
    synchronize,
)
from trainingkit.gpu_check.report import INT4, CheckResult, make_check_result
from trainingkit.gpu_check.worker import CheckJob
from trainingkit_lab.gpu_speed.workload import Workload, choose_workload

CODECS = {"plain": None, "plain again": None, "int4": INT4, "auto": "auto"}
"""The two plain replicas differ only by the noise of the timing."""
VOCABULARY = 256
COMPARED_STEP = 4
"""The step whose gradients are compared. The first two steps are never compressed."""
TRIAL_STEPS = 2
TIMING_S = 30.0
MAX_GRADIENT_ERROR = 0.4
"""Rounding to int4 changes a gradient by 0.1 to 0.2 of its norm, and a stale or missing bucket by about 1."""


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


def compare_steps(job: CheckJob) -> CheckResult:
    """Time the contenders in alternating trials. Only wrong gradients or unequal replicas fail the check.

    With one GPU, both ranks share it over Gloo, because NCCL refuses two ranks on one device.
    """
    workload = choose_workload(job)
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
