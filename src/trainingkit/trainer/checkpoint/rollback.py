"""Roll back automatically after consecutive loss spikes, and skip the batches that led to them.

Each spike's update is skipped, so repeated spikes point to the model's state as much as to the batches. All ranks
decide together after the last spike. The loop ends without a snapshot, newer state is moved aside as by `trainingkit
recover`, and the trainer starts a new loop. Hosts with separate disks repeat rank 0's rollback at that point.

The distance follows A. Chowdhery et al., "PaLM" (2022), section 5.1: restart about 100 steps before the spike, and skip
the batches seen before and during it.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Sequence

from trainingkit.core import decisions
from trainingkit.core.errors import CheckpointError
from trainingkit.core.logging import LOG
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.journal import roll_back, survey
from trainingkit.trainer.loop.guards.spikes import IN_A_ROW
from trainingkit.trainer.loop.skipped_batches import read_skips, spans_after_rollback, write_skips
from trainingkit.trainer.loop.state import TrainState
from trainingkit.trainer.setup.session import Session

EVENT = "spike"
LOOKBACK_STEPS = 100
"""How many steps before the first spike a rollback aims for."""
CHOICE = "gone back to step"
"""Label of a rollback in `decisions.jsonl`. Rollbacks are counted there because that file is not rolled back."""


class RollbackPlanner:
    """Plans and performs an automatic rollback. All ranks must call its methods together.

    Args:
        alone: Returns whether the last step was a local step. Ranks then cannot agree on a rollback.
        written: Blocks until pending snapshots are on disk.
        notify: Called with (event, text) for notices to the user.
    """

    def __init__(
        self,
        session: Session,
        state: TrainState,
        *,
        alone: Callable[[], bool],
        written: Callable[[], None],
        notify: Callable[[str, str], None],
    ) -> None:
        self._session = session
        self._state = state
        self._max_rollbacks = state.config.step.rollbacks
        self._alone = alone
        self._written = written
        self._notify = notify

    def plan(self) -> bool:
        """Choose a step to roll back to and return True, or tell the user how to roll back manually."""
        state, why_not = self._state, ""
        if state.can_restart and self._max_rollbacks and state.steps_left != 1 and not self._alone():
            self._written()
            look = self._choose_step if self._session.rank == 0 else lambda: (None, "")
            state.rollback_step, why_not = on_all_ranks(
                self._session.snapshot_group, look, doing="choosing a step to roll back to"
            )[0]
        if state.rollback_step is not None:
            text = f"the run rolls back to step {state.rollback_step} and skips the batches since then."
            self._notify(EVENT, f"{IN_A_ROW} spikes in a row: {text}")
            return True
        by_hand = f"trainingkit recover {shlex.quote(str(self._session.run.root))}"
        text = f"{why_not}If the loss stays high, roll back to a step before it rose: {by_hand}"
        self._notify(
            EVENT, f"The loss has stayed high for too long to be a spike, so the next update is applied. {text}"
        )
        return False

    def execute(self) -> None:
        """Roll the run folder back to the planned step, after the journal and the snapshots have been closed.

        If the disk cannot be written, the run resumes from its last saved step instead.
        """
        group = self._session.snapshot_group
        on_all_ranks(group, lambda: None, doing="rolling back")  # wait until all ranks have stopped writing
        on_all_ranks(group, self._roll_back if self._session.rank == 0 else lambda: None, doing="rolling back")

    def _choose_step(self) -> tuple[int | None, str]:
        """Return the step to roll back to, or None and the reason. Runs on rank 0."""
        run = self._session.run
        times = sum(row.get("choice") == CHOICE for row in decisions.read(run.decisions))
        if times >= self._max_rollbacks:
            return (
                None,
                f"No automatic rollback is possible: step.rollbacks = {self._max_rollbacks} is used up. ",
            )
        found = step_before(survey(run).reach(), self._state.step + 1 - IN_A_ROW)
        return found, "" if found is not None else "No snapshot is old enough to roll back to. "

    def _roll_back(self) -> None:
        run, step, now = self._session.run, self._state.rollback_step, self._state.step
        assert step is not None
        reason = f"{IN_A_ROW} spikes in a row until step {now}; the batches of steps {step + 1} to {now} are skipped"
        before = read_skips(run)
        try:
            decisions.record(run.decisions, step=now, choice=CHOICE, value=step, reason=reason, required=True)
            roll_back(run, step, ready=lambda: write_skips(run, spans_after_rollback(before, step, now)))
        except (CheckpointError, OSError) as error:
            LOG.warning("the rollback failed, so the run resumes from its last saved step: %s", error)
            with contextlib.suppress(OSError):
                write_skips(run, before)


def step_before(reach: Sequence[tuple[int, int]], last_good: int) -> int | None:
    """Return the recoverable step that is closest to `LOOKBACK_STEPS` steps before the first spike.

    Args:
        reach: The recoverable steps, as (first, last) ranges.
        last_good: The step before the first spike. It is excluded, because the model has not changed since.

    >>> step_before([(50, 50), (100, 120)], 180), step_before([(10, 150)], 180), step_before([(180, 183)], 180)
    (100, 80, None)
    """
    wanted = last_good - LOOKBACK_STEPS
    nearest = [min(max(first, wanted), last, last_good - 1) for first, last in reach if first < last_good]
    return min(nearest, key=lambda step: abs(step - wanted), default=None)
