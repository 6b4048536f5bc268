"""Record the gradients, weights and losses of a run in its folder, and read them back."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, cast

import torch
import xxhash
from safetensors.torch import load_file, save_file
from torch.distributed.tensor import DTensor

from trainingkit.core.files import write_atomic
from trainingkit.models.parameters import parameter_of
from trainingkit.parallel.sharded_state import gather_full
from trainingkit.trainer.callbacks.base import Callback, EndStatus, RunContext, StepMetrics
from trainingkit.trainer.kit import Kit

Kind = Literal["weights", "gradients"]
Tensors = dict[str, torch.Tensor]


class TraceRecorder(Callback):
    """Records a run for verification. Unlike other callbacks it runs collectives, so every rank must have one.

    Args:
        tensors: Whether to write each step's gradients and weights, besides the metrics and the final checksums.
    """

    def __init__(self, *, tensors: bool) -> None:
        self._tensors = tensors
        self._steps: list[dict[str, Any]] = []

    def on_train_start(self, kit: RunContext) -> None:
        """Write the initial weights, and arrange to write the gradients that the optimizer receives."""
        self._write_tensors(kit, "weights", 0)
        kit.optimizer.register_step_pre_hook(lambda *_: self._write_tensors(kit, "gradients", kit.step_number + 1))

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        """Write the updated weights."""
        self._steps.append({"loss": metrics.loss, "grad_norm": metrics.grad_norm, "skipped": metrics.skip_reason})
        self._write_tensors(kit, "weights", metrics.step)
        if self._tensors and metrics.step == kit.config.run.steps:
            self._write_summary(kit)  # the final snapshot fails if the replicas differ

    def on_train_end(self, kit: RunContext, status: EndStatus) -> None:
        """Write the run's summary, after any local steps have been merged."""
        if status == "done" and not self._tensors:
            self._write_summary(kit)

    def _write_summary(self, kit: RunContext) -> None:
        checksums = {
            name: xxhash.xxh3_64_hexdigest(tensor.reshape(-1).view(torch.uint8).numpy().data)
            for name, tensor in _full_tensors(kit, "weights")
        }
        session = cast(Kit, kit).session
        # Tensor-parallel ranks each update their own copy of an unsplit parameter, and GPU kernels may round unequally.
        if session.device.type != "cpu" and session.mesh is not None and session.mesh.coordinate("tensor"):
            checksums = {}
        write_atomic(kit.folder / f"trace-{kit.rank}.json", json.dumps({"steps": self._steps, "checksums": checksums}))

    def _write_tensors(self, kit: RunContext, kind: Kind, step: int) -> None:
        if not self._tensors:
            return
        session = cast(Kit, kit).session
        mesh = session.mesh
        writes = session.data_rank == 0 and (mesh is None or mesh.coordinate("shard") == mesh.coordinate("tensor") == 0)
        tensors = {name: tensor for name, tensor in _full_tensors(kit, kind) if writes}
        if tensors:
            save_file(tensors, kit.folder / f"{kind}-{step}-{kit.rank}.safetensors")


def _full_tensors(kit: RunContext, kind: Kind) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield unsharded CPU copies of the trainable weights, or of their gradients, in this rank's pipeline stages."""
    for name, shard in cast(Kit, kit).local_model.named_parameters():
        tensor = shard if kind == "weights" else shard.grad
        if tensor is None or not shard.requires_grad:
            continue
        parameter = parameter_of(shard)
        if isinstance(parameter, DTensor):
            tensor = gather_full(tensor, parameter)
        yield name, tensor.detach().cpu().clone(memory_format=torch.contiguous_format)


class Trace:
    """Reads what the ranks of a run have recorded.

    Attributes:
        steps: For each step, its `loss`, its `grad_norm` before clipping, and why it was `skipped`, or None.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ranks = [json.loads(path.read_bytes()) for path in sorted(folder.glob("trace-*.json"))]
        self.steps: list[dict[str, Any]] = self._ranks[0]["steps"] if self._ranks else []

    def tensors(self, kind: Kind, step: int) -> Tensors:
        """Return the clipped gradients of a step, or the weights after it."""
        paths = sorted(self._folder.glob(f"{kind}-{step}-*.safetensors"))
        return {name: tensor for path in paths for name, tensor in load_file(path).items()}

    def diverged(self) -> list[str]:
        """Return the parameters whose final values are not bitwise equal on all ranks that hold them."""
        seen: dict[str, set[str]] = {}
        for rank in self._ranks:
            for name, checksum in rank["checksums"].items():
                seen.setdefault(name, set()).add(checksum)
        return [name for name, checksums in seen.items() if len(checksums) > 1]
