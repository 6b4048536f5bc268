"""An ordinary DDP script that trains tasks of `bench streaming`. Rank 0 saves each model in the working directory."""

from __future__ import annotations

import argparse
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from trainingkit_lab.bench.suite.streaming.tasks import TASKS, Task


def norms_file(case: str, rank: int) -> str:
    """Return the name of the file with a rank's gradient norms."""
    return f"{case}-norms-{rank}"


def train(name: str, seed: int, options: argparse.Namespace) -> tuple[Task, torch.Tensor]:
    """Build and train one task. All ranks must call this.

    Returns:
        The task, and the norm of one gradient in each step. It differs between ranks exactly in local steps.
    """
    torch.default_generator.manual_seed(seed)
    task = TASKS[name]()
    model = DistributedDataParallel(task.model, bucket_cap_mb=100)  # PowerSGD's hook needs a single bucket on Gloo.
    if options.powersgd:
        state: Any = PowerSGDState(None, 8, start_powerSGD_iter=2)
        state.orthogonalization_epsilon = 1e-12
        model.register_comm_hook(state, powerSGD_hook)
    steps = round(options.length * task.steps)
    peak_lrs = [options.lr_scale * group["lr"] for group in task.optimizer.param_groups]
    watched = task.optimizer.param_groups[-1]["params"][-1]
    norms = []
    for step in range(steps):
        task.optimizer.zero_grad()
        first_share = dist.get_rank() * options.shares
        for share in range(first_share, first_share + options.shares):
            torch.default_generator.manual_seed((seed + 1) * 10**6 + 100 * step + share)
            (task.loss(model) / options.shares).backward()
        norms.append(watched.grad.norm())
        if task.max_norm is not None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), task.max_norm)
        for group, peak_lr in zip(task.optimizer.param_groups, peak_lrs, strict=True):
            group["lr"] = peak_lr * task.schedule((step + 0.5) / steps)
        task.optimizer.step()
        task.after_step()
    return task, torch.stack(norms)


def main() -> None:
    """Train the cases that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="+", metavar="TASK-SEED")
    parser.add_argument("--length", type=float, default=1.0, help="multiplies the steps")
    parser.add_argument("--lr-scale", type=float, default=1.0)
    parser.add_argument("--shares", type=int, default=1, help="the number of hosts whose batches each rank computes")
    parser.add_argument("--powersgd", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    for case in options.cases:
        name, _, seed = case.partition("-")
        task, norms = train(name, int(seed), options)
        torch.save(norms, norms_file(case, dist.get_rank()))
        if dist.get_rank() == 0:
            torch.save(task.saved_model.state_dict(), case)
        dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
