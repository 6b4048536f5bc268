"""Summarize how a run uses its workers (`run.show_choices`).

Precision and kernels are reported after the first step (`trainer/loop/usage.py`).
"""

from __future__ import annotations

from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import NO_BALANCE, is_adaptive_split
from trainingkit.core.units import format_plural
from trainingkit.parallel.section import Degrees
from trainingkit.sync.contract import Sync
from trainingkit.trainer.session.session import Session

OPTIMIZER_NAMES = {"muon": "Muon for the hidden matrices, and fused AdamW for the rest", "adamw": "fused AdamW"}


def describe_choices(recipe: Recipe, session: Session, sync: Sync, *, has_journal: bool) -> str:
    """Return one line each about the layout, the exchange, the batch shares, the optimizer and recovery."""
    degrees = session.mesh.degrees if session.mesh else Degrees(replicate=session.world_size)
    kind = recipe.optimizer["kind"]
    lines = {
        "Layout": str(degrees),
        "Exchange": _describe_exchange(recipe, sync, degrees),
        "Batch shares": _describe_shares(recipe, session, degrees),
        "Optimizer": OPTIMIZER_NAMES.get(kind, kind),
        "Journal": _describe_journal(recipe, sync) if has_journal else "off",
        "After a failure": _describe_survival(recipe, session, degrees),
    }
    return "\n".join(["This run uses:", *(f"  {name}: {text}." for name, text in lines.items())])


def _describe_exchange(recipe: Recipe, sync: Sync, degrees: Degrees) -> str:
    if degrees.replicate == 1:
        return "none, because there is one replica"
    section = recipe.sync
    if not section.setting.is_auto:
        return section.codec + (", with a number format for each bucket" if section.adaptive else "")
    may_stream = sync.policy is not None and any(level.streams for level in sync.policy.levels)
    return "compression and number formats follow the link" + (", and a slow link streams" if may_stream else "")


def _describe_shares(recipe: Recipe, session: Session, degrees: Degrees) -> str:
    if degrees.replicate == 1 or recipe.balance == NO_BALANCE or session.data_per_host:
        return "equal"
    return "by each replica's measured speed" if is_adaptive_split(recipe.balance) else "as `balance` lists them"


def _describe_journal(recipe: Recipe, sync: Sync) -> str:
    if sync.round_messages is not None:
        return "records only the sync rounds, so a replay ends at the last one"
    if recipe.sync.setting.is_auto:
        return "records only compressed synchronous steps, so a replay ends at an uncompressed, hidden or local step"
    return "records every step"


def _describe_survival(recipe: Recipe, session: Session, degrees: Degrees) -> str:
    if session.is_elastic and degrees.replicate > 1:
        return "the other replicas continue"
    if session.place.launcher == "trainingkit" and recipe.run.restarts:
        return f"the workers restart from the saved state, up to {format_plural(recipe.run.restarts, 'time')}"
    return "the run ends, and the same command with --resume continues it"
