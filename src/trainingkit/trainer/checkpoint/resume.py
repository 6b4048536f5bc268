"""Decide where a loop starts: at step 0, after the newest snapshot and the journal, or before a run of loss spikes.

Each spike's update is skipped, so repeated spikes point to the model's state as much as to the batches. All ranks
decide on a rollback together after the last spike. The loop ends without a snapshot, newer state is moved aside as by
`trainingkit recover`, and the trainer starts a new loop. Hosts with separate disks repeat rank 0's rollback then.

The distance follows A. Chowdhery et al., "PaLM" (2022), section 5.1: restart about 100 steps before the spike, and skip
the batches seen before and during it.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.config.changed_settings import SettingChange, record_setting_changes, script_setting_changes
from trainingkit.config.phase import PhaseSection
from trainingkit.config.recipe import KitConfig, save_recipe
from trainingkit.core import decisions
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.files import short_path
from trainingkit.core.logging import LOG
from trainingkit.core.urls import is_url
from trainingkit.recovery import SnapshotStatus
from trainingkit.recovery.all_ranks import on_all_ranks, run_together
from trainingkit.recovery.journal import MARK, roll_back, survey
from trainingkit.recovery.writing import explained_write_errors
from trainingkit.sync.control import detect_lost_peers
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.checkpoint.phase_start import data_position, phase_of
from trainingkit.trainer.checkpoint.rank_state import seed_new_rank
from trainingkit.trainer.checkpoint.replay import ReplayResult, ReplayTarget, replay
from trainingkit.trainer.resume_advice import require_same_length
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.data_position import changed_data_warning
from trainingkit.trainer.state.skipped_batches import read_skips, spans_after_rollback, write_skips
from trainingkit.trainer.state.spikes import MAX_CONSECUTIVE_SPIKES
from trainingkit.trainer.state.train_state import TrainState
from trainingkit.upgrade.data_position import UPGRADED_SAMPLES, has_upgraded_samples, upgrade_loop_state

Notify = Callable[[str, str], None]
SPIKE_EVENT = "spike"
LACKS_UPDATE_KEY = "lacks_update"
"""Marks the loop state of a snapshot that was taken while the exchange of its own step could not finish."""
LOOKBACK_STEPS = 100
"""How many steps before the first spike a rollback aims for."""
ROLLBACK_CHOICE = "gone back to step"
"""Label of a rollback in `decisions.jsonl`. Rollbacks are counted there because that file is not rolled back."""


@dataclass(frozen=True)
class StartPoint:
    """The point from which the loop starts.

    Args:
        step: The number of completed steps.
        state: This rank's loop state, or None for a new run.
        replayed: The result of the journal replay, if there was one.
    """

    step: int = 0
    state: dict[str, Any] | None = None
    replayed: ReplayResult | None = None


def begin_or_resume(session: Session, checkpointer: Checkpointer, target: ReplayTarget, notify: Notify) -> StartPoint:
    """Restore the newest intact snapshot and replay the journal. For a new run, save the recipe instead.

    All ranks must call this. Changed settings and changed data are reported.

    Raises:
        ConfigError: If a setting has changed that must stay the same on resume.
        CheckpointError: If all snapshots are damaged, or the replay does not reproduce the recorded steps.
    """
    config = target.state.given
    data = target.state.data
    with detect_lost_peers():
        restored = checkpointer.restore()
    if restored is None:
        if phase := phase_of(config):
            _begin_phase(session, checkpointer, target.state, phase, notify)
        if session.disks.is_leader:
            with session.run.written():
                save_recipe(session.run, config)
        return StartPoint()
    step, state = restored
    upgraded_data = _find_upgraded_data(session, state, data)
    if upgraded_data is not None:
        state = upgrade_loop_state(state, upgraded_data)
        notify("data", UPGRADED_SAMPLES)
    if data is not None and not session.data_per_host:
        require_same_length(state, data, session.run, config)
    _report_changes(session, config, step, notify)
    if state.get(LACKS_UPDATE_KEY):
        notify("resume", f"The samples of step {step} are skipped, because the snapshot lacks that step's update.")
    if text := changed_data_warning(state, data):
        notify("data", text)
    target.state.history.load_state_dict(state)
    replayed = replay(session, target, step, state, notify, without_sync_state=checkpointer.without_sync_state)
    if replayed is not None:
        notify("replay", replayed.text)
        step = replayed.step
        state = replayed.state if upgraded_data is None else upgrade_loop_state(replayed.state, upgraded_data)
    has_regrouped = on_all_ranks(session.snapshot_group, checkpointer.stored_groups.leave, doing="reading a snapshot")
    if checkpointer.without_sync_state is not None or any(has_regrouped):
        # The next steps continue with another exchange or other groups, so their journal needs a snapshot of its own.
        state = {key: value for key, value in state.items() if key != MARK}
    return StartPoint(step, state, replayed)


def _begin_phase(
    session: Session, checkpointer: Checkpointer, state: TrainState, phase: PhaseSection, notify: Notify
) -> None:
    """Take over the weights and the optimizer state of an earlier run. Steps and the schedule count from zero."""
    with detect_lost_peers():
        saved = checkpointer.load_earlier_run(phase)
    # The usual seed would repeat the dropout masks of the earlier run's first steps.
    seed_new_rank(state.config.run.seed, session.data_rank, phase.step or 0)
    assert state.data is not None
    if position := data_position(saved, phase, state.config.run.seed, state.data):
        state.position.load_state_dict(position)
    name = phase.run if is_url(str(phase.run)) else short_path(Path(str(phase.run)))
    samples = "The samples continue where it stopped." if position else "The samples have a new order."
    notify("phase", f"Starting from step {phase.step} of {name}, with its weights and optimizer state. {samples}")


def _find_upgraded_data(session: Session, state: dict[str, Any], data: DataInfo | None) -> DataInfo | None:
    """Return `data` if the snapshot's data position must be converted to its samples. Any host's folder may know."""
    if data is None:
        return None
    check = partial(has_upgraded_samples, session.run, state, data)
    return data if any(on_all_ranks(session.snapshot_group, check, doing="comparing the data")) else None


def _report_changes(session: Session, config: KitConfig, step: int, notify: Notify) -> None:
    """Report settings that differ from the stored recipe, and update the recipe on every disk.

    The first disk that has a recipe decides. `trainingkit resume --set` has already reported its own changes.
    """

    def find_changes() -> list[SettingChange] | ConfigError | None:
        if not session.disks.is_leader or not session.run.recipe.exists():
            return None
        try:
            return script_setting_changes(session.run, config)
        except ConfigError as error:
            return error

    by_rank = on_all_ranks(session.snapshot_group, find_changes, doing="comparing settings")
    changes = next((each for each in by_rank if each is not None), [])
    if isinstance(changes, ConfigError):
        raise changes
    for change in changes:
        notify("changed", f"Changed: {change}")

    def record() -> None:
        with explained_write_errors(session.run.root, 0):
            if changes and session.rank == 0:
                record_setting_changes(session.run, changes, step=step)
            if session.disks.is_leader and by_rank[session.rank] != []:
                save_recipe(session.run, config)

    run_together(session.snapshot_group, record, doing="recording changed settings")


class RollbackPlanner:
    """Plans and performs an automatic rollback. All ranks must call its methods together.

    Args:
        notify: Called with (event, text) for notices to the user.
    """

    def __init__(self, session: Session, state: TrainState, checkpointer: Checkpointer, notify: Notify) -> None:
        self._session = session
        self._state = state
        self._max_rollbacks = state.config.step.rollbacks
        self._checkpointer = checkpointer
        self._notify = notify

    def plan(self, *, is_local_step: bool) -> bool:
        """Choose a step to roll back to and return True, or tell the user how to roll back manually.

        After a local step, the ranks cannot agree on a rollback.
        """
        state, why_not = self._state, ""
        if state.can_restart and self._max_rollbacks and state.steps_left != 1 and not is_local_step:
            self._checkpointer.wait()
            snapshots = self._checkpointer.verify_snapshots()
            choose = partial(self._choose_step, snapshots) if self._session.rank == 0 else lambda: (None, "")
            state.rollback_step, why_not = on_all_ranks(
                self._session.snapshot_group, choose, doing="choosing a step to roll back to"
            )[0]
        if state.rollback_step is not None:
            text = f"the run rolls back to step {state.rollback_step} and skips the batches since then."
            self._notify(SPIKE_EVENT, f"{MAX_CONSECUTIVE_SPIKES} spikes in a row: {text}")
            return True
        command = f"trainingkit recover {shlex.quote(str(self._session.run.root))}"
        text = f"{why_not}If the loss stays high, roll back to a step before it rose: {command}"
        self._notify(
            SPIKE_EVENT, f"The loss has stayed high for too long to be a spike, so the next update is applied. {text}"
        )
        return False

    def execute(self) -> None:
        """Roll the run folder back to the planned step, after the journal and the snapshots have been closed.

        If the disk cannot be written, the run resumes from its last saved step instead.
        """
        group = self._session.snapshot_group
        run_together(group, lambda: None, doing="rolling back")  # wait until all ranks have stopped writing
        snapshots = self._checkpointer.verify_snapshots()
        run_together(
            group, lambda: self._roll_back(snapshots) if self._session.rank == 0 else None, doing="rolling back"
        )

    def _choose_step(self, snapshots: Sequence[SnapshotStatus]) -> tuple[int | None, str]:
        """Return the step to roll back to, or None and the reason. Runs on rank 0."""
        run = self._session.run
        rollbacks = sum(row.get("choice") == ROLLBACK_CHOICE for row in decisions.read(run.decisions))
        if rollbacks >= self._max_rollbacks:
            return (
                None,
                f"No automatic rollback is possible: step.rollbacks = {self._max_rollbacks} is used up. ",
            )
        step = step_before(survey(run, snapshots).reach(), self._state.step + 1 - MAX_CONSECUTIVE_SPIKES)
        return step, "" if step is not None else "No snapshot is old enough to roll back to. "

    def _roll_back(self, snapshots: Sequence[SnapshotStatus]) -> None:
        run, step, now = self._session.run, self._state.rollback_step, self._state.step
        assert step is not None
        skipped = f"the batches of steps {step + 1} to {now} are skipped"
        reason = f"{MAX_CONSECUTIVE_SPIKES} spikes in a row until step {now}; {skipped}"
        before = read_skips(run)
        try:
            decisions.record(run.decisions, step=now, choice=ROLLBACK_CHOICE, value=step, reason=reason, required=True)
            spans = spans_after_rollback(before, step, now)
            roll_back(run, step, ready=lambda: write_skips(run, spans), snapshots=snapshots)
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
