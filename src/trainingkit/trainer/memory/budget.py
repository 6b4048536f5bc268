"""Keep peak memory within `memory.budget`, by telling the `BlockChooser` how much room the measured peaks leave.

1. The first steps checkpoint all blocks, which minimizes memory.
2. The peak of step 3, including gradients and optimizer states, shows how much is left for activations.
3. The peak is checked after every step. If it nears the budget, that room shrinks by the excess.

In a recipe's run, `fitting.py` also treats the budget as the device's size, for micro-batches and weight streaming.
A pipeline is cut and checkpointed for the budget in advance (`balance/stage_memory.py`), and fully after an overrun.
Tensor-parallel ranks also recompute a block together, so they all follow the one that is shortest of memory.

Loading, evaluation and snapshots are measured too. If a peak exceeds the budget and checkpointing cannot lower it, all
ranks stop as they do for a signal, and the error is raised once their snapshot is written (`trainer/loop/loop.py`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from trainingkit.cluster.allocator import MAX_MMAP_THRESHOLD, return_freed_memory
from trainingkit.cluster.peak_memory import peak_bytes, reset_peak
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.sections import BUDGET
from trainingkit.core.errors import OutOfMemory, StepError
from trainingkit.core.units import format_bytes
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.trainer.balance.stage_memory import checkpoint_all_lengths
from trainingkit.trainer.memory.accounting import MemoryAccounting
from trainingkit.trainer.memory.checkpointing import BlockChooser
from trainingkit.trainer.memory.fitting import MemoryFitter
from trainingkit.trainer.state.control import StopRequest

CHOOSE_STEP = 3
"""The step, counted from process start, after which blocks may keep their activations."""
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
    """Compares one rank's peaks with its memory budget, and corrects or reports an overrun.

    Args:
        budget: The limit in bytes, for the process or its GPU.
        accounting: Provides the memory breakdown for the error when the budget is too small.
        stop: Receives the request to end the run.
        fitter: Plans each pass, and streams more weights if checkpointing is not enough.
        mesh: The run's mesh, if it has one. All its ranks must then call `after_step` together.

    Attributes:
        blocks: Chooses the checkpointed blocks. It is None in a pipeline.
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
        mesh: Mesh | None = None,
    ) -> None:
        self._mesh = mesh
        self.peaks: dict[str, int] = {}
        self.overrun: Overrun | None = None
        self._stop = stop
        self._fitter = fitter
        self._pending_peak = 0
        self._has_chosen = False
        self._budget = budget
        self._device = device
        self._accounting = accounting
        self._steps = 0
        self._pipeline = model if isinstance(model, Pipeline) else None
        self._step_checkpointing = contextlib.ExitStack()
        self.blocks: BlockChooser | None = None
        if self._pipeline is None:
            self.blocks = BlockChooser(model, verifies=True) if fitter is None else fitter.blocks
            self.blocks.budget_room = 0
        self._plan_step()

    def after_step(self) -> str | None:
        """Check memory after a step, and return a notice for the user if checkpointing changed."""
        self._steps += 1
        peak = max(self._pending_peak, peak_bytes(self._device))
        self._pending_peak = 0
        blocks = self.blocks
        keeps_activations = blocks is not None and any(count < len(blocks) for count in blocks.step_counts)
        # The first steps also measure the blocks, so later ones may need less.
        is_measured = self._steps >= CHOOSE_STEP
        self._record_peak(STEP, peak, is_fatal=is_measured and not keeps_activations)
        if self._pipeline is not None and self._largest_among_peers(int(peak > self._budget)):
            checkpoint_all_lengths(self._pipeline)
        spare_bytes = USABLE_FRACTION * self._budget - peak
        is_too_close = keeps_activations and spare_bytes < 0
        if self._steps <= CHOOSE_STEP or is_too_close:
            reset_peak(self._device)

        count = None
        # The peak of a step without samples says nothing about activations.
        if blocks is not None and blocks.step_counts and is_measured and (is_too_close or not self._has_chosen):
            if not self._has_chosen and SNAPSHOT not in self.peaks:
                spare_bytes -= self._accounting.staging_bytes()
            self._has_chosen = True
            count = blocks.calibrate(spare_bytes)
        planned = self._plan_step()
        if blocks is None or count is None:
            return None
        return self._describe_choice(max(count, planned), len(blocks), peak)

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

    def close(self) -> None:
        """Remove checkpointing from the model and restore its KV cache setting."""
        self._step_checkpointing.close()
        if self.blocks is not None:
            self.blocks.close()

    def _plan_step(self) -> int:
        """Checkpoint the same blocks in all passes of the next step, unless a fitter does. Return their number."""
        if self.blocks is None or self._fitter is not None:
            return 0
        self._step_checkpointing.close()
        self.blocks.begin_step()
        needed = self._largest_among_peers(self.blocks.count(1, self.blocks.budget_room))
        self._step_checkpointing.enter_context(self.blocks.checkpointed(self.blocks.choose(1, at_least=needed)))
        return needed

    def _largest_among_peers(self, value: int) -> int:
        """Return the largest value among this rank's tensor-parallel group."""
        if self._mesh is None or self._mesh.degrees.tensor == 1:
            return value
        largest = torch.tensor(value, device="cpu")
        dist.all_reduce(largest, dist.ReduceOp.MAX, self._mesh.host_group("tensor"))
        return int(largest)

    def _describe_choice(self, checkpointed: int, blocks: int, peak: int) -> str:
        choice = f"{checkpointed} of {blocks} blocks use activation checkpointing"
        if not checkpointed:
            choice = "All activations are kept"
        return f"{choice} for batches of this size: the peak was {format_bytes(peak)} of {format_bytes(self._budget)}."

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
    mesh: Mesh | None = None,
) -> MemoryBudget | None:
    """Return the memory budget that `config` asks for, or None. A script's own loading does not count against it."""
    limit = config.memory.budget_bytes
    if limit is None:
        return None
    if device.type == "cpu" and not retains_freed_memory(config, model):
        return_freed_memory()
    budget = MemoryBudget(limit, model, device, accounting, stop, fitter, mesh)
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


def _release_in_backward(release: Callable[[], None], _module: nn.Module, _args: Any, output: Tensor) -> None:
    if output.requires_grad:
        output.register_hook(lambda _gradient: release())
