"""Start a script as an open run or on this host alone: what `train SCRIPT` and `launch --invite` do.

An open run of a script is like a recipe's (see `launch.hosts`). The ranks never see the invitation, so their trackers
cannot record it.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
from dataclasses import replace

from trainingkit.cluster.garbage_collection import freeze_imports, resume_full_collections
from trainingkit.cluster.membership.membership import Elastic
from trainingkit.config.compatibility import continues_in_process
from trainingkit.config.outputs import check_output_paths
from trainingkit.core import outcome
from trainingkit.core.errors import ConfigError
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder, new_run_path
from trainingkit.integrations.scripts.workload import TRAIN_WORKER, ScriptWorkload
from trainingkit.launch import console
from trainingkit.launch.checks import announce_folder, folder_taken, has_snapshots
from trainingkit.launch.hosts.continuation import RUNS, begin_command, started_run
from trainingkit.launch.hosts.host_group import HostGroup
from trainingkit.launch.hosts.host_record import HostOptions, ScriptRecord
from trainingkit.launch.hosts.roles import OpenHost, run_host
from trainingkit.launch.workers.elastic import ElasticJob
from trainingkit.launch.workers.supervisor import Conclude, Supervisor, interruptible
from trainingkit.launch.workers.survivors import run_with_survivors
from trainingkit.recovery.bucket import refresh


def start_script(record: ScriptRecord, hosts: HostOptions | None, conclude: Conclude, *, resume: bool = False) -> int:
    """Start a run, or continue the open run that the same command has left unfinished. Return the exit code.

    Args:
        resume: Use `run.folder` or runs/NAME, and continue the run there if there is one.
    """
    script = ScriptWorkload(record)
    folder = script.config.run.folder
    if folder is None and resume:
        folder = RUNS / script.name
    check_output_paths(script.config, RunFolder(folder) if folder and not script.config.run.folder else None)
    if folder is not None:
        refresh(RunFolder(folder.absolute()))
    if hosts is not None and hosts.invite is not None:
        invite = hosts.invite
        origin = script.origin()
        if not (invite.new or resume):
            unfinished = started_run(origin, folder)
            if unfinished is not None:
                return run_script(script, unfinished, hosts, conclude, resuming=True)
        hosts = replace(hosts, invite=replace(invite, origin=origin))
    run = RunFolder((folder or new_run_path(RUNS, script.name)).absolute())
    return run_script(script, run, hosts, conclude, resuming=resume)


def run_script(
    script: ScriptWorkload, run: RunFolder, hosts: HostOptions | None, conclude: Conclude, *, resuming: bool
) -> int:
    """Run a script as an open run, or on this host alone, and return the exit code."""
    freeze_imports()
    resume_full_collections()
    if has_snapshots(run) and not resuming:
        raise folder_taken(run)
    if not continues_in_process(script.config):
        raise ConfigError(
            "A script's workers cannot all restart.", field="membership.on_failure", next_step="Remove this setting."
        )
    with interruptible(run):
        if hosts is not None:
            return run_host(OpenHost(script, run, hosts, resuming), conclude)
        run.create()
        with run.locked(wait_s=RELEASE_WAIT_S, shared=True):
            outcome.clear(run)
            console.record(run)
            begin_command(run, {})
            script.save(run)
            announce_folder(run)
            if script.workers == 1 and not script.record.is_launched:
                verdict = _run_in_process(script, run)
            else:
                elastic = Elastic(max_hosts=1, min_workers=script.config.run.min_workers or script.workers)
                job = ElasticJob(elastic, script.config.run.restarts)
                supervisor = Supervisor(script, run, HostGroup.alone())
                verdict = run_with_survivors(supervisor, [0] * script.workers, job).verdict
                if script.adapt_to_failure(verdict):
                    outcome.clear(run)
                    verdict = _run_in_process(script, run)
            return conclude(run, script.restore_if_refused(run, verdict))


def _run_in_process(script: ScriptWorkload, run: RunFolder) -> Verdict:
    """Run the only worker in this process, which saves a second import of PyTorch and keeps the terminal's input."""
    if script.config.run.restarts:
        print_line("Note: `run.restarts` has no effect with one worker. After a crash, run `trainingkit resume`.")
    console.detach()
    os.environ.update(script.variables(run))
    sys.path[1:1] = script.record.import_roots
    try:
        with contextlib.chdir(script.record.folder):
            importlib.import_module(TRAIN_WORKER).main(*script.record.command)
    except SystemExit as request:
        if isinstance(request.code, int) and request.code:  # a full disk may have no outcome
            return replace(outcome.verdict(outcome.read(run), 1, {}), exit_code=request.code)
    return outcome.verdict(outcome.read(run), 0, {})
