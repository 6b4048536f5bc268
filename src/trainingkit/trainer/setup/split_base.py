"""Apply `gpus_per_worker`: find a worker's other GPUs, and divide the frozen blocks by the memory that is free."""

from __future__ import annotations

import torch
from torch import nn

from trainingkit.cluster.devices import try_device
from trainingkit.cluster.machine import is_wsl
from trainingkit.config.recipe import Recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.device import find_cuda, is_gpu
from trainingkit.device.gpus import cap_allocator, have_same_formats
from trainingkit.parallel.gpu_split import GpuSplit
from trainingkit.trainer.balance.split_memory import SplitMemory, check_split
from trainingkit.trainer.memory_model import MemoryModel, device_capacity
from trainingkit.trainer.session.session import Session


def split_base(model: nn.Module, recipe: Recipe, session: Session, info: DataInfo, memory: MemoryModel) -> str:
    """Assign the blocks of a model that is not loaded yet to the worker's GPUs, and return a line for the user."""
    check_split(recipe, info)
    devices = [session.device, *_other_gpus(recipe, session.device)]
    capacities = [device_capacity(recipe, device, 1) for device in devices]
    counts = SplitMemory(model, recipe, memory, info.seq_len or 1).divide(capacities)
    blocks = {device: count for device, count in zip(devices, counts, strict=True) if count}
    sentences = []
    if len(blocks) != recipe.gpus_per_worker:
        sentences.append(
            f"Note: gpus_per_worker is {recipe.gpus_per_worker}, but this worker can use only {len(blocks)}. "
            "Its GPUs must be visible, have free memory and support the same number formats."
        )
    if len(blocks) > 1:
        GpuSplit(model, blocks)
        places = ", ".join(f"{count} on GPU {device.index}" for device, count in blocks.items())
        sentences.append(f"The frozen blocks are split: {places}.")
    return " ".join(sentences)


def _other_gpus(recipe: Recipe, own: torch.device) -> list[torch.device]:
    """Return the usable GPUs of a worker besides its own. Of W workers, worker i gets the GPUs i + W, i + 2 W, ..."""
    if not is_gpu(own):
        return []
    indices = range(own.index, find_cuda().count, recipe.workers)[1 : recipe.gpus_per_worker]
    devices = [torch.device("cuda", index) for index in indices if have_same_formats([own.index, index])]
    devices = [device for device in devices if try_device(device) is None]
    if is_wsl():
        for device in devices:
            cap_allocator(device)
    return devices
