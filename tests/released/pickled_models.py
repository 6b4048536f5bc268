"""Save whole models with a release, as `torch.save(model)` does, together with their outputs on a fixed input.

    PYTHONPATH=RELEASE/src torchrun --nproc-per-node 2 tests/released/pickled_models.py tests/released/pickled-COMMIT

Such files name TrainingKit's hooks and wrappers by import path, and hold their attributes.
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit

CODECS = {"int4": "all|int4", "auto": "auto", "local-steps": "every(3)|all|int4"}


def example() -> torch.Tensor:
    return torch.linspace(-1, 1, 16).reshape(2, 8)


def network() -> nn.Module:
    return nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(2)))


def save(model: nn.Module, path: Path) -> None:
    with torch.no_grad():
        output = model.module(example())
    if dist.get_rank() == 0:
        torch.save({"model": model, "output": output}, path)


def record(folder: Path) -> None:
    dist.init_process_group("gloo")
    folder.mkdir(exist_ok=True)
    for name, codec in CODECS.items():
        model = DistributedDataParallel(network())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        sync = trainingkit.compress(model, codec, optimizer=optimizer)
        for _ in range(2):
            optimizer.zero_grad()
            model(example()).sum().backward()
            optimizer.step()
        save(model, folder / f"{name}.pt")
        sync.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    record(Path(sys.argv[1]))
