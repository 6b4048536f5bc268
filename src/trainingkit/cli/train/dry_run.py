"""`trainingkit train --dry-run`: validate a recipe and describe the run without starting it."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from trainingkit.cluster.machine import threads_per_worker
from trainingkit.core.runfolder import RunFolder, new_run_path
from trainingkit.core.units import format_bytes, format_count
from trainingkit.launch.checks import check_start
from trainingkit.trainer.memory.check import minimum_memory
from trainingkit.trainer.worker_memory import PROCESS_BYTES

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe
    from trainingkit.core.datainfo import DataInfo


def _memory(recipe: Recipe, info: DataInfo, parameters: int | None, world_size: int) -> list[str]:
    """Describe the memory per worker, by pipeline stage for a model-parallel run."""
    hosts = world_size // recipe.workers
    if not recipe.parallel.spreads:
        least = minimum_memory(recipe, info, hosts=hosts)[0] if parameters else format_bytes(PROCESS_BYTES)
        return [f"# memory:   at least {least} per worker, activations not counted"]
    import torch

    from trainingkit.parallel.stage_planning import preview_stages

    degrees = recipe.degrees(world_size)
    with torch.device("meta"):
        model = recipe.build_model(info, weights=False)
    speeds = recipe.balance if len(recipe.balance) == degrees.pipeline and not isinstance(recipe.balance, str) else None
    shares = preview_stages(model, degrees, recipe.parallel.schedule, tokens=info.seq_len or 0, speeds=speeds)
    bounds = minimum_memory(recipe, info, hosts=hosts)
    stage = degrees.shard * degrees.tensor
    lines = [f"# mesh:     {degrees}"]
    for place, share in enumerate(shares):
        first = [copy * len(shares) * stage + place * stage for copy in range(degrees.replicate)]
        ranks = ", ".join(f"{rank}" if stage == 1 else f"{rank} to {rank + stage - 1}" for rank in first)
        lines.append(f"#   ranks {ranks}: {share.holds}; at least {bounds[place]} each")
    return lines


def show(recipe: Recipe, *, hosts: int = 1, resuming: bool = False) -> int:
    """Run the checks of `train`, print the resolved recipe and a summary of the run, and return the exit code."""
    from trainingkit.config.recipe import resolved_text
    from trainingkit.trainer.session.session import RUNS

    run = RunFolder(recipe.run.folder or new_run_path(RUNS, recipe.name))
    world_size = recipe.workers * hosts  # assumes that the other hosts have as many workers as this one
    info = check_start(recipe, run, hosts=hosts, resuming=resuming)
    parameters = recipe.model_section().parameter_count(info)
    degrees = recipe.degrees(world_size)
    samples = recipe.batch.size * recipe.step.accumulate * degrees.data_ranks
    steps = recipe.total_steps(info, degrees.data_ranks)
    lines = [
        resolved_text(recipe).rstrip(),
        "",
        f"# data:     {info.name}; {info.train_samples} training and {info.validation_samples} validation samples",
        *(f"# {line}" for line in info.overview),
        "# model:    " + (f"{format_count(parameters)} parameters" if parameters else "not counted before it is built"),
        f"# batch:    {samples} samples per step over {world_size} workers"
        + (f", {'up to ' * info.variable_length}{samples * info.seq_len} tokens" if info.seq_len else ""),
        f"# length:   {steps} steps = {steps * samples / max(1, info.train_samples):.3g} epochs",
        *_memory(recipe, info, parameters, world_size),
        f"# threads:  {threads_per_worker(recipe.workers, wanted=recipe.run.threads)} per worker",
        *(f"# note:     {warning}" for warning in info.warnings),
        "# Nothing was started. Without --dry-run this recipe trains.",
    ]
    sys.stdout.write("\n".join(lines) + "\n")
    return 0
