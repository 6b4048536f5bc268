"""Print how a run has ended and what to do next.

A finished run also gets a text sample and the traffic that compression saved.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import signal
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from trainingkit.cli.next_step import command_after_training, newest_step, next_step, resume_command
from trainingkit.cluster.channel import printable
from trainingkit.cluster.machine import available_memory
from trainingkit.cluster.rank import Place, find_place
from trainingkit.config.changed_settings import SettingChange, note
from trainingkit.core import exitcodes, outcome, toml
from trainingkit.core.errors import ModelError, TrainingKitError
from trainingkit.core.exitcodes import INTERRUPTED
from trainingkit.core.files import short_path
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes
from trainingkit.launch.host_record import HostRecord
from trainingkit.launch.supervisor import train_on_workers
from trainingkit.recovery import newest_good
from trainingkit.report.rundata import read_run

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe

FULL_BYTES = 100_000
"""A disk with less free space is reported as full."""


def run_recipe(
    recipe: Recipe, run: RunFolder, *, resuming: bool = False, on_begin: Callable[[], None] = lambda: None
) -> int:
    """Train, write the HTML report, print the result, and return the exit code.

    Args:
        run: The run folder. Under an external launcher, the ranks of a new run choose theirs together instead.
        resuming: Use exactly this folder.
        on_begin: Called once per job, before training starts.
    """
    place = find_place()
    if place.launcher not in ("none", "trainingkit"):
        if resuming and place.rank == 0:
            run.create()
            _write_recipe(recipe, run)
            on_begin()
        return _join(recipe, run if resuming else None, place)
    run.create()
    with run.locked(wait_s=RELEASE_WAIT_S, shared=True):
        outcome.clear(run)
        _write_recipe(recipe, run)
        on_begin()
        verdict = (
            train_on_workers(recipe, run, notify=print_line)
            if recipe.workers > 1
            else _read_single_rank_verdict(recipe, run)
        )
        with ignore_stop_signals():
            return conclude(run, verdict)


@contextlib.contextmanager
def ignore_stop_signals() -> Iterator[None]:
    """Ignore SIGTERM and SIGUSR1 while finishing, so that a late signal cannot change the exit code."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGTERM, signal.SIGUSR1)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler or signal.SIG_DFL)


def report_changes(run: RunFolder, changes: Sequence[SettingChange], *, record: bool = True) -> None:
    """Print the settings that changed on resume, and `record` them among the run's decisions."""
    if changes and record:
        latest, _ = newest_good(run.snapshots)
        note(run, changes, step=latest.step if latest else 0)
    for change in changes:
        print_line(printable(f"Changed: {change}"))


def conclude(run: RunFolder, verdict: Verdict) -> int:
    """Print the result and the next command, write the HTML report, and return the exit code."""
    from trainingkit.report.page import print_page, print_where

    if verdict.exit_code == exitcodes.DONE:
        for line in itertools.chain(sample_lines(run), traffic_lines(run)):
            print_line(line)
        print_line(f"Next: {command_after_training(run)}")
        print_where(run)
        return verdict.exit_code
    if verdict.exit_code == exitcodes.PREEMPTED:
        print_line(f"{verdict.message}\n  next step: {next_step(run, 'train again')}")
        if HostRecord.read(run).hosts > 1:
            print_line("             Run it on one host only. It prints the join command for the others.")
    else:
        lines = [
            f"error: {verdict.message}",
            *_disk_full_hint(run),
            *_next_steps(run, verdict),
            f"  logs:      {short_path(run.root)}/logs/",
        ]
        sys.stderr.write("\n".join(lines) + "\n")
    print_page(run)
    return verdict.exit_code


def _read_single_rank_verdict(recipe: Recipe, run: RunFolder) -> Verdict:
    from trainingkit.trainer.trainer import Trainer

    try:
        Trainer(recipe, run=run).fit(joins=True)
    except Exception as error:
        outcomes = outcome.read(run) or {0: outcome.leave_failure(run, 0, 0, error)}
        return outcome.verdict(outcomes, 1, {})
    return outcome.verdict(outcome.read(run), 1, {})


def _join(recipe: Recipe, run: RunFolder | None, place: Place) -> int:
    """Train as one rank of an external launcher's job. Errors propagate, so that the launcher sees them.

    Each disk's leader also reports the outcomes that it can see. A missing outcome is not a failure here, because a
    shared file system may show the file late.
    """
    from trainingkit.trainer.trainer import Trainer

    result = Trainer(recipe, run=run).fit()
    # When the first rank exits with 75, `srun --kill-on-bad-exit` sends SIGTERM to those that are still exiting.
    atexit.register(signal.signal, signal.SIGTERM, signal.SIG_IGN)
    if place.rank != 0 and not result.leads_disk:
        return result.exit_code
    with ignore_stop_signals():
        here = {rank: found for rank, found in outcome.read(result.run).items() if rank < place.world_size}
        code = conclude(result.run, outcome.verdict(here, 0, {}))
    return result.exit_code if code == exitcodes.PREEMPTED else code


