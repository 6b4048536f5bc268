"""Report how evenly a mixture's experts share the tokens, and warn if some get almost none."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.messages import all_gather_json
from trainingkit.config.recipe import Recipe
from trainingkit.core.logging import Detail
from trainingkit.core.records import EXPERTS_EVENT
from trainingkit.models.experts.load import ExpertLoad
from trainingkit.sync.control import detect_lost_peers
from trainingkit.trainer.callbacks.base import Callback, RunContext, StepMetrics
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.session.session import Session

REPORTS_PER_RUN = 20
MIN_PERIOD = 20
MAX_PERIOD = 500
STARVED_SHARE = 0.1
"""An expert is starved if it gets less than this part of an equal share."""
MIN_TOKENS_PER_EXPERT = 100
"""With fewer tokens in an equal share, an expert may be starved by chance."""


class ExpertLoadReporter(Callback):
    """Records the load since the previous report. A share of 1 is what every expert gets at an even load.

    Args:
        loads: The counters of this rank's layers. A pipeline's other stages have the rest.
    """

    def __init__(self, loads: Sequence[ExpertLoad], session: Callable[[], Session], events: Dispatcher) -> None:
        self._loads = loads
        self._session = session
        self._events = events
        self._tolerated: int | None = None

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        """Report at the end of a period. The periods are counted from the run's end, so that the last one is whole."""
        total = kit.config.run.steps or 0
        period = min(MAX_PERIOD, max(MIN_PERIOD, total // REPORTS_PER_RUN))
        if (total - metrics.step) % period:
            return
        tokens = {name: counts for name, counts in self._take_tokens().items() if any(counts)}
        if not tokens:
            return
        shares = {name: _shares(counts) for name, counts in tokens.items()}
        least = min(map(min, shares.values()))
        most = max(map(max, shares.values()))
        layers = {name: [round(min(values), 3), round(max(values), 3)] for name, values in shares.items()}
        text = f"The experts got {least:.2f} to {most:.2f} times an equal share of the tokens."
        shown = text if metrics.step == total else Detail(text)
        self._events.event(metrics.step, EXPERTS_EVENT, shown, detail={"least": least, "most": most, "layers": layers})
        self._events.log({"experts/least_share": least, "experts/most_share": most})
        if all(sum(counts) >= MIN_TOKENS_PER_EXPERT * len(counts) for counts in tokens.values()):
            self._warn_if_collapsed(kit, [share for values in shares.values() for share in values])

    def _take_tokens(self) -> dict[str, list[float]]:
        own = {load.name: load.take_tokens() for load in self._loads}
        mesh = self._session().mesh
        if mesh is None or mesh.degrees.pipeline == 1:
            return own
        with cpu_default_device(), detect_lost_peers():
            stages = all_gather_json(own, mesh.host_group("pipeline"))
        return {name: counts for stage in stages for name, counts in stage.items()}

    def _warn_if_collapsed(self, kit: RunContext, shares: Sequence[float]) -> None:
        starved = sum(share < STARVED_SHARE for share in shares)
        if self._tolerated is None:
            # A pretrained model has experts for subjects that the data lacks. Only a rise is then a collapse.
            is_pretrained = isinstance(kit.config, Recipe) and kit.config.model_section().is_pretrained()
            self._tolerated = min(2 * starved + len(shares) // 20, len(shares) // 2) if is_pretrained else 0
        if starved <= self._tolerated:
            return
        self._tolerated = 2 * starved
        self._events.notify(
            "collapse",
            f"Warning: The experts' load has collapsed: {starved} of {len(shares)} get under a tenth of an equal "
            "share. Keep model.balance_experts on, and lower the learning rate or raise router_aux_loss_coef.",
        )


def _shares(counts: Sequence[float]) -> list[float]:
    equal_share = sum(counts) / len(counts)
    return [count / equal_share for count in counts]
