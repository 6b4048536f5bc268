"""Diagnose workers ended by the kernel's OOM killer, which cannot report an error themselves."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trainingkit.cluster.machine import available_memory, memory_kills
from trainingkit.core import timeline
from trainingkit.core.errors import OutOfMemory
from trainingkit.core.outcome import Verdict
from trainingkit.trainer.setup.open_data import open_data

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe
    from trainingkit.core.runfolder import RunFolder


class MemoryKills:
    """Detects OOM kills during one launch. Create it before the launch."""

    def __init__(self, recipe: Recipe, run: RunFolder) -> None:
        self._recipe = recipe
        self._run = run
        self._before = memory_kills()
        self._room = available_memory() // recipe.workers

    def explain_verdict(self, verdict: Verdict, crashed: dict[int, str]) -> Verdict:
        """Add a memory breakdown and advice to the verdict if the OOM killer ended a worker."""
        kills = memory_kills()
        if verdict.rank not in crashed or "SIGKILL" not in crashed[verdict.rank] or kills.count <= self._before.count:
            return verdict
        from trainingkit.core.units import format_bytes
        from trainingkit.trainer.memory.accounting import find_remedies, format_remedies

        certain = f"Rank {verdict.rank} ran out of memory: the kernel has killed it."
        probable = f"{verdict.message} It probably ran out of memory: the kernel has killed a process for that."
        held = self._estimate_memory(verdict.rank)
        parts = ", ".join(f"{name} {format_bytes(size)}" for name, size in held.items() if size)
        error = OutOfMemory(
            certain if kills.own else probable,
            field="memory",
            found=f"{parts}, in about {format_bytes(self._room)}",
            expected="a total within one worker's share of the machine's memory or the job's limit",
            next_step=format_remedies(
                find_remedies(held, self._recipe, ranks=self._recipe.workers, blocks=self._blocks())
            ),
        )
        return Verdict(verdict.exit_code, verdict.status, str(error), verdict.rank, verdict.step, advised=True)

    def _estimate_memory(self, rank: int) -> dict[str, int]:
        """Estimate a rank's memory by category from its latest timeline, or else from the parameter count."""
        from trainingkit.trainer.memory.accounting import PROCESS
        from trainingkit.trainer.worker_memory import PROCESS_BYTES

        seen = timeline.read(self._run.timeline(rank))
        if seen is not None and seen.memory:
            held = {name: size for name, size in seen.memory.items() if name != "peak"}
        else:
            count = self._recipe.model_section().parameter_count(open_data(self._recipe).info) or 0
            parallel = self._recipe.parallel
            count //= parallel.shard * parallel.tensor * parallel.pipeline
            held = {"parameters": 4 * count, "gradients": 4 * count, "optimizer states": 8 * count}
        held[PROCESS] = PROCESS_BYTES
        return held | {"activations": max(0, self._room - sum(held.values()))}

    def _blocks(self) -> int:
        """Count the model's repeated blocks. Return 0 if that would require running user code."""
        import torch

        from trainingkit.parallel.blocks import model_blocks, outline_model

        section, info = self._recipe.model_section().without_weights(), open_data(self._recipe).info
        if section.parameter_count(info) is None:
            return 0
        with torch.device("meta"):
            model = section.build(info)
        return len(model_blocks(model, outline_model(model)))
