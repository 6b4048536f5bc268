"""Compare the gradients and step times of plain DDP, int4 and "auto" on two ranks.

With one GPU, both ranks share it over Gloo, because NCCL refuses two ranks on one device.
"""

from __future__ import annotations

import time
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

from trainingkit.api import compress
from trainingkit.bench import paired
from trainingkit.bench.gpu.report import CheckResult, make_check_result
from trainingkit.bench.gpu.spec import INT4, Workload
from trainingkit.bench.result import describe_aa
from trainingkit.cluster.rank import find_place
from trainingkit.device import find_cuda, set_current_device, synchronize

CODECS = {"plain": None, "plain again": None, "int4": INT4, "auto": "auto"}
VOCABULARY = 256
COMPARED_STEP = 4
"""The step whose gradients are compared. The first two steps are never compressed."""
TRIAL_STEPS = 2
TIMING_S = 30.0
MAX_GRADIENT_ERROR = 0.4
"""Rounding to int4 changes a gradient by 0.1 to 0.2 of its norm, and a stale or missing bucket by about 1."""


class Replica:
    """This rank's copy of a small decoder, trained on random tokens with one codec."""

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

    def describe(self, plain: Replica) -> dict[str, Any]:
        """Compare the gradients with plain DDP's and the weights with the other rank's, on both ranks."""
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
    """Time the contenders in alternating trials. Only wrong gradients or unequal replicas fail the check."""
    gpus = find_cuda().count
    device = torch.device("cuda", find_place().rank % gpus)
    set_current_device(device)
    backend = "cpu:gloo,cuda:nccl" if gpus > 1 else "gloo"
    dist.init_process_group(backend)
    replicas = {name: Replica(codec, workload, device) for name, codec in CODECS.items()}
    rounds = workload.rounds
    plan = paired.Plan(
        "plain", "plain again", ("int4", "auto"), rounds=rounds, most_rounds=rounds, budget_s=TIMING_S / TRIAL_STEPS
    )
    trials = paired.measure(plan, lambda name: replicas[name].time_steps(TRIAL_STEPS))
    rows = {
        name: {"step_s": trials.median_s(name), **replicas[name].describe(replicas["plain"])}
        for name in (plan.reference, *plan.judged)
    }
    problems = find_problems(rows)
    times = [f"{name} {1000 * row['step_s']:.1f} ms" for name, row in rows.items()]
    summary = ", ".join(problems or times) + ("" if gpus > 1 else " (two ranks share one GPU)")
    noise = describe_aa(paired.aa(plan, trials), trials.rounds, plan.reference)
    dist.all_reduce(torch.zeros(1))  # Neither rank may exit while the other still receives the weights.
    return make_check_result(not problems, summary, backend=backend, contenders=rows, aa=noise)


def find_problems(rows: dict[str, dict[str, Any]]) -> list[str]:
    """List the contenders whose replicas differ, or whose gradient error is large or NaN."""
    problems = [f"{name}: the replicas differ" for name, row in rows.items() if not row["replicas_equal"]]
    return problems + [
        f"{name}: a gradient is off by {row['gradient_error']:.2f} of its norm"
        for name, row in rows.items()
        if not row["gradient_error"] <= MAX_GRADIENT_ERROR
    ]
