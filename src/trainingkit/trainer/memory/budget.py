"""Keep peak memory within `memory.budget` with as little activation checkpointing as possible.

1. The first steps checkpoint all blocks, which minimizes memory.
2. Step 2 runs each block on its real input with and without checkpointing (`MeasuredBlock`). If the gradients differ,
   for example because the block has its own random generator, it is never checkpointed.
3. The peak of step 3, including gradients and optimizer states, shows how much memory is left. Checkpointing is turned
   off where that saves the most time, which is a 0/1 knapsack problem (`blocks_to_keep`).
4. The peak is checked after every step. If it nears the budget, more blocks are checkpointed.

Each rank decides independently, since checkpointing does not change the results. In a recipe's run, `fitting.py` treats
the budget as the device's size. It checkpoints further blocks for longer micro-batches, and streams frozen weights.
A pipeline is cut and checkpointed for the budget in advance (`balance/stage_memory.py`), and fully after an overrun.

Loading, evaluation and snapshots are measured too. If a peak exceeds the budget and checkpointing cannot lower it, all
ranks stop as they do for a signal, and the error is raised once their snapshot is written (`trainer/loop/loop.py`).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from trainingkit.cluster.allocator import MAX_MMAP_THRESHOLD, return_freed_memory
from trainingkit.cluster.peak_memory import peak_bytes, reset_peak
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.sections import BUDGET
from trainingkit.core.errors import OutOfMemory, StepError
from trainingkit.core.units import format_bytes
from trainingkit.parallel.activation_checkpointing import disable_kv_cache
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.trainer.balance.stage_memory import checkpoint_all_lengths
from trainingkit.trainer.memory.accounting import MemoryAccounting
from trainingkit.trainer.memory.fitting import MemoryFitter
from trainingkit.trainer.memory.measured_block import MeasuredBlock
from trainingkit.trainer.state.control import StopRequest

KNAPSACK_CELLS = 1000
"""The free memory is divided into this many units. Sizes are rounded up, so the limit is never exceeded."""
MEASURE_STEP, CHOOSE_STEP = 2, 3
"""The steps, counted from process start, in which blocks are measured and chosen."""
USABLE_FRACTION = 0.97
"""Fraction of the budget to fill. The rest absorbs variation between batches."""
LOADING, STEP, EVALUATION, SNAPSHOT = "loading", "step", "evaluation", "snapshot"
"""The phases of a run."""


class Overrun(NamedTuple):
    """A peak above the budget or the device's memory, described so that it can be sent to other ranks.

    Attributes:
        limit: The budget, or None if an allocation has failed.
        is_fatal: Whether the run must end, because neither activation checkpointing nor streaming can prevent it.
    """

    found: str
    limit: str | None
    advice: str
    is_fatal: bool

    def error(self, rank: int, step: int) -> StepError | OutOfMemory:
        """Build the error that reports this overrun on `rank`, and says that `step` was saved."""
        if self.limit is None:
            saved = f"Step {step} is saved." if step else "No step has finished."
            again = "resume the run" if step else "run the command again"
            return OutOfMemory(
                f"Rank {rank} ran out of memory, and cannot reduce its use any further. {saved}",
                field="memory",
                found=self.found,
                expected="enough memory for these and for the next operation",
                next_step=f"If another program holds memory, end it and {again}. Otherwise start a new run that needs "
                f"less:\n             {self.advice}",
            )
        return StepError(
            f"Peak memory exceeds `memory.budget` on rank {rank}. Step {step} is saved, so no work is lost.",
            field=BUDGET,
            found=self.found,
            expected=f"at most {self.limit}",
            next_step=f"Resume with a larger memory.budget, or reduce memory:\n             {self.advice}",
        )


class MemoryBudget:
    """Adjusts activation checkpointing to keep one rank within its memory budget.

    Args:
        budget: The limit in bytes, for the process or its GPU.
        accounting: Provides the memory breakdown for the error when the budget is too small.
        stop: Receives the request to end the run.
        fitter: Streams more weights if checkpointing is not enough.

    Attributes:
        min_peak: Peak bytes with all blocks checkpointed.
        peaks: The highest peak of each phase.
        overrun: The first fatal peak above the budget, or else the latest one that was corrected.
    """

    def __init__(
        self,
        budget: int,
        model: nn.Module,
        device: torch.device,
        accounting: MemoryAccounting,
        stop: StopRequest,
        fitter: MemoryFitter | None = None,
    ) -> None:
        self.min_peak = 0
        self.peaks: dict[str, int] = {}
        self.overrun: Overrun | None = None
        self._stop = stop
        self._fitter = fitter
        self._pending_peak = 0
        self._suspended = False
        self._budget = budget
        self._device = device
        self._accounting = accounting
        self._steps = 0
        self._pipeline = model if isinstance(model, Pipeline) else None
        blocks = model_blocks(model, outline_model(model)) if self._pipeline is None else []
        self._blocks = [MeasuredBlock(module) for module in blocks]
        self._restore_kv_cache = disable_kv_cache(model)

    @property
    def checkpointed(self) -> list[int]:
        """Indices of the checkpointed blocks."""
        return [number for number, block in enumerate(self._blocks) if block.checkpointed and block.gradients_match]

    def after_step(self) -> str | None:
        """Check memory after a step, and return a notice for the user if checkpointing changed."""
        if self._suspended:
            return None
        self._steps += 1
        peak, self._pending_peak = max(self._pending_peak, peak_bytes(self._device)), 0
        retained = [block for block in self._blocks if not block.checkpointed]
        # The first steps also measure the blocks, so later ones may need less.
        self._record_peak(STEP, peak, is_fatal=self._steps >= CHOOSE_STEP and not retained)
        if self._steps == MEASURE_STEP - 1:
            for block in self._blocks:
                block.measure_next()
        if self._steps <= CHOOSE_STEP:
            reset_peak(self._device)
        if self._steps == CHOOSE_STEP and peak <= self._budget and self._pipeline is None:
            return self._choose_blocks(peak)
        return (
            self._checkpoint_more_blocks(peak, retained) if retained and peak > USABLE_FRACTION * self._budget else None
        )

    def end_phase(self, name: str) -> None:
        """Check the peak of a phase other than a step."""
        self._record_peak(name, peak_bytes(self._device), is_fatal=True)
        reset_peak(self._device)

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Measure an evaluation or a snapshot, after releasing the free memory that the CPU allocator has retained."""
        self._pending_peak = max(self._pending_peak, peak_bytes(self._device))
        reset_peak(self._device)
        yield
        self.end_phase(name)

    def finish(self) -> Overrun | None:
        """Check what was allocated after the last step, and return the run's overrun."""
        self._record_peak(STEP, max(self._pending_peak, peak_bytes(self._device)), is_fatal=False)
        return self.overrun

    @contextlib.contextmanager
    def without_checkpointing(self, on: bool = True) -> Iterator[None]:
        """Suspend the memory checks so that a benchmark can time steps. If `on`, also disable checkpointing."""
        before = [block.checkpointed for block in self._blocks]
        for block in self._blocks if on else ():
            block.checkpointed = False
        self._suspended = True
        try:
            yield
        finally:
            self._suspended = False
            for block, checkpointed in zip(self._blocks, before, strict=True):
                block.checkpointed = checkpointed

    def close(self) -> None:
        """Remove checkpointing from the model and restore its KV cache setting."""
        for block in self._blocks:
            block.remove()
        self._restore_kv_cache()

    def _choose_blocks(self, min_peak: int) -> str:
        """Turn off checkpointing for the blocks whose activations fit between `min_peak` and the budget."""
        self.min_peak = min_peak
        reserved = 0 if SNAPSHOT in self.peaks else self._accounting.staging_bytes()
        self._keep_activations(self._blocks, USABLE_FRACTION * self._budget - min_peak - reserved)
        expected = min_peak + sum(block.bytes for block in self._blocks if not block.checkpointed)
        return f"{self._describe_blocks()}: about {format_bytes(expected)} of {format_bytes(self._budget)}."

    def _checkpoint_more_blocks(self, peak: int, retained: Sequence[MeasuredBlock]) -> str:
        """Checkpoint more blocks after a step that came too close to the budget."""
        excess = peak - USABLE_FRACTION * self._budget
        reset_peak(self._device)
        self._keep_activations(retained, sum(block.bytes for block in retained) - excess)
        return f"{self._describe_blocks()}: peak memory was {format_bytes(peak)} of {format_bytes(self._budget)}."

    def _keep_activations(self, blocks: Sequence[MeasuredBlock], available_bytes: float) -> None:
        chosen = blocks_to_keep(
            [block.seconds or 0.0 for block in blocks], [block.bytes for block in blocks], available_bytes
        )
        for number, block in enumerate(blocks):
            block.checkpointed = number not in chosen

    def _describe_blocks(self) -> str:
        checkpointed = self.checkpointed
        if not checkpointed:
            return "All activations are kept for batches of this size"
        seconds = sum(self._blocks[number].seconds or 0.0 for number in checkpointed)
        return (
            f"{len(checkpointed)} of {len(self._blocks)} blocks use activation checkpointing, which costs "
            f"{1000.0 * seconds:.0f} ms per step"
        )

    def _record_peak(self, phase: str, peak: int, *, is_fatal: bool) -> None:
        self.peaks[phase] = max(self.peaks.get(phase, 0), peak)
        if peak <= self._budget or (self.overrun is not None and self.overrun.is_fatal):
            return
        if is_fatal and self._fitter is not None and self._fitter.reserve(peak - int(USABLE_FRACTION * self._budget)):
            is_fatal = False
            reset_peak(self._device)
        if phase == STEP and self._pipeline is not None and checkpoint_all_lengths(self._pipeline):
            is_fatal = False
            reset_peak(self._device)
        found = f"{format_bytes(peak)} in the {phase} phase"
        if is_fatal and phase == STEP:
            breakdown = self._accounting.format_breakdown(peak)
            found += f", even with activation checkpointing in all eligible blocks: {breakdown}"
        advice = self._accounting.advice(peak, missing=peak - self._budget)
        self.overrun = Overrun(found, format_bytes(self._budget), advice, is_fatal)
        if is_fatal:
            self._stop.request(BUDGET)


