"""Choose each rank's device: a separate CUDA device for every rank, or the CPU for all.

A device is usable if a small matmul gives the right result on it. This detects an outdated driver, a GPU for which
PyTorch has no kernels, and a device that another process holds exclusively.

    all ranks have a device    CUDA is used.
    no rank has one            The CPU is used, and the reason is reported.
    only some have one         The job is refused, and the first rank without one is named. Only the workers that
                               TrainingKit's own launcher started on a single host all use the CPU instead.

Before that, a launch is refused if the driver cannot start CUDA at all (`require_working_driver`).
"""

from __future__ import annotations

import contextlib
import json
import os
from dataclasses import dataclass

import torch
import torch.version

from trainingkit.cluster.machine import host_key, is_wsl
from trainingkit.cluster.rank import ALONE
from trainingkit.cluster.rendezvous import Rendezvous
from trainingkit.cluster.tunnel.local import tunnel_address
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_bytes
from trainingkit.device import CudaDevices, find_cuda, gpu_uuid, set_current_device
from trainingkit.device.gpus import cap_allocator, driver_advice

CPU = torch.device("cpu")
TEST_MATRIX_SIZE = 8


@dataclass(frozen=True)
class DeviceChoice:
    """The device selected for a rank.

    Args:
        note: A message for the user if the choice is unexpected.
    """

    device: torch.device
    note: str = ""


def require_working_driver(wanted: str, *, resuming: bool = False) -> None:
    """Raise ConfigError if this host has a GPU on which CUDA cannot start, unless `run.device` is "cpu".

    A stored run may continue with a CPU build of PyTorch. `agree_device` then returns a note.
    """
    if wanted == "cpu" or (resuming and torch.version.cuda is None):
        return
    if (cuda := find_cuda()).problem and cuda.has_access:
        raise ConfigError(
            "This machine has a GPU, but PyTorch cannot use its driver.",
            field="run.device",
            found=cuda.problem,
            expected=f"a driver and a CUDA build of PyTorch that fit together (this is {torch.__version__})",
            next_step=f"{driver_advice()} To train without the GPU, add --set run.device=cpu.",
        )


def agree_device(wanted: str, rendezvous: Rendezvous | None, *, first_index: int = 0) -> DeviceChoice:
    """Choose this rank's device so that all ranks use the same type. All ranks must call this.

    Args:
        wanted: "cpu", "cuda", or "auto", which selects CUDA if it works.
        rendezvous: None for a single process.
        first_index: The first GPU to use, for a single process that shares its host with running workers.

    Raises:
        ConfigError: On all ranks, if CUDA is required and a rank has no usable device, or if only some ranks have one.
    """
    collect = rendezvous.collect if rendezvous else lambda _key, value: [value]
    place = rendezvous.place if rendezvous else ALONE
    settings = collect("device/setting", wanted)
    keys = collect("device/host", host_key())
    names = [key.partition(" ")[0] for key in keys]
    if "cpu" in settings:
        reason = f"run.device is 'cpu' on rank {settings.index('cpu')} ({names[settings.index('cpu')]})"
        if "cuda" in settings:
            raise ConfigError(
                "All ranks must use the same type of device.",
                field="run.device",
                found=f"{reason} and 'cuda' on rank {settings.index('cuda')}",
                next_step="Set run.device to the same value on all hosts, or to 'auto'.",
            )
        return DeviceChoice(CPU, "" if wanted == "cpu" else f"Training on the CPU: {reason}.")
    rank, cuda = place.rank, find_cuda()
    visible = _visible_devices_key(cuda.count, place.local_world_size)
    seen = collect("cuda/seen", json.dumps([visible, tunnel_address()]))
    identities = [json.loads(each)[0] for each in seen]
    if identities.count(identities[rank]) > cuda.count:  # Invited hosts can share GPUs, because Gloo connects them.
        identities = seen
    index = first_index + identities[:rank].count(identities[rank])
    problem = _device_problem(cuda, index, ranks=identities.count(identities[rank]))
    answers = collect("cuda/tried", json.dumps(problem))
    problems = {at: (names[at], text) for at, text in enumerate(map(json.loads, answers)) if text is not None}
    if not problems:
        device = torch.device("cuda", index)
        set_current_device(device)
        if not is_wsl():
            return DeviceChoice(device)
        limit = format_bytes(cap_allocator(device))
        return DeviceChoice(device, f"WSL2: using at most {limit} of GPU memory, because more would spill into RAM.")
    reasons = {at: (host, text) for at, (host, text) in problems.items() if text}
    is_local_launch = rendezvous is None or (place.launcher == "trainingkit" and len(set(keys)) == 1)
    if "cuda" in settings or not (is_local_launch or len(problems) == len(answers)):
        raise _no_device_error(wanted, reasons or problems, len(answers))
    return DeviceChoice(CPU, f"Training on the CPU: {next(iter(reasons.values()))[1]}." if reasons else "")


def try_device(device: torch.device) -> str | None:
    """Run a small matmul on the device. Return a description of the failure, or None."""
    try:
        ones = torch.ones(TEST_MATRIX_SIZE, TEST_MATRIX_SIZE, device=device)
        total = float((ones @ ones).sum())
    except Exception as error:  # torch raises AssertionError, RuntimeError and others of its own
        lines = str(error).strip().splitlines()
        return lines[0].rstrip(".") if lines else type(error).__name__
    return None if total == TEST_MATRIX_SIZE**3 else f"it computes {total:g} where {TEST_MATRIX_SIZE**3} is right"


def _visible_devices_key(count: int, local_ranks: int) -> str:
    """Return a key that is equal on ranks that see the same devices.

    Under `srun --gpus-per-task=1`, each task sees a different GPU as device 0. The key therefore identifies the devices
    if fewer are visible than the host has ranks (`local_ranks`).
    """
    names = []
    if count < local_ranks:
        with contextlib.suppress(Exception):  # `try_device` reports the cause
            names = [gpu_uuid(at) for at in range(count)]
    return json.dumps([host_key(), os.environ.get("CUDA_VISIBLE_DEVICES"), names])


def _device_problem(cuda: CudaDevices, index: int, *, ranks: int) -> str | None:
    """Explain why this rank has no usable device. Return None if it has one, and "" if the host has no GPU."""
    if cuda.count == 0:
        return f"the CUDA device cannot be used ({cuda.problem})" if cuda.problem else ""
    if ranks > cuda.count:
        return f"there are {ranks} workers and {cuda.count} CUDA device{'s' if cuda.count > 1 else ''}"
    failure = try_device(torch.device("cuda", index))
    if failure is None:
        return None
    advice = "nvidia-smi shows whether another program holds it"
    if "no kernel image" in failure:
        advice = "Install a PyTorch build that supports it: builds for CUDA 13 omit GPUs older than the T4"
    return f"the CUDA device {index} cannot compute ({failure}). {advice}"


def _no_device_error(wanted: str, problems: dict[int, tuple[str, str]], ranks: int) -> ConfigError:
    rank, (host, text) = next(iter(problems.items()))
    return ConfigError(
        "Not every worker has a usable CUDA device.",
        field="run.device",
        found=f"{wanted!r}; rank {rank} of {ranks} on {host}: {text or 'no CUDA device is there'}",
        expected="one device per worker",
        next_step="Use as many workers as devices, repair or leave out that host, or set run.device = 'cpu'.",
    )
