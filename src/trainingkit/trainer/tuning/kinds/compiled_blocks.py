"""Apply `torch.compile` to the model's repeated blocks if the run is long enough to repay the compile time.

Blocks are compiled individually. Identical blocks then share their code, and gradients become ready block by block, so
that communication overlaps with the backward pass.
"""

from __future__ import annotations

from typing import Any

from trainingkit.core.logging import LOG
from trainingkit.device import is_gpu
from trainingkit.models.speedups import COMPILE, TALLY
from trainingkit.parallel.activation_checkpointing import disable_kv_cache
from trainingkit.trainer.tuning.choose import RUN_CHOICES
from trainingkit.trainer.tuning.compiled_forward import CompiledForward, compile_blocks
from trainingkit.trainer.tuning.compiling import COMPILED, MIN_REPAYING_RUN_S, PLAIN, compile_obstacle, dynamic_shapes
from trainingkit.trainer.tuning.first_batch import SOURCES, FirstBatch
from trainingkit.tuning import Choice, Winner, max_relative_error

MIN_RUN_S = 180.0
"""Shorter runs are never compiled."""
MIN_TRIAL_RUN_S = MIN_REPAYING_RUN_S
"""The shortest run that is benchmarked."""


@RUN_CHOICES.register(COMPILE)
class CompiledBlocks:
    """Chooses between eager and compiled blocks."""

    def __init__(self, first: FirstBatch) -> None:
        self._first = first
        self._blocks: list[CompiledForward] = []

    def obstacle(self) -> str | None:
        """Return why the model cannot be compiled, or None."""
        first = self._first
        if first.recipe.run.compile != "auto":
            return f"run.compile is '{first.recipe.run.compile}'"
        if first.recipe.run.deterministic and is_gpu(first.session.device):  # See `will_compile`.
            return "run.deterministic is set"
        return compile_obstacle(first.recipe, first.session, first.model)

    def choice(self) -> Choice:
        """Return the eager and compiled candidates."""
        candidates = {PLAIN: lambda: self._run_trial_step(on=False), COMPILED: lambda: self._run_trial_step(on=True)}
        first = self._first
        case = (
            f"{first.case}, {first.session.threads} threads{', any batch size' if first.batch_size_may_change else ''}"
        )
        case += ", bf16 weights" if first.recipe.precision.weights == "bf16" else ""
        return Choice(
            COMPILE,
            candidates,
            PLAIN,
            device=first.session.device.type,
            case=case,
            tolerance=first.tolerance,
            sources=SOURCES,
            needs_all=True,
        )

    def is_worth_benchmarking(self, run_s: float) -> bool:
        """Return whether the run is long enough to try compiling."""
        return run_s >= MIN_TRIAL_RUN_S

    def repays_startup(self, winner: Winner, run_s: float) -> bool:
        """Return whether the time saved exceeds the compile time."""
        return winner.taken == PLAIN or (
            run_s >= MIN_RUN_S and run_s * (1.0 - 1.0 / max(1.0, winner.speedup)) > winner.first_s
        )

    def apply_candidate(self, name: str) -> str:
        """Accept compiled blocks if they match eager mode. `apply_compile_setting` installs them for training."""
        is_accepted = name == COMPILED and self._matches_eager()
        for block in self._blocks:
            block.remove()
        self._blocks = []
        return COMPILED if is_accepted else PLAIN

    def _matches_eager(self) -> bool:
        """Check that compiled and eager blocks give the same loss and gradients, even for a cached winner."""
        try:
            plain = self._run_trial_step(on=False)
            relative_error = max_relative_error(self._run_trial_step(on=True), plain)
        except Exception as error:  # Compiler errors have no common type, and memory may run out.
            LOG.warning("the model is not compiled: %s", error)
            self._first.clean_up_failed_step()
            return False
        if relative_error > self._first.tolerance:
            LOG.warning("the model is not compiled: its gradients would differ by %.2g of their size", relative_error)
        return relative_error <= self._first.tolerance

    def _run_trial_step(self, *, on: bool) -> Any:
        first = self._first
        if on and not self._blocks:
            disable_kv_cache(first.model)
            is_padded = isinstance(first.batch, dict) and "attention_mask" in first.batch
            dynamic = dynamic_shapes(first.recipe, first.session, is_padded)
            self._blocks = compile_blocks(first.trial_blocks, dynamic=dynamic)
        for block in self._blocks:
            block.on = on
        TALLY.reset(is_counting=False)
        result = first.step()
        if reason := TALLY.missed.get(COMPILE):
            raise RuntimeError(reason)
        return result