def make_budget(
    config: KitConfig,
    model: nn.Module,
    device: torch.device,
    accounting: MemoryAccounting,
    stop: StopRequest,
    fitter: MemoryFitter | None = None,
) -> MemoryBudget | None:
    """Return the memory budget that `config` asks for, or None. A script's own loading does not count against it."""
    limit = config.memory.budget_bytes
    if limit is None:
        return None
    if device.type == "cpu" and not retains_freed_memory(config, model):
        return_freed_memory()
    budget = MemoryBudget(limit, model, device, accounting, stop, fitter)
    if isinstance(config, Recipe):
        budget.end_phase(LOADING)
    else:
        reset_peak(device)
    return budget


def begin_loading(config: KitConfig, device: torch.device) -> None:
    """Reset the peak memory statistic if there is a budget, so that earlier work in this process is not counted."""
    if config.memory.budget is not None:
        reset_peak(device)


def retains_freed_memory(config: KitConfig, model: nn.Module) -> bool:
    """Return whether a CPU worker's allocator can afford to retain freed memory, which saves page faults.

    Activation checkpointing normally compensates for the resulting fragmentation. It cannot if the model's state takes
    much of the budget, or if the blocks have convolutions, whose temporary copies fragment the heap either way.
    """
    budget = config.memory.budget_bytes
    if budget is None:
        return True
    layers = (layer for block in model_blocks(model, outline_model(model)) for layer in block.modules())
    if any(isinstance(layer, (nn.Conv2d, nn.Conv3d)) for layer in layers):
        return False
    state = sum(each.nbytes * (4 if each.requires_grad else 1) for each in model.parameters())  # as with AdamW
    return state < budget / 3


