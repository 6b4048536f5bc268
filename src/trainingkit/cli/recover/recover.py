"""`trainingkit recover`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

if TYPE_CHECKING:
    from trainingkit.cli.recover.arguments import Skips
    from trainingkit.core.runfolder import RunFolder
    from trainingkit.recovery.journal import Rollback
    from trainingkit.trainer.loop.skipped_batches import Span


def recover(
    run: Path,
    *,
    inspect: Annotated[bool, Parameter(negative="")] = False,
    to_step: int | None = None,
    skip_batches: Annotated[list[str] | None, Parameter(negative="", consume_multiple=False)] = None,
    collect: Annotated[list[Path] | None, Parameter(negative="", consume_multiple=False)] = None,
) -> int:
    """List the steps that a run can be resumed from, or roll the run back to one of them.

    `trainingkit resume` continues from the last saved step by itself. To go back further, for example to before the
    loss diverged, use --to-step first. Newer snapshots are moved to RUN/aside; nothing is deleted. If the hosts
    have separate disks, roll back on any one of them. The others follow when the run resumes.

    Examples:
      trainingkit recover runs/default-20261130-120000 --inspect
      trainingkit recover runs/default-20261130-120000 --to-step 57 --inspect
      trainingkit recover runs/default-20261130-120000 --to-step 57
      trainingkit recover runs/default-20261130-120000 --to-step 57 --skip-batches 58..60
      trainingkit recover runs/big --collect copy-from-host2 --collect copy-from-host3

    Parameters
    ----------
    run
        The run folder. The run must not be active, except with --inspect.
    inspect
        List the snapshots, the journal, any damage and the recoverable steps without changing anything (the default).
        With --to-step, show what the rollback would do.
    to_step
        Roll back, so that `trainingkit resume` continues from this step.
    skip_batches
        With --to-step: skip the batches of steps A to B, written A..B. May be repeated. Steps are
        counted as if no batch had been skipped yet.
    collect
        A copy of another host's run folder, whose shards are added to this run's snapshots. Use it to export a model
        that is sharded across hosts with separate disks. May be repeated.
    """
    from trainingkit.cli.recover.arguments import parse_skip_span
    from trainingkit.cli.run_folder import run_folder

    folder = run_folder(run)
    spans = [parse_skip_span(text, to_step) for text in skip_batches or ()]
    if collect:
        _collect(folder, collect, alone=to_step is None and not inspect)
    elif to_step is None or inspect:
        _inspect(folder, to_step, spans)
    else:
        with folder.locked():
            _roll_back_and_skip(folder, to_step, spans)
    return 0


def _collect(folder: RunFolder, copies: list[Path], *, alone: bool) -> None:
    from trainingkit.core.errors import ConfigError
    from trainingkit.core.runfolder import RunFolder
    from trainingkit.core.units import format_bytes
    from trainingkit.recovery.collect import collect_shards

    if not alone:
        raise ConfigError(
            "--collect cannot be combined with --inspect or --to-step.",
            field="--collect",
            next_step="Collect the shards first, then run the command again with the other options.",
        )
    with folder.locked():
        for result in collect_shards(folder.snapshots, [RunFolder(copy).snapshots for copy in copies]):
            status = f"still lacks the shards of {result.missing}" if result.missing else "complete"
            sys.stdout.write(f"Snapshot of step {result.step}: added {format_bytes(result.added_bytes)}, {status}.\n")


def _inspect(folder: RunFolder, step: int | None, spans: list[Span]) -> None:
    from trainingkit.cli.recover.arguments import Skips, snapshot_for_step, unrecoverable_step_error
    from trainingkit.cli.recover.output import print_rollback_preview, print_survey
    from trainingkit.recovery.journal import survey
    from trainingkit.trainer.loop.skipped_batches import read_skips

    inventory = survey(folder)
    print_survey(inventory, folder)
    if step is None:
        return
    lead = snapshot_for_step(inventory, step)
    if lead is None:
        raise unrecoverable_step_error(inventory, folder, step)
    print_rollback_preview(inventory, lead, folder, step, Skips.at(step, read_skips(folder), spans))


def _roll_back_and_skip(folder: RunFolder, step: int, spans: list[Span]) -> None:
    from trainingkit.cli.recover.arguments import Skips
    from trainingkit.cli.recover.output import print_rollback
    from trainingkit.trainer.loop.skipped_batches import read_skips, write_skips

    before = read_skips(folder)
    skips = Skips.at(step, before, spans)
    done = _roll_back(folder, step, lambda: write_skips(folder, [*before, *skips.listed]) if spans else None)
    if skips.dropped or spans:
        write_skips(folder, [*skips.kept, *skips.listed])
    _record_decision(folder, step, skips)
    print_rollback(done, folder, skips)


def _roll_back(folder: RunFolder, step: int, ready: Callable[[], object]) -> Rollback:
    """Roll the run back. If the step is not recoverable, raise a ConfigError that lists the steps that are."""
    from trainingkit.cli.recover.arguments import unrecoverable_step_error
    from trainingkit.core.errors import CheckpointError
    from trainingkit.recovery.journal import roll_back, survey

    try:
        return roll_back(folder, step, ready=ready)
    except CheckpointError as error:
        if error.field != "--to-step":
            raise
        raise unrecoverable_step_error(survey(folder), folder, step) from error


def _record_decision(folder: RunFolder, step: int, skips: Skips) -> None:
    from trainingkit.cli.recover.output import format_skip_spans
    from trainingkit.core import decisions

    skipped = "".join(f"; batches of steps {first} to {last} are skipped" for first, last in skips.asked)
    dropped = f"; no longer skipped: batches of {format_skip_spans(skips.dropped)}" if skips.dropped else ""
    reason = f"asked for with trainingkit recover{skipped}{dropped}"
    decisions.record(folder.decisions, step=step, choice="set back to step", value=step, reason=reason)
