"""A plain DDP script on a GPU with `compress(model)`. It writes the level of each step to the file in its argument."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit

STEPS = 24


def main() -> None:
    """Train with automatic compression on GPUs, and write each step's compression level to the given JSON file."""
    torch.set_num_threads(1)
    device = torch.device("cuda", int(os.environ["RANK"]))
    torch.cuda.set_device(device)
    # The lab's hosts share this machine's GPUs, and NCCL would take the first on both.
    dist.init_process_group("nccl", device_id=device)
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(512, 512), nn.Tanh(), nn.Linear(512, 512), nn.Tanh(), nn.Linear(512, 4))
    model = DistributedDataParallel(layers.cuda(), init_sync=False)
    sync = trainingkit.compress(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    torch.manual_seed(dist.get_rank())
    levels = []
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(torch.randn(1024, 512).cuda()).square().mean().backward()
        optimizer.step()
        levels.append(sync.stats()["name"])
    if dist.get_rank() == 0:
        Path(sys.argv[1]).write_text(json.dumps(levels))
    sync.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