def before_large_gradients(model: nn.Module, release: Callable[[], None]) -> None:
    """Call `release` in every backward pass, just before it computes the gradient of a large embedding on a CPU.

    Backward ends with the embedding's dense gradient and its messages. For a large vocabulary these are too large for
    the heap, so they would be mmapped in addition to the free pages that the heap retains. Releasing those pages first
    costs one page fault per page and micro-batch.
    """
    for module in model.modules():
        if isinstance(module, nn.Embedding) and module.weight.is_cpu and module.weight.nbytes >= MAX_MMAP_THRESHOLD:
            module.register_forward_hook(partial(_release_in_backward, release))


def blocks_to_keep(seconds: Sequence[float], sizes: Sequence[float], available_bytes: float) -> set[int]:
    """Return the indices of the blocks that should keep their activations.

    Args:
        seconds: Recomputation time of each block.
        sizes: Activation bytes of each block.
        available_bytes: Total bytes available.
    """
    if sum(sizes) <= available_bytes:
        return set(range(len(sizes)))
    if available_bytes <= 0:
        return {number for number, size in enumerate(sizes) if size <= 0}
    cells = [math.ceil(min(size / available_bytes, 2.0) * KNAPSACK_CELLS) for size in sizes]
    best = [0.0] * (KNAPSACK_CELLS + 1)
    is_chosen: list[list[bool]] = []
    for gain, width in zip(seconds, cells, strict=True):
        row = [False] * (KNAPSACK_CELLS + 1)
        for cell in range(KNAPSACK_CELLS, width - 1, -1):
            if best[cell - width] + gain > best[cell]:
                best[cell], row[cell] = best[cell - width] + gain, True
        is_chosen.append(row)
    chosen, cell = set(), KNAPSACK_CELLS
    for number in reversed(range(len(cells))):
        if is_chosen[number][cell]:
            chosen.add(number)
            cell -= cells[number]
    return chosen


def _release_in_backward(release: Callable[[], None], _module: nn.Module, _args: Any, output: Tensor) -> None:
    if output.requires_grad:
        output.register_hook(lambda _gradient: release())
