"""The contender that synchronizes every H steps, as `trainingkit.compress` does with `every(H)`."""

from __future__ import annotations

from functools import partial

from torch import nn

from trainingkit.bench.contender import Contender, Setting
from trainingkit.core.errors import ConfigError
from trainingkit.sync.every import Every, EverySpec
from trainingkit.sync.local_steps.build import build_local_steps


def of_text(text: str, spec: EverySpec) -> partial[Contender]:
    """Return a builder for local steps, labeled `text` in the results."""
    return partial(_build, text=text, spec=spec)


def quiet_step(every: Every) -> int:
    """Return an offset in the cycle of H steps at which no sync round is in flight.

    Trials start and end there, so that their traffic does not spill into the next contender's trial.

    Raises:
        ConfigError: If a round is in flight at every step.
    """
    flying = {
        (every.offset(fragment) + late) % every.steps
        for fragment in range(every.fragments)
        for late in range(every.lag)
    }
    quiet = [step for step in range(every.steps) if step not in flying]
    if not quiet:
        raise ConfigError(
            "A contender that always has a sync round in flight cannot be timed alongside others.",
            field="--contenders",
            found=f"a round that is applied {every.lag} steps after its start, one every {every.steps} steps",
            expected=f"tau of at most {every.steps - 1}, without a delay, in one fragment",
            next_step=f"Time it with tau={every.steps - 1}.",
        )
    return quiet[0]


def _build(model: nn.Module, setting: Setting, *, text: str, spec: EverySpec) -> Contender:
    sync = build_local_steps(model, setting.optimizer, spec, group=setting.group, timeout_s=setting.timeout_s)
    return Contender(
        f"TrainingKit {text}",
        model,
        finish=lambda: sync.commit().wire_bytes,
        close=sync.close,
        sync=sync,
        period=spec.every.steps,
        lead=lambda: quiet_step(spec.every),
        agreed=sync.global_weights,
    )
