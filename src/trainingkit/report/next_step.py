"""Suggest the command to run after training ends, and say if a run has not ended on this host."""

from __future__ import annotations

import shlex
import sys

from trainingkit.core import decisions, outcome, toml
from trainingkit.core.bucket_state import own_url
from trainingkit.core.files import short_path
from trainingkit.core.runfolder import RunFolder


def resume_command(run: RunFolder) -> str:
    """Return the shell command that resumes the run on as many hosts as before, listening on the same address."""
    from trainingkit.launch.hosts.host_record import HostRecord, ScriptRecord  # --help must not wait for pydantic.
    from trainingkit.launch.hosts.reconnect import reconnects_by_default

    record, folder = HostRecord.read(run), short_path(run.root)
    script = ScriptRecord.read(run)
    if reconnects_by_default(run) and not (script and script.is_launched):
        if record.join_arguments:
            return join_command(run)
        return shlex.join(["trainingkit", "resume", folder])
    if record.is_open and record.has_joined:  # `resume` would make a joined host a second hub.
        from trainingkit.launch.hosts.invitations import saved_path

        if (invitation := saved_path(run.root.resolve())).is_file():
            listen = ["--listen", "none"] if record.refuses_links else []
            if script and script.is_launched:
                return shlex.join(["trainingkit", "launch", "--join", str(invitation), *listen, "--", *script.command])
            consent = ["--allow-code"] if script else []
            return shlex.join(["trainingkit", "join", str(invitation), "--folder", folder, *listen, *consent])
    return shlex.join(["trainingkit", "resume", own_url(run) or folder, *record.resume_options])


def return_command(run: RunFolder) -> str:
    """Return the shell command with which a host that has left returns to the others, who are still training."""
    from trainingkit.launch.hosts.host_record import HostRecord

    # With `--hosts`, `resume` would make a joined host a second hub.
    return join_command(run) if HostRecord.read(run).join_arguments else resume_command(run)


def join_command(run: RunFolder) -> str:
    """Return the shell command that repeats this host's `join` with an invitation."""
    from trainingkit.launch.hosts.host_record import HostRecord

    return shlex.join(["trainingkit", "join", *HostRecord.read(run).join_arguments, "--folder", short_path(run.root)])


def stop_others_lines(run: RunFolder) -> list[str]:
    """Return a line that shows how the machine that has left its own run stops the others, or [] on another one."""
    from trainingkit.launch.hosts.host_record import HostRecord

    record = HostRecord.read(run)
    if record.part != "first" or not record.invited or record.needs_all_hosts:
        return []
    return [f"  to stop the others: trainingkit stop {shlex.quote(short_path(run.root))}"]


def resume_alone_lines(run: RunFolder) -> list[str]:
    """Return a line that shows how to resume a multi-host run on this host alone, or [] if that does not apply."""
    from trainingkit.launch.hosts.host_record import HostRecord, has_data_per_host, is_model_parallel

    if "--hosts" not in HostRecord.read(run).resume_options or newest_step(run) is None or not run.recipe.is_file():
        return []
    if is_model_parallel(run) or has_data_per_host(run):
        return []
    return [f"  or alone:  trainingkit resume {shlex.quote(short_path(run.root))}"]


def command_after_training(run: RunFolder) -> str:
    """Return the command to suggest for a finished run: `export`, or `eval` if the model is custom Python code.

    For a model that generates text, a second line names the command that chats with it.
    """
    from trainingkit.trainer.setup.open_data import saved_data_info

    recipe = toml.read(run.recipe) if run.recipe.is_file() else {}
    folder = shlex.quote(own_url(run) or short_path(run.root))  # The local folder may vanish with this machine.
    if advice := advice_without_all_shards(run):
        return advice
    if recipe.get("model", {}).get("kind") == "python":
        return f"trainingkit eval {folder}"
    export = f"trainingkit export {folder} my-model" + (" --merge" if recipe.get("lora", {}).get("rank") else "")
    info = saved_data_info(run)
    generates = recipe.get("model", {}).get("kind") == "llama" or (info and info.objective in ("sft", "causal_lm"))
    return f"{export}\nTry it: trainingkit chat {folder}" if generates else export


def advice_without_all_shards(run: RunFolder) -> str:
    """Return advice on obtaining the complete model, or "" if this host already has all of its shards."""
    from trainingkit.launch.hosts.host_record import is_model_parallel

    chooses_layout = run.recipe.is_file() and toml.read(run.recipe).get("parallel", {}).get("auto")
    if not (chooses_layout or is_model_parallel(run)):  # The imports below would cost `status` seconds.
        return ""
    from trainingkit.cluster.channel import printable
    from trainingkit.recovery.layout import published_path
    from trainingkit.recovery.manifest import FROZEN, MODEL, absent_shards

    step = newest_step(run)
    if step is None or not absent_shards(published_path(run.snapshots, step), MODEL, FROZEN):
        return ""
    for row in reversed(decisions.read(run.decisions)):
        if (row.get("choice"), row.get("step")) == (decisions.COLLECTED, step):
            return printable(f"export the model on {row['value']}. This host has only its own part.")
    return (
        "each host has only its own part of the model. Copy the run folders of all hosts to one disk with enough room. "
        "There, add each other copy to the first, which can then be exported:\n"
        "  trainingkit recover FIRST --collect OTHER"
    )


def warn_if_unfinished(run: RunFolder) -> None:
    """Warn if a multi-host run did not finish on this host, because its folder may lack the final model."""
    from trainingkit.launch.hosts.host_record import HostRecord

    record = HostRecord.read(run)
    if (record.hosts > 1 or record.invited) and all(each.status != "done" for each in outcome.read(run).values()):
        sys.stderr.write(
            "Note: The run has not finished on this machine, so the latest step saved here is used. If it has "
            "finished on another machine, run this command there.\n"
        )


def next_step(run: RunFolder, otherwise: str) -> str:
    """Return the command that resumes the run, or `otherwise` if it has no snapshot."""
    from trainingkit.launch.hosts.host_record import HostRecord

    if HostRecord.read(run).hosts > 1:  # this host's command may be `join`
        otherwise = otherwise.replace("train again", "run the same command again")
    return f"{otherwise}; nothing was saved yet" if newest_step(run) is None else resume_command(run)


def newest_step(run: RunFolder) -> int | None:
    """Return the step of the latest snapshot whose files all exist with the right sizes. Contents are not verified."""
    from trainingkit.recovery.layout import newest_complete_step

    return newest_complete_step(run.snapshots)
