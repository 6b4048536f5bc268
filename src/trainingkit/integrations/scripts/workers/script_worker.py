"""Run one rank of a script, and record how it has ended. `launch` starts `python -m MODULE SCRIPT [ARGUMENTS]`."""

from __future__ import annotations

import ast
import contextlib
import faulthandler
import os
import signal
import sys
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from types import TracebackType

from trainingkit.cluster.garbage_collection import defer_full_collections, freeze_imports, resume_full_collections
from trainingkit.integrations.scripts.sharing.same_program import as_on_first_host

if __name__ == "__main__":  # before the slow imports
    defer_full_collections()

from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.cluster.membership.membership import FIXED_HOSTS, Elastic
from trainingkit.cluster.network import Address, connect_store
from trainingkit.cluster.rank import apply_host_slot, find_place
from trainingkit.cluster.worker_exit import die_with_parent
from trainingkit.config.script_settings import launcher_settings
from trainingkit.core import exitcodes, outcome
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import detach_from_root_logger, print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.scripts.sharing.script_writes import recording_writes
from trainingkit.integrations.scripts.workers.child_commands import refers_to_attach
from trainingkit.integrations.scripts.workers.hand_over import HandOver
from trainingkit.launch.workers.program import find_program

STDERR = 2
STORE_TIMEOUT_S = 60.0
TRAIN_ADVICE = "To let hosts join and leave a Trainer or TRL script, start it with `trainingkit train SCRIPT --invite`."
_STATUS = {exitcodes.DONE: "done", exitcodes.PREEMPTED: "preempted"}


def main(script: str, *arguments: str, around: contextlib.AbstractContextManager[object] | None = None) -> None:
    """Run the script as `__main__`, and tell the launcher how it has ended.

    Args:
        script, arguments: The command, as `find_program` takes it.
        around: A context for the script, which is entered once the rank's environment variables are set.

    Raises:
        SystemExit: If the script exits or fails. Its error has then been printed.
    """
    freeze_imports()
    resume_full_collections()
    elastic = Elastic.from_environment()
    pid = os.getpid()
    folder = launcher_settings().get("run", {}).get("folder")
    apply_host_slot()
    place = find_place()
    store = None
    if not place.alone:
        die_with_parent(signal.SIGKILL if elastic else signal.SIGTERM)
        # Connecting also ties this worker to the tunnel, and routes its Gloo groups through it.
        address = Address(place.master_addr, place.master_port)
        if not (elastic and elastic.is_joiner):
            store = connect_store(address, timeout_s=STORE_TIMEOUT_S)
    hand_over = HandOver(find_program([script, *arguments], Path.cwd()), place)
    detach_from_root_logger()
    faulthandler.enable(STDERR)  # A crash in native code would otherwise leave no trace of its cause.
    result = outcome.Outcome(place.rank, "done", exitcodes.DONE, 0)
    try:
        with around or contextlib.nullcontext(), as_on_first_host(), recording_writes():
            failpoint("worker.start")
            hand_over.run()
        failpoint("script.returned")
    except SystemExit as request:
        code = request.code if isinstance(request.code, int) else int(request.code is not None)
        if not isinstance(request.code, int | None):
            sys.stderr.write(f"{request.code}\n")
        result = outcome.Outcome(
            place.rank, _STATUS.get(code, "failed"), code, 0, f"The script exited with code {code}."
        )
        raise SystemExit(code) from None
    except BaseException as error:
        result = replace(outcome.failed(place.rank, 0, error), traceback="")
        if folder is not None and isinstance(error, KeyboardInterrupt):
            # Record no outcome, so that the launcher reports the signal instead of a failure.
            folder = None
            elastic = None
            if not place.alone:
                raise SystemExit(exitcodes.INTERRUPTED) from None
        if folder is None:
            raise
        if not isinstance(error, TrainingKitError):  # the launcher prints those
            _print_traceback(error, str(hand_over.program.path))
        raise SystemExit(result.exit_code) from None
    finally:
        del store
        if folder is not None and os.getpid() == pid:  # the script may have forked
            result = _record_outcome(RunFolder(Path(folder)), result, is_joiner=bool(elastic and elastic.is_joiner))
        if elastic is not None:
            elastic.report("outcome", asdict(result))


def uses_attach(script: Path) -> bool:
    """Return whether a script has code that calls or imports `attach`. Comments and strings do not count."""
    try:
        tree = ast.parse(script.read_bytes(), script)
    except SyntaxError, ValueError:  # Running the script reports the error.
        return False
    return any(map(refers_to_attach, ast.walk(tree)))


def script_frames(error: BaseException, script: str) -> TracebackType | None:
    """Return an error's traceback from the script's first frame on, or None if it has no such frame."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename != script:
        frames = frames.tb_next
    return frames


def _print_traceback(error: BaseException, script: str) -> None:
    """Print the error as `python SCRIPT` does, without the frames that have started the script."""
    frames = script_frames(error, script)
    if frames is not None or isinstance(error, SyntaxError):
        error = error.with_traceback(frames)
    sys.excepthook(type(error), error, error.__traceback__)


def _record_outcome(run: RunFolder, result: outcome.Outcome, *, is_joiner: bool) -> outcome.Outcome:
    """Combine the script's outcome with its kit's. A run has finished only if both have."""
    own = outcome.read_own(run, result.rank)
    if own is not None:
        was_stopped = own.status == "preempted" and result.status == "done"
        result = own if was_stopped else replace(result, rank=own.rank, step=own.step)
    if own is not None or not is_joiner:  # a joiner has no rank before it is admitted
        with contextlib.suppress(OSError):
            result.write(run)
    return result


@contextlib.contextmanager
def checking_first_step() -> Iterator[None]:
    """At the first optimizer step of a script without `attach`, say what `launch` cannot do for it."""
    elastic = Elastic.from_environment()
    is_checked = False

    def check(*_: object) -> None:
        nonlocal is_checked
        if is_checked or "trainingkit.trainer.kit" in sys.modules:
            return
        is_checked = True
        problem = (
            "The script does not use `attach`, so under `launch` no host can join it later, and a lost host ends it."
        )
        if elastic is not None and elastic.open_run:
            raise ConfigError(problem, field="--invite", next_step=f"{TRAIN_ADVICE} For a fixed job, add --hosts N.")
        if elastic is not None:
            elastic.report(FIXED_HOSTS, problem)
            print_line(f"Note: {problem} {TRAIN_ADVICE}")

    with register_optimizer_step_pre_hook(check):
        yield


if __name__ == "__main__":
    main(*sys.argv[1:], around=checking_first_step())
