"""Answer the summary's last question, "What do I do next?", for `trainingkit status` and the HTML report."""

from __future__ import annotations

import contextlib
import shlex

from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import short_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.leaving import can_leave
from trainingkit.launch.hosts.leftovers import has_leftovers
from trainingkit.report.next_step import command_after_training, newest_step, resume_command
from trainingkit.report.only_copy import describe_only_copy
from trainingkit.report.status import RunStatus


def next_commands(run: RunFolder, status: RunStatus) -> dict[str, str]:
    """Return what the user can do now, by label, starting with the likeliest choice."""
    folder = shlex.quote(short_path(run.root))
    if status.is_active:
        if HostRecord.read(run).has_joined and can_leave(run):
            return {"leave": f"trainingkit leave {folder}", "stop all": f"trainingkit stop {folder}"}
        return {"stop": f"trainingkit stop {folder}"}
    if status.state == "finished":
        return _commands_after_training(run, status)
    continues_elsewhere = status.state == "stopped" and bool(status.message) and not run.job.is_file()
    if continues_elsewhere or not any(run.snapshots.glob("step-*")) or newest_step(run) is None:
        return {}
    from trainingkit.trainer.resume_advice import describe_how_to_resume, is_resumed_by_script  # It loads PyTorch.

    return {"continue": describe_how_to_resume(run) if is_resumed_by_script(run) else resume_command(run)}


def _has_model_section(run: RunFolder) -> bool:
    with contextlib.suppress(ConfigError):
        return "model" in toml.load(run.recipe)
    return False


def _commands_after_training(run: RunFolder, status: RunStatus) -> dict[str, str]:
    if status.is_for_another_host and has_leftovers(run) and not describe_only_copy(run):
        return {"clean up": f"trainingkit clean {shlex.quote(short_path(run.root))}"}
    if run.job.is_file() or run.script.is_file() or not _has_model_section(run):  # A script saves its own model.
        return {}
    command, _, chat = command_after_training(run).partition("\nTry it: ")
    return {"next": command} | ({"try it": chat} if chat else {})
