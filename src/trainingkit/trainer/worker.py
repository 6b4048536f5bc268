"""The worker that `trainingkit train` launches: `python -m trainingkit.trainer.worker RUN_FOLDER [RECIPE]`.

Usually it is a fork that calls `main` directly (`launch/workers/fork_server.py`).

It exits with 0 even after a failure, which it reports in its outcome file. Any other code makes the worker pool kill
the remaining workers, which is wanted only before the rendezvous, when they would wait for this one. It uses `os._exit`
because process groups cannot be destroyed cleanly after a peer is lost.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import sys
import traceback
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

from trainingkit.cluster.garbage_collection import defer_full_collections, freeze_imports
from trainingkit.core.failpoints import failpoint

if __name__ == "__main__":  # before the slow imports
    defer_full_collections()

from trainingkit.cluster.membership.membership import Elastic
from trainingkit.cluster.rank import apply_host_slot, find_place
from trainingkit.cluster.rendezvous import has_joined
from trainingkit.cluster.worker_exit import die_with_parent
from trainingkit.config.recipe import load_run_recipe
from trainingkit.core import outcome
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.trainer import Trainer


def main(run_path: str, recipe_path: str | None = None) -> None:
    """Train as one rank. The recipe defaults to the one in the run folder."""
    freeze_imports()
    run_worker(run_path, lambda run: Trainer(recipe_path or load_run_recipe(run), run=run))


def run_worker(run_path: str, make_trainer: Callable[[RunFolder], Trainer]) -> None:
    """Fit a trainer, always write an outcome file, and exit the process."""
    faulthandler.enable()
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # during setup, Ctrl-C is a stop like SIGTERM and not a failure
    elastic = Elastic.from_environment()
    # SIGTERM would stop the other hosts too, which can continue without this one.
    die_with_parent(signal.SIGKILL if elastic is not None and elastic.max_hosts > 1 else signal.SIGTERM)
    apply_host_slot()
    failpoint("worker.start")
    run = RunFolder(Path(run_path))
    rank, code = find_place().rank, 0
    try:
        result = make_trainer(run).fit(capture=True, joins=True)
        status = "preempted" if result.exit_code else "done"
        if elastic is not None:  # ranks change, so the launcher could not tell which outcome file is this worker's
            elastic.report("outcome", asdict(outcome.Outcome(rank, status, result.exit_code, result.steps)))
    except BaseException as error:
        with contextlib.suppress(OSError):  # stderr is the log file, whose disk may be full
            traceback.print_exc()
        if elastic is not None:
            own = outcome.read_own(run, rank)
            elastic.report("outcome", asdict(own or outcome.failed(rank, 0, error)))
        elif not run.outcome(rank).exists():
            outcome.write_failure(run, rank, 0, error)
        code = 0 if has_joined() else 1
    finally:
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError):
                stream.flush()
        os._exit(code)


if __name__ == "__main__":
    main(*sys.argv[1:])
