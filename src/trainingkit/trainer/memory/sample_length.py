"""Limit the length of a new run's samples to what this host's memory holds, if few of them are longer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trainingkit.cluster.rank import find_place
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_line
from trainingkit.data.losses import MAX_LOST_SHARE, is_accepted
from trainingkit.trainer.memory.check import host_memory
from trainingkit.trainer.setup.open_data import open_data

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe
    from trainingkit.core.datainfo import DataInfo
    from trainingkit.trainer.worker_memory import HostMemory

ALWAYS_WHOLE_TOKENS = 1024
"""Shorter data skips the estimate. If such samples do not fit, the model is too large, and `check_memory` says so."""
MARGIN = 0.9
"""The fraction of a worker's memory that the chosen length may need, because the estimate is inexact."""


def with_fitting_length(recipe: Recipe, *, hosts: int = 1, prefix: str = "") -> Recipe:
    """Set `data.seq_len` if it is unset and the longest samples do not fit. The run stores it, and so keeps it.

    Only the launcher that gives all workers their recipe may call this.

    Args:
        prefix: Precedes the line that names the length.

    Raises:
        ConfigError: If too many samples do not fit, and no other device could take them.
    """
    data = recipe.data_section()
    # Ranks of another launcher would each choose a length, and one host's rows say nothing about those of others.
    if getattr(data, "seq_len", 0) is not None or not find_place().alone or (data.per_host and hosts > 1):
        return recipe
    info = open_data(recipe).info
    longest = info.seq_len or 0
    if longest <= ALWAYS_WHOLE_TOKENS or recipe.model["kind"] == "python":
        return recipe
    host = host_memory(recipe, hosts=hosts)
    length = _fitting_length(recipe, info, host)
    if not 0 < length < longest:
        return recipe

    shortened = recipe.model_copy(update={"data": recipe.data | {"seq_len": length}})
    cutting = recipe.model_copy(update={"data": shortened.data | {"truncate": True}})
    loss = open_data(cutting).info.loss
    count = f"{loss.too_long:,} of {loss.total:,} rows"
    if is_accepted(loss, data):
        print_line(f"{prefix}Note: The memory has room for {length:,} tokens per sample, so {count} are cut.")
        return shortened
    if hosts > 1 or len(host.gpus) > 1:  # A parallel layout or a larger worker may still hold them.
        print_line(f"{prefix}Note: One device here has room for {length:,} tokens per sample. {count} are longer.")
        return recipe
    raise ConfigError(
        f"{count} are too long for the memory.",
        field="data.seq_len",
        found=f"up to {longest:,} tokens, and room for about {length:,}",
        expected=f"at most {MAX_LOST_SHARE:.0%} of the rows cut or skipped",
        next_step="Shorten these rows, or save memory: `trainingkit memory` shows how. To cut off their ends, add "
        "--set data.truncate=true.",
    )


def _fitting_length(recipe: Recipe, info: DataInfo, host: HostMemory) -> int:
    """Return the longest sample's length if it fits, or else one that fits with a margin, or 0 if hardly any does."""
    from trainingkit.trainer.memory.accounting import shorter_length
    from trainingkit.trainer.memory.launch_estimate import LaunchEstimator

    estimate = LaunchEstimator(info, host).estimate(recipe)
    if estimate.deals_by_length and len(set(estimate.host.gpus)) > 1:  # The largest GPU takes the long samples.
        largest = host._replace(gpus=(max(host.gpus),) * len(host.gpus))
        estimate = LaunchEstimator(info, largest).estimate(recipe)
    longest = info.seq_len or 0
    share = estimate.capacity / max(1, estimate.host.device_bytes)
    if estimate.max_tokens(share) >= estimate.tokens:
        return longest
    return shorter_length(recipe, estimate.max_tokens(MARGIN * share) * longest // estimate.tokens)
