"""`trainingkit stop`: make all hosts of a running job save and exit."""

from __future__ import annotations

import contextlib
import socket
import time
from pathlib import Path

from trainingkit.cli.options import active_runs, local_runs, only_run, resolve_name, run_folder
from trainingkit.core import exitcodes, outcome, run_index
from trainingkit.core.errors import ClusterError, RunFolderError
from trainingkit.core.files import short_path
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.space_wait import describe_space_wait
from trainingkit.core.units import format_plural, format_seconds, parse_seconds

POLL_S = 0.2
REMINDER_S = 30.0


def stop(run: Path | None = None, *, wait: str = "10min") -> int:
    """Stop a run on all its machines after the current step, with a snapshot (checkpoint) from which it can resume.

    Run it on any machine that is training, with that machine's run folder. It also stops a script that uses `attach`.
    The workers of `launch --hosts N` get SIGTERM instead, as under torchrun, and only the script saves checkpoints.
    In a run with --invite, `trainingkit leave`, Ctrl-C and SIGTERM make only one machine leave. If the machine that
    started the run has left it, this command still stops the others from there, by opening its port for a moment.

    Examples:
      trainingkit stop
      trainingkit stop runs/finetune-20261130-120000 --wait 0s

    Exit codes: 0 stopped or finished, 1 the run failed or has not stopped in time, 2 nothing is running there.

    Parameters
    ----------
    run
        The run folder, or its name. Default: the only active run.
    wait
        How long to wait until the run has stopped. With 0s, the command only makes the request.
    """
    wait_s = parse_seconds(wait, field="--wait")
    if run is None:
        run = only_run(active_runs() or list(filter(may_continue_elsewhere, local_runs())), "active").root
    folder = RunFolder(resolve_name(run).resolve())
    is_job = folder.job.is_file()
    if not folder.is_in_use():
        if may_continue_elsewhere(folder) and _stop_other_hosts(folder):
            return exitcodes.DONE
        raise RunFolderError(
            "No job on this machine is using this run folder.",
            field="RUN",
            found=str(folder.root if is_job else run_folder(run).root),
            expected="the folder of a run that is training",
            next_step="Training may have ended: see `trainingkit status`. If it continues elsewhere, stop it there.",
        )
    request = "Asked all hosts to stop." if is_job else "Asked all hosts to finish their step, save and stop."
    if describe_space_wait(folder):
        request = "Asked the run to stop waiting for disk space, and to discard its unsaved steps."
    with folder.written():
        outcome.request_stop(folder, socket.gethostname())
    print_line(request)
    if not wait_s:
        return exitcodes.DONE
    _wait_until_stopped(folder, wait_s)
    with contextlib.suppress(OSError):  # a run that has ended for another reason must not stop when it is resumed
        folder.stop.unlink()
    if may_continue_elsewhere(folder):
        # This machine was already leaving or searching, so its workers have not passed the request on.
        _wait_until_exited(folder)
        if _stop_other_hosts(folder):
            return exitcodes.DONE
    return _report_job_end(folder) if is_job else _report_end(folder)


def may_continue_elsewhere(folder: RunFolder) -> bool:
    """Return whether this machine has invited others to an unfinished run that they may be training without it."""
    from trainingkit.launch.hosts.host_record import HostRecord
    from trainingkit.launch.hosts.invitations import saved_path

    record = HostRecord.read(folder)
    if not (record.invited and record.part == "first") or record.needs_all_hosts:
        return False
    has_stopped_all = bool(outcome.stop_requester(folder))
    return not has_stopped_all and saved_path(folder.root).is_file()


def _stop_other_hosts(folder: RunFolder) -> bool:
    """Stop the machines that train without this one, and return whether there were any."""
    print_line("This machine no longer trains the run. Looking for machines that still do.")
    from trainingkit.launch.hosts.remote_stop import stop_other_hosts
    from trainingkit.report.next_step import resume_command

    result = stop_other_hosts(folder)
    if result.stopped:
        print_line(f"Asked {', '.join(result.stopped)} to finish the current step, save and stop.")
    if result.unreached:
        raise ClusterError(
            f"{format_plural(result.unreached, 'connected machine')} did not accept the request, and may be loading.",
            next_step="Repeat this command in a minute, or run `trainingkit leave` there.",
        )
    if not result.stopped:
        print_line("No other machine of the run has answered.")
        return False
    print_line(f"  next step: {resume_command(folder)}")
    return True


def _wait_until_exited(folder: RunFolder) -> None:
    deadline = time.monotonic() + REMINDER_S
    while run_index.is_active(folder) and time.monotonic() < deadline:
        time.sleep(POLL_S)


def _wait_until_stopped(folder: RunFolder, wait_s: float) -> None:
    began_s = reminded_s = time.monotonic()
    space_notice = describe_space_wait(folder)
    while folder.is_in_use():
        if time.monotonic() - began_s > wait_s:
            raise ClusterError(
                f"The run has not stopped within {format_seconds(wait_s)}. The request still holds.",
                field="--wait",
                next_step=f"See the output of its command. To withdraw the request, delete {short_path(folder.stop)}.",
            )
        if not space_notice and (space_notice := describe_space_wait(folder)):
            print_line(space_notice)
        if not space_notice and time.monotonic() - reminded_s > REMINDER_S:
            reminded_s = time.monotonic()
            print_line("Still waiting. A run that is loading or waiting for hosts stops after its first step.")
        time.sleep(POLL_S)


def _report_job_end(folder: RunFolder) -> int:
    from trainingkit.report.status import read_status

    status = read_status(folder, has_ended=True)
    if status.state not in ("stopped", "finished"):
        raise ClusterError("The job failed before it could stop.", next_step=f"See {short_path(folder.output)}.")
    print_line(status.message or "The job finished before it could stop.")
    return exitcodes.DONE


def _report_end(folder: RunFolder) -> int:
    from trainingkit.report.next_step import resume_command
    from trainingkit.trainer.resume_advice import describe_how_to_resume, is_resumed_by_script

    outcomes = outcome.read(folder)
    verdict = outcome.verdict(outcomes, 0, {})
    if not outcomes or verdict.status == "failed":
        raise ClusterError(
            "The run has ended on this machine without a final snapshot.",
            found=verdict.message.partition("\n")[0] or None,
            next_step=f"See its output. To list the saved steps: trainingkit recover {short_path(folder.root)}",
        )
    if verdict.exit_code == exitcodes.DONE:
        print_line("The run finished before it could stop.")
    else:
        advice = describe_how_to_resume(folder) if is_resumed_by_script(folder) else resume_command(folder)
        print_line(f"{verdict.message}\n  next step: {advice}")
    return exitcodes.DONE
