"""The `[phase]` table of a run that starts from another run's snapshot. `launch.phases` fills it in."""

from __future__ import annotations

from pydantic import Field

from trainingkit.config.local_settings import covered_by
from trainingkit.core.section import Section

FIXED_KEYS = ("model", "lora", "optimizer.kind", "optimizer.states", "precision.weights")
"""The settings that define a snapshot's tensors, which a phase therefore cannot change."""
OPEN_KEYS = ("model.config", "model.attn_implementation", "model.balance_experts", "lora.dropout")
"""The exceptions among them."""


def can_change_in_phase(key: str) -> bool:
    """Return whether a phase may have another value of a setting than the run that it starts from."""
    return covered_by(key, OPEN_KEYS) or not covered_by(key, FIXED_KEYS)


class PhaseSection(Section):
    """The `[phase]` table: the snapshot that supplies the first weights and optimizer state."""

    run: str | None = Field(default=None, min_length=1, description="the earlier run's folder or URL; set by `--from`")
    step: int | None = Field(default=None, ge=0, description="its snapshot; set by `--step`; default: the newest")
    snapshot_time: float | None = Field(default=None, description="identifies that snapshot; `train` records it")
    continues_data: bool | None = Field(
        default=None, description="start at the snapshot's data position; default: with the same samples and seed"
    )
    earlier_sources: list[int] | None = Field(
        default=None, description="each source's number in the earlier run, or -1 for a new one; `train` records it"
    )
    earlier_steps: float | None = Field(
        default=None, ge=0, description="all earlier training, in steps of this phase's batch; `train` records it"
    )
    rate_share: float | None = Field(
        default=None, gt=0, description="the peak rate as a fraction of the first phase's; `train` records it"
    )
    longest_seq_len: int | None = Field(
        default=None, ge=1, description="the longest samples of all phases so far; `train` records it"
    )
