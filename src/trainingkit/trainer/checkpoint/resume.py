"""Start a new run, or resume from the newest snapshot and replay the journal."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from trainingkit.config.changed_settings import SettingChange, note, script_setting_changes
from trainingkit.config.recipe import KitConfig, save_recipe
from trainingkit.core.datainfo import OUTDATED_ROWS, DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.writing import explained_write_errors
from trainingkit.sync.control import detect_lost_peers
from trainingkit.trainer.checkpoint.checkpointing import Checkpointer
from trainingkit.trainer.checkpoint.journal.replay import ReplayResult, replay
from trainingkit.trainer.checkpoint.journal.replay_step import ReplayTarget
from trainingkit.trainer.loop.data_position import changed_data_warning
from trainingkit.trainer.setup.session import Session

Notify = Callable[[str, str], None]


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


def begin_or_resume(
    session: Session,
    config: KitConfig,
    checkpointer: Checkpointer,
    loop: ReplayTarget,
    notify: Notify,
    *,
    data: DataInfo | None = None,
    restored_steps: Callable[[Mapping[str, Any]], None],
) -> StartPoint:
    """Restore the newest intact snapshot and replay the journal. For a new run, save the recipe instead.

    All ranks must call this. Changed settings and changed data are reported.

    Args:
        restored_steps: Called with the snapshot's loop state before the replay.

    Raises:
        ConfigError: If a setting has changed that must stay the same on resume.
        CheckpointError: If all snapshots are damaged, or the replay does not reproduce the recorded steps.
    """
    with detect_lost_peers():
        restored = checkpointer.restore()
    if restored is None:
        if session.disks.is_leader:
            with session.run.written():
                save_recipe(session.run, config)
        return StartPoint()
    step, state = restored
    _report_changes(session, config, step, notify)
    other = changed_data_warning(state, data)
    if other is not None:
        notify("data", other)
    for warning in data.warnings if data else ():
        if warning.startswith(OUTDATED_ROWS):
            notify("data", warning)
    restored_steps(state)
    replayed = replay(session, loop, step, state, notify)
    if replayed is None:
        return StartPoint(step, state)
    notify("replay", replayed.text)
    return StartPoint(replayed.step, replayed.state, replayed)


def _report_changes(session: Session, config: KitConfig, step: int, notify: Notify) -> None:
    """Report settings that differ from the stored recipe, and update the recipe on every disk.

    The first disk that has a recipe decides. `trainingkit resume --set` has already reported its own changes.
    """

    def judged() -> list[SettingChange] | ConfigError | None:
        if not session.disks.is_leader or not session.run.recipe.exists():
            return None
        try:
            return script_setting_changes(session.run, config)
        except ConfigError as error:
            return error

    by_rank = on_all_ranks(session.snapshot_group, judged, doing="comparing settings")
    found = next((each for each in by_rank if each is not None), [])
    if isinstance(found, ConfigError):
        raise found
    for change in found:
        notify("changed", f"Changed: {change}")

    def record() -> None:
        with explained_write_errors(session.run.root, 0):
            if found and session.rank == 0:
                note(session.run, found, step=step)
            if session.disks.is_leader and by_rank[session.rank] != []:
                save_recipe(session.run, config)

    on_all_ranks(session.snapshot_group, record, doing="recording changed settings")
