"""Judge how a launch has ended: its verdict, and whether a restart could help.

A restart can help after a crash, a kill, a hang or a failed collective. It cannot after a stop request, or after an
exception, which would only recur. A worker that the kernel's OOM killer has ended cannot report an error itself, so
`MemoryKills` diagnoses that.
"""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.cluster.machine import available_memory, memory_kills
from trainingkit.config.recipe import Recipe
from trainingkit.core import exitcodes, outcome, timeline
from trainingkit.core.errors import OutOfMemory
from trainingkit.core.outcome import Outcome, Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes
from trainingkit.trainer.setup.open_data import open_data


@dataclass(frozen=True)
class Attempt:
    """The result of one launch.

    Args:
        lost_ranks: The ranks that died without writing an outcome.
        should_restart: Whether a restart could help.
        step: The last step that any rank reported, or 0.
        lost_hosts: The hosts whose launchers have disconnected, if that is all that went wrong.
    """

    verdict: Verdict
    lost_ranks: tuple[int, ...] = ()
    should_restart: bool = False
    step: int = 0
    lost_hosts: tuple[int, ...] = ()


def judge_launch(
    outcomes: dict[int, Outcome], ranks: int, crashed: dict[int, str], signal: str | None = None
) -> Attempt:
    """Derive the result of a launch from its ranks' outcomes.

    Args:
        ranks: The number of ranks that must have an outcome, or 0 if the run could continue without some.
        crashed: The ranks that exited abnormally and how, including those that wrote an outcome first.
        signal: Names the signal that stopped the launch, which is then never restarted.
    """
    unreported = {rank: how for rank, how in crashed.items() if rank not in outcomes}
    verdict = outcome.verdict(outcomes, ranks, unreported)
    failures = [each for each in outcomes.values() if each.status == "failed"]
    has_own_error = any(not each.secondary for each in failures)
    if signal is None:
        should_restart = verdict.exit_code not in (exitcodes.DONE, exitcodes.PREEMPTED) and not has_own_error
        step = max((each.step for each in failures), default=0)
        return Attempt(verdict, tuple(sorted(unreported)), should_restart, step)
    if not has_own_error and len(outcomes) - len(failures) < max(1, ranks):
        text = f"Stopped by {signal} before every rank could finish a step and save."
        verdict = Verdict(exitcodes.PREEMPTED, "preempted", text)
    return Attempt(verdict)


class MemoryKills:
    """Detects OOM kills during one launch. Create it before the launch."""

    def __init__(self, recipe: Recipe, run: RunFolder) -> None:
        self._recipe = recipe
        self._run = run
        self._before = memory_kills()
        self._worker_bytes = available_memory() // recipe.workers

    def explain_verdict(self, verdict: Verdict, crashed: dict[int, str]) -> Verdict:
        """Add a memory breakdown and advice to the verdict if the OOM killer ended a worker."""
        kills = memory_kills()
        if verdict.rank not in crashed or "SIGKILL" not in crashed[verdict.rank] or kills.count <= self._before.count:
            return verdict
        from trainingkit.trainer.memory.accounting import find_remedies, format_remedies

        certain = f"Rank {verdict.rank} ran out of memory: the kernel has killed it."
        probable = f"{verdict.message} It probably ran out of memory: the kernel has killed a process for that."
        sizes = self._estimate_memory(verdict.rank)
        parts = ", ".join(f"{name} {format_bytes(size)}" for name, size in sizes.items() if size)
        error = OutOfMemory(
            certain if kills.own else probable,
            field="memory",
            found=f"{parts}, in about {format_bytes(self._worker_bytes)}",
            expected="a total within one worker's share of the machine's memory or the job's limit",
            next_step=format_remedies(
                find_remedies(sizes, self._recipe, ranks=self._recipe.workers, blocks=self._count_blocks())
            ),
        )
        return Verdict(verdict.exit_code, verdict.status, str(error), verdict.rank, verdict.step, advised=True)

    def _estimate_memory(self, rank: int) -> dict[str, int]:
        """Estimate a rank's memory by category from its latest timeline, or else from the parameter count."""
        from trainingkit.trainer.memory.accounting import PROCESS
        from trainingkit.trainer.worker_memory import PROCESS_BYTES

        recorded = timeline.read(self._run.timeline(rank))
        if recorded is not None and recorded.memory:
            sizes = {name: size for name, size in recorded.memory.items() if name != "peak"}
        else:
            count = self._recipe.model_section().parameter_count(open_data(self._recipe).info) or 0
            parallel = self._recipe.parallel
            count //= parallel.shard * parallel.tensor * parallel.pipeline
            sizes = {"parameters": 4 * count, "gradients": 4 * count, "optimizer states": 8 * count}
        sizes[PROCESS] = PROCESS_BYTES
        return sizes | {"activations": max(0, self._worker_bytes - sum(sizes.values()))}

    def _count_blocks(self) -> int:
        """Count the model's repeated blocks. Return 0 if that would require running user code."""
        import torch

        from trainingkit.parallel.blocks import model_blocks, outline_model

        section, info = self._recipe.model_section().without_weights(), open_data(self._recipe).info
        if section.parameter_count(info) is None:
            return 0
        with torch.device("meta"):
            model = section.build(info)
        return len(model_blocks(model, outline_model(model)))
