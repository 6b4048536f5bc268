"""Record the decisions of the synchronizer and the precision policy as events and in `decisions.jsonl`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from trainingkit.core import decisions
from trainingkit.core.logging import Detail
from trainingkit.core.runfolder import RunFolder
from trainingkit.precision.build import write_formats
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.policies import FormatChange
from trainingkit.sync.auto.effects import LevelEffects
from trainingkit.sync.auto.levels import (
    FormatChoice,
    LevelChange,
    has_changes,
    write_change,
    write_format_choice,
    write_resume,
)
from trainingkit.sync.build import unused_codec_notice
from trainingkit.sync.contract import Sync
from trainingkit.sync.protocols import PolicyHooks
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.state.train_state import TrainState


def report_start(state: TrainState, sync: Sync, events: Dispatcher, *, resumed: bool) -> None:
    """Report the events of the setup, a resume, and settings that will have no effect."""
    events.flush()
    total = state.config.run.steps
    if resumed and state.all_done:
        text = f"Nothing left to do: step {state.step} is done, and run.steps is {total}. Raise it to train further."
        events.notify("resume", text)
    elif resumed:
        events.notify("resume", f"Continuing after step {state.step}.", {"continues": True})
    watch_compression(sync, events, step=state.step, resumed=resumed)
    if text := unused_codec_notice(sync, state.model):
        events.notify("codec", text)
    if text := _short_run_notice(sync, total):
        events.notify("sync", text)


def watch_compression(sync: PolicyHooks, events: Dispatcher, *, step: int, resumed: bool) -> None:
    """Record the compression level after `step`, and report every later change of level or bucket format."""
    effects = LevelEffects(exact_option="--set sync.codec=none")
    uncounted_steps = step - sync.exchanges  # A policy counts from zero again after a change of members.

    def on_format(choice: FormatChoice) -> None:
        events.write_shared(lambda run: write_format_choice(run.decisions, choice))
        text = f"The number format is chosen per bucket: {choice.reason}."
        events.event(uncounted_steps + choice.step, "values", Detail(text))

    def on_change(change: LevelChange) -> None:
        events.write_shared(lambda run: write_change(run.decisions, change))
        text = f"{change.level.description}: {change.reason}."
        events.event(uncounted_steps + change.step, "rung", Detail(text, brief=effects.take_news(change.level)))

    sync.listen(on_change=on_change, on_format=on_format)
    policy = sync.policy
    if policy is None or not policy.needs_measurements:
        return
    first = policy.first_change(sync.exchanges)

    def write_first(run: RunFolder) -> None:
        if resumed and has_changes(run.decisions):
            write_resume(run.decisions, sync.exchanges)
        else:
            write_change(run.decisions, first)

    events.write_shared(write_first)


def report_formats(changes: Sequence[FormatChange], compute: ComputePrecision, events: Dispatcher, step: int) -> None:
    """Report layers that change their number format, and update `precision.json`, from which another run can start."""
    for change in changes:
        events.record_decision(step, decisions.LAYER_FORMAT + (change.module or "the model"), change.new, change.reason)
    events.write_shared(lambda run: write_formats(run.formats, compute.formats()))
    for (old, new), count in Counter((change.old, change.new) for change in changes).items():
        first = next(change for change in changes if (change.old, change.new) == (old, new))
        subject = f"{count} layers switch" if count > 1 else f"{first.module or 'The model'} switches"
        example = ". For example" if count > 1 else ""
        events.event(step, "precision", f"{subject} from {old} to {new}{example}: {first.reason}.")


def _short_run_notice(sync: Sync, total: int | None) -> str | None:
    """Return a notice if the run's `total` steps end before the first synchronization, otherwise None."""
    steps, _ = sync.sync_period()
    if not sync.local_steps or total is None or total >= steps:
        return None
    return (
        f"Ranks synchronize every {steps} steps, and run.steps is {total}: they train separately and synchronize once, "
        "at the end."
    )
