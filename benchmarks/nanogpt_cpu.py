"""A nanoGPT configuration that runs its DDP mode on the CPU. Copy it to nanoGPT's `config/cpu.py`.

nanoGPT executes this file in the namespace of `train.py`.
"""

import torch
from torch import nn

device = "cpu"
backend = "gloo"
dtype = "float32"
compile = False


def _stay_on_cpu(_gpu: str) -> None:
    """Undo the choice of a GPU that `train.py` has just made."""
    globals()["device"] = "cpu"


def _wrap_without_device_ids(model: nn.Module, **_: object) -> nn.Module:
    return nn.parallel.DistributedDataParallel(model)


torch.cuda.set_device = _stay_on_cpu
DDP = _wrap_without_device_ids
