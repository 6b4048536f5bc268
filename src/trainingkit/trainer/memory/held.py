"""Break down a rank's memory use during training, and explain out-of-memory errors."""

from __future__ import annotations

import torch
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.cluster.machine import staging_limit
from trainingkit.cluster.peak_memory import peak_bytes, process_bytes
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.sections import NO_BALANCE
from trainingkit.core.errors import OutOfMemory, TrainingKitError, is_out_of_memory
from trainingkit.core.units import format_bytes
from trainingkit.optim.small_states import can_be_small
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.recovery.dtensors import local_bytes
from trainingkit.trainer.memory.allocations import ACTIVATIONS
from trainingkit.trainer.memory.remedies import GRADIENTS, PARAMETERS, PROCESS, STATES, advice, find_remedies

BALANCE_ADVICE = (
    "If other ranks have free memory, balance = 'auto' gives this rank a smaller part of each batch. This needs "
    "trainingkit's Loader, or a DataLoader with a DistributedSampler."
)


class MemoryAccounting:
    """Attributes a loop's memory to categories. Create it before the first step, to get a clean baseline.

    Args:
        ranks: The world size.
        held: The module that holds this rank's parameter shards. Defaults to `model`.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        device: torch.device,
        config: KitConfig,
        *,
        ranks: int,
        held: nn.Module | None = None,
    ) -> None:
        self._model = model
        self._parameters = list((model if held is None else held).parameters())  # FSDP swaps them during a step
        self._optimizer = optimizer
        self._device = device
        self._config = config
        self._ranks = ranks
        on_host = device.type == "cpu"
        if on_host:
            return_free_pages()  # exclude memory freed by an earlier loop
        self._process = max(0, process_bytes().get("VmRSS", 0) - sum(self._tensors().values())) if on_host else 0

    def parts(self, peak: int) -> dict[str, int]:
        """Return bytes per category, largest first. Unexplained memory counts as activations."""
        sizes = self._tensors() | {PROCESS: self._process}
        if self._config.frees_gradients_early and sizes[STATES] and not sizes[GRADIENTS]:
            sizes[GRADIENTS] = local_bytes(each for each in self._parameters if each.requires_grad)
        sizes[ACTIVATIONS] = max(0, peak - sum(sizes.values()))
        return dict(sorted(sizes.items(), key=lambda part: -part[1]))

    def _tensors(self) -> dict[str, int]:
        """Return the bytes of parameters, gradients and optimizer states."""
        states = [value for state in self._optimizer.state.values() for value in state.values()]
        return {
            PARAMETERS: local_bytes(self._parameters),
            GRADIENTS: local_bytes(each.grad for each in self._parameters if each.grad is not None),
            STATES: local_bytes(value for value in states if isinstance(value, torch.Tensor)),
        }

    def staging_bytes(self) -> int:
        """Return an upper bound on the device memory that snapshots will keep for staging."""
        if self._device.type != "cpu":
            return 0
        config, tensors = self._config, self._tensors()
        limit = staging_limit(config.snapshot.staging, on_gpu=False, budgeted=config.memory.budget is not None)
        return min(limit, tensors[PARAMETERS] + tensors[STATES])

    def format_breakdown(self, peak: int) -> str:
        """Format the breakdown as one line."""
        return ", ".join(f"{name} {format_bytes(size)}" for name, size in self.parts(peak).items() if size)

    def advice(self, peak: int, *, missing: int = 0) -> str:
        """Describe the three cheapest remedies."""
        parts = self.parts(peak)
        parts[GRADIENTS] = parts[GRADIENTS] or parts[PARAMETERS]  # The first step may have failed before backward.
        if not parts[STATES] and type(self._optimizer).__name__ in ("AdamW", "Adam"):
            parts[STATES] = 2 * parts[PARAMETERS]
        blocks = len(model_blocks(self._model, outline_model(self._model)))
        small = can_be_small(self._optimizer)
        return advice(
            find_remedies(parts, self._config, ranks=self._ranks, blocks=blocks, missing=missing, small_states=small)
        )

    def explain_error(self, error: BaseException) -> BaseException:
        """Convert an allocation failure to `OutOfMemory` with a breakdown and remedies.

        Other errors are returned unchanged. The explanation is also added as a note to the original error, for scripts
        that catch it.
        """
        if isinstance(error, TrainingKitError) or not is_out_of_memory(error):
            return error
        peak = peak_bytes(self._device)
        first_line = (str(error).strip() or "no memory left").splitlines()[0]
        explanation = OutOfMemory(
            "A worker ran out of memory.",
            field="memory",
            found=f"{format_bytes(peak)} in use: {self.format_breakdown(peak)} ({first_line})",
            expected="enough memory for these and for the next operation",
            next_step=self.advice(peak) + (f"\n             {BALANCE_ADVICE}" if self._may_be_balanced() else ""),
        )
        error.add_note(str(explanation))
        explanation.__cause__ = error  # Keep the original traceback for the log.
        return explanation

    def _may_be_balanced(self) -> bool:
        """Return whether enabling `balance` could move samples from this rank to others."""
        is_model_parallel = isinstance(self._config, Recipe) and self._config.parallel.spreads
        return self._ranks > 1 and self._config.balance == NO_BALANCE and not is_model_parallel