def _write_recipe(recipe: Recipe, run: RunFolder) -> None:
    from trainingkit.config.recipe import save_recipe

    save_recipe(run, recipe)


def _disk_full_hint(run: RunFolder) -> list[str]:
    """Report a full disk, which explains why a rank could not write its outcome."""
    from trainingkit.recovery.diskspace import free_bytes

    try:
        free = free_bytes(run.root)
    except OSError:
        return []
    found = f"  found:     {format_bytes(free)} free in {short_path(run.root)}: the disk is full. Free space first."
    return [found] if free < FULL_BYTES else []


def _next_steps(run: RunFolder, verdict: Verdict) -> list[str]:
    """Return advice after a failure. If the message already has advice, add only the resume command."""
    if not verdict.advised:
        return [f"  next step: {next_step(run, 'fix the cause and train again')}"]
    return [f"  continue:  {resume_command(run)}"] if verdict.step > 0 and newest_step(run) is not None else []


def print_line(text: str) -> None:
    """Print a line and flush it, so that it also appears promptly in a pipe."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


SAMPLE_BYTES_PER_PARAMETER = 6
"""Generation holds the whole model in fp32. The rest is room for loading it."""


def sample_lines(run: RunFolder) -> Iterator[str]:
    """Yield a heading and then the model's continuation of `eval.prompt`, if the recipe has one."""
    prompt = toml.read(run.recipe).get("eval", {}).get("prompt") if run.recipe.is_file() else None
    if not prompt:
        return
    yield "Sample from the trained model:"
    from trainingkit.trainer.trained.generate import generate_sample
    from trainingkit.trainer.trained.load import load_trained

    try:
        _check_memory(run)
        text = generate_sample(load_trained(run.root), prompt)
    except Exception as error:  # Training has succeeded, so no failure here may change the exit code.
        reason = error.problem if isinstance(error, TrainingKitError) else repr(error)
        yield printable(f"Note: eval.prompt was skipped. {reason}")
    else:
        yield textwrap.indent(printable(text.expandtabs(4).rstrip()), "  | ", lambda _: True)


def _check_memory(run: RunFolder) -> None:
    """Refuse a model that would get this process killed, which no exception handler could prevent."""
    parameters = max((start.model.get("parameters", 0) for start in read_run(run).starts), default=0)
    needed, available = SAMPLE_BYTES_PER_PARAMETER * parameters, available_memory()
    if needed > available:
        raise ModelError(
            f"It needs {format_bytes(needed)} of memory, and {format_bytes(available)} is free.",
            next_step="Export the model, and generate with transformers.",
        )


def traffic_lines(run: RunFolder) -> Iterator[str]:
    """Yield the bytes that this disk's first rank saved against fp32 gradients, if it saved any."""
    data = read_run(run)
    if not data.ranks:
        return
    first = data.ranks[0]
    per_step = {start.attempt: start.sync.get("fp32_bytes", 0) for start in data.starts if start.rank == first.rank}
    sent = sum(step.wire_bytes for step in first.steps)
    plain = sum(per_step.get(step.attempt, 0) for step in first.steps)
    if plain > 1.02 * sent > 0:
        yield (
            f"Compression saved {format_bytes(plain - sent)}: rank {first.rank} sent {format_bytes(sent)} "
            f"instead of {format_bytes(plain)} in fp32 ({plain / sent:.1f}x less)."
        )


def run_interruptibly(run: RunFolder, work: Callable[[], int], *, otherwise: str) -> int:
    """Return the exit code of `work`. If Ctrl-C interrupts it, print how to continue.

    Args:
        otherwise: The advice to print if `run` has no snapshot.

    Raises:
        KeyboardInterrupt: Under an external launcher, whose ranks may have chosen a folder other than `run`.
    """
    try:
        return work()
    except KeyboardInterrupt:
        if not find_place().alone:
            raise
        step = newest_step(run)
        newest = "" if step is None else f"    (the newest snapshot is of step {step})"
        sys.stderr.write(
            f"Stopped at once by Ctrl-C, without saving.\n  next step: {next_step(run, otherwise)}{newest}\n"
        )
        return INTERRUPTED
