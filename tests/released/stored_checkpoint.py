"""Record the checkpoint of a `compress` loop while sparse, delayed messages are in flight, and resume it.

PYTHONPATH=RELEASE/src torchrun --nproc-per-node 2 tests/released/stored_checkpoint.py tests/released/saved-COMMIT/loop
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import program
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk

CODEC = "stream(4, tau=3, keep=0.5)|topk(0.125)|int2"


def train(folder: Path, *, resumes: bool) -> list[float]:
    """Take nine steps, either from the checkpoint in `folder` or to write it. Return this rank's losses."""
    rank = dist.get_rank()
    path = folder / f"rank-{rank}.pt"
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(program.FEATURES, 64), nn.Tanh(), nn.Linear(64, 2)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    sync = tk.compress(model, CODEC, optimizer=optimizer)
    parts = {"model": model.module, "optimizer": optimizer, "sync": sync}
    if resumes:
        for name, state in torch.load(path, weights_only=True).items():
            parts[name].load_state_dict(state)
    batch = [part[rank::2] for part in program.data().tensors]
    losses = []
    for _ in range(9):
        optimizer.zero_grad()
        loss = program.loss_fn(model, batch)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    if not resumes:
        torch.save({name: part.state_dict() for name, part in parts.items()}, path)
    sync.settle()
    sync.close()
    return losses


if __name__ == "__main__":
    target = Path(sys.argv[1])
    target.mkdir(exist_ok=True)
    dist.init_process_group("gloo")
    train(target, resumes=False)
    (target / f"losses-{dist.get_rank()}.json").write_text(json.dumps(train(target, resumes=True)) + "\n")
    dist.destroy_process_group()
