"""A script with `attach`, epochs, a DataLoader and kept state, whose members may change."""

import json
import os
import sys
from pathlib import Path

import torch
from elastic_models import counting
from torch.utils.data import DataLoader, DistributedSampler

import trainingkit as tk

EPOCHS, SAMPLES = int(sys.argv[1]), 48
data = torch.randint(256, (SAMPLES, 8), generator=torch.Generator().manual_seed(int(os.environ.get("DATA_SEED", "1"))))
torch.manual_seed(os.getpid())  # the replicas start with different weights
model = counting(pause_s=float(sys.argv[2]))
average = torch.optim.swa_utils.AveragedModel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, int(sys.argv[3])) if sys.argv[3:] else None
settings = {
    "run": {"folder": "runs/job", "log_every": 1, "tune": False},
    "step": {"clip_norm": 0.0},
    "sync": {"codec": "all|int4(block=64)"},
    "balance": "off",
    "membership": {"min_hosts": 1},
}


def loss_fn(model, batch):
    return model(batch, batch)["loss"]


with tk.attach(model, optimizer, settings, scheduler=scheduler) as kit:
    kit.keep("average", average)
    loader = DataLoader(data, batch_size=2, sampler=DistributedSampler(data, kit.world_size, kit.rank))
    validation = DataLoader(data, batch_size=4, sampler=DistributedSampler(data, kit.world_size, kit.rank))
    for _ in kit.epochs(EPOCHS):
        for batch in kit.batches(loader):
            before = kit.step_number
            kit.step(loss_fn, batch)
            if kit.step_number > before:
                average.update_parameters(model)
        kit.evaluate(validation, loss_fn)
Path("result.json").write_text(json.dumps({"steps": kit.step_number, "averaged": int(average.n_averaged)}))
sys.exit(kit.exit_code)
