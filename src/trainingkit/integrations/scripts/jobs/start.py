"""Start a job of `launch` on its first host: invite the others, offer them the files, and meet before each start.

The ranks never see the invitation, so their trackers cannot record it.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import socket
import uuid
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from trainingkit.cluster.channel import parse_body
from trainingkit.cluster.network import Address
from trainingkit.core import run_index
from trainingkit.core.errors import ConfigError
from trainingkit.core.exitcodes import DONE
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.scripts.jobs.job import Job, JobStopped
from trainingkit.integrations.scripts.jobs.job_reports import JobOptions
from trainingkit.integrations.scripts.offer import JobOffer
from trainingkit.integrations.scripts.sharing.exchange import FirstExchange
from trainingkit.integrations.scripts.sharing.old_checkpoints import OldCheckpoints
from trainingkit.integrations.scripts.sharing.rollback import History
from trainingkit.integrations.scripts.sharing.sent_files import SentFiles, require_shared_paths
from trainingkit.integrations.scripts.workload import ScriptWorkload
from trainingkit.launch.hosts.access import (
    Access,
    AlreadyTraining,
    InvitedAccess,
    first_host,
)
from trainingkit.launch.hosts.continuation import RUNS
from trainingkit.launch.hosts.host_group import HostGroup
from trainingkit.launch.hosts.host_record import HostOptions, HostRecord, ScriptRecord
from trainingkit.launch.hosts.invitations import InviteOptions, read_saved, saved_path
from trainingkit.launch.hosts.kernels import compiling_ahead
from trainingkit.launch.hosts.lobby import LAUNCH, JoinServer
from trainingkit.launch.hosts.lost_host import HostWait
from trainingkit.launch.hosts.reconnect import (
    RENEWAL_NOTICE,
    refuse_renewal_for_relay,
    refuse_renewal_while_active,
    renew_secret,
)
from trainingkit.launch.hosts.roles import HostRole, Meeting, run_host
from trainingkit.launch.hosts.rules import RunRules, resolve_job_rules
from trainingkit.launch.sharing.versions import Manifest
from trainingkit.launch.workers.ending import REJOINING
from trainingkit.launch.workers.program import MODULE_OPTION
from trainingkit.launch.workers.supervisor import Conclude
from trainingkit.sync.codec_setting import parse_setting

_JOB_SUFFIX = ".job"
"""The file beside a saved invitation that holds the digest of its job."""


def start_job(
    record: ScriptRecord,
    hosts: HostOptions | None,
    options: JobOptions,
    conclude: Conclude,
    start_s: float = 0.0,
    *,
    new_invitation: bool = False,
) -> int:
    """Run a script on several hosts, or with None on this one alone, and return the exit code.

    Args:
        start_s: With a range of hosts, how long enough of them wait for another one.
        new_invitation: Whether to replace the secret of the script's earlier invitation.
    """
    script = ScriptWorkload(record)
    if not options.restarts:
        require_shared_paths(record)
    rules = resolve_job_rules(hosts) if hosts else RunRules()
    offer = JobOffer({}, _name_job(script), uuid.uuid4().hex, resuming=True, rules=rules, command=LAUNCH, job=options)
    if new_invitation and hosts is not None and hosts.invite is not None:
        hosts = replace(hosts, invite=_renew_invitation(script, offer.run_name, hosts.invite))
    with Job(RUNS / offer.run_name) as job:
        with job.run.written():
            History(job.run, Manifest(job.run)).roll_back()  # The last launcher may have been killed.
        if hosts is None:
            while True:
                verdict = job.train(script, HostGroup.alone(), offer)
                if verdict.status != REJOINING:
                    return verdict.exit_code
                offer = replace(offer, attempt=offer.attempt + 1)
        with _inviting(script, job.run, hosts, is_renewed=new_invitation) as access:
            host = _FirstJobHost(job, script, access, offer, OldCheckpoints.begin(job.run), start_s)
            code = run_host(host, conclude)
    if code == DONE:
        _forget_invitation(script)
    return code


def _name_job(script: ScriptWorkload) -> str:
    """Return one name for all jobs that start in a folder, so that the other hosts find their files again."""

    def digest(*values: object) -> str:
        return hashlib.sha256(repr((socket.gethostname(), *values)).encode()).hexdigest()[:6]

    record = script.record
    name_in_0_5 = f"{script.name}-{digest(record.folder, record.command)}"
    if (RUNS / name_in_0_5).is_dir():
        return name_in_0_5
    return f"launch-{digest(record.folder)}"


@dataclass
class _FirstJobHost(HostRole):
    """Offers the current files, and waits for all hosts before each start. Its port stays open in between."""

    job: Job
    script: ScriptWorkload
    access: Access
    offer: JobOffer
    old_checkpoints: OldCheckpoints
    start_s: float
    is_resent: bool = False

    def compiling_kernels(self) -> contextlib.AbstractContextManager[None]:
        return compiling_ahead(parse_setting(self.offer.job.codec))

    def meet_and_train(self, stack: contextlib.ExitStack, wait: HostWait) -> Meeting:
        rules = self.offer.rules
        files = self._list_files() if self.access.invited and not rules.survivors_continue else None
        offer, exchange = self._offer_files(files, stack) if files else (self.offer, None)
        timeout_s = self.script.config.membership.wait_s if offer.attempt else math.inf
        try:
            group = self.access.wait_for_hosts(
                rules.max_hosts,
                asdict(offer),
                min_hosts=rules.min_hosts,
                last_call_s=self.start_s,
                timeout_s=timeout_s,
            )
        except JobStopped:
            self.access.lobby.refuse_all("The job was stopped on its first host.")
            raise
        except AlreadyTraining as running:
            offer = parse_body(JobOffer, running.offer)
            if not (rules.survivors_continue and offer.rules.survivors_continue and offer.command == LAUNCH):
                raise ConfigError("Another run is training with this invitation.", next_step="Stop it first.") from None
            self.access.lobby.close()
            group = HostGroup.alone(self.access.lobby.address.host)
        edited = files.find_edited_code() if files else []
        if files and not self.is_resent:  # Another program may keep adding files.
            edited += files.find_unlisted()
        self.is_resent = bool(edited)
        is_last_start = offer.attempt == offer.job.restarts and not edited
        if is_last_start and not rules.survivors_continue:  # Otherwise a late host waits, and may replace one.
            stack.enter_context(_refusing_joins(self.access, offer))
        verdict = self.job.train(self.script, group, offer, self.access, exchange, edited)
        return Meeting(self.job.run, self.access, self.script.config, verdict, is_reported=True)

    def prepare_return(self, meeting: Meeting) -> HostRole:
        self.access.open_lobby()
        if self.is_resent:
            return self
        return replace(self, offer=replace(self.offer, attempt=self.offer.attempt + 1))

    def _list_files(self) -> SentFiles | None:
        record = self.script.record
        if record.share:
            print_line("Reading the shared files.")
        try:
            return SentFiles(record, self.old_checkpoints)
        except ConfigError as error:
            if record.share or record.variables:
                raise
            print_line(f"Note: {error.problem} Nothing is sent, so each machine needs its own copy of the script.")
            return None

    def _offer_files(self, files: SentFiles, stack: contextlib.ExitStack) -> tuple[JobOffer, FirstExchange | None]:
        is_first_start = self.offer.attempt == 0
        script = self.script.describe_files(files)
        data = self.script.serve_files(files, self.access.lobby.address.host, stack, names_unshared=is_first_start)
        if is_first_start:
            self._explain_sharing(files)
        self.access.show_join_with_code()
        shared = {name: path.is_dir() for name, path in files.shared.items()}
        offer = replace(self.offer, script=script, data=data, shared=shared)
        if not self.script.record.share:
            return offer, None
        assert isinstance(self.access, InvitedAccess)
        audience = hashlib.sha256(self.access.invitation.secret + _digest_job(self.script).encode()).hexdigest()
        exchange = files.open_exchange(self.job.run, self.access.lobby.address.host, audience)
        stack.callback(exchange.close)
        return replace(offer, exchange=exchange.offer), exchange

    def _explain_sharing(self, files: SentFiles) -> None:
        for name, path in files.shared.items():
            if not path.exists():
                print_line(f"Note: {name} does not exist yet. It is shared once the script has created it.")
        if self.offer.job.restarts and not self.script.record.share:
            print_line("Note: To resume after a restart, all hosts need the script's checkpoint. Add --share FOLDER.")


@contextlib.contextmanager
def _inviting(script: ScriptWorkload, run: RunFolder, hosts: HostOptions, *, is_renewed: bool) -> Iterator[Access]:
    """Listen for other hosts, with the invitation of the last launch if that was the same job, and did not finish."""
    saved = _invitation_file(script)
    job_file = saved.with_suffix(_JOB_SUFFIX)
    if job_file.is_file() and job_file.read_text(encoding="utf-8") != _digest_job(script):
        _forget_invitation(script)
    with first_host(hosts, LAUNCH, script.join_arguments, earlier=saved) as access:
        if is_renewed:
            print_line(RENEWAL_NOTICE)
        elif hosts.invite is not None and hosts.invite.invitation is None and read_saved(saved) is not None:
            print_line(
                "Note: This is the invitation of this job's last launch, which did not finish. "
                "For a new one, stop this command, and repeat it with --new-invitation before the script."
            )
        invite_file = access.remember(HostRecord(), saved).invite_file
        if saved.is_file():
            write_atomic(job_file, _digest_job(script))
        if invite_file and invite_file != str(saved):  # `--new-invitation` must find the file again.
            replace(HostRecord.read(run), invite_file=invite_file).write(run)
        yield access


def _renew_invitation(script: ScriptWorkload, job_name: str, invite: InviteOptions) -> InviteOptions:
    """Replace the secret wherever this host has written it, and return the options that use the new one."""
    saved = _invitation_file(script)
    # An invitation file takes precedence over the saved invitation.
    refuse_renewal_for_relay(read_saved(invite.file or saved))
    files = [saved, invite.file] if invite.file else [saved]
    # The job's folder may be in the cache, or have a number after its name.
    jobs = [run for run in run_index.list_runs() if run.root.name.startswith(job_name)]
    for run in [RunFolder((RUNS / job_name).absolute()), *jobs]:
        refuse_renewal_while_active(run)
        earlier_file = Path(HostRecord.read(run).invite_file or saved)
        if (earlier := read_saved(earlier_file)) and not earlier.is_relay:
            files.append(earlier_file)
    renew_secret(*files)
    return replace(invite, invitation=read_saved(invite.file) if invite.file else None)


def _digest_job(script: ScriptWorkload) -> str:
    """Identify a job by what its hosts receive: the command, the shared paths and the variables."""
    record = script.record
    values = [record.command, sorted(map(os.path.normpath, record.share)), record.variables]
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()


def _forget_invitation(script: ScriptWorkload) -> None:
    saved = _invitation_file(script)
    saved.unlink(missing_ok=True)
    saved.with_suffix(_JOB_SUFFIX).unlink(missing_ok=True)


def _invitation_file(script: ScriptWorkload) -> Path:
    first = script.record.command[0]
    return saved_path(Path(script.record.folder, script.name if first == MODULE_OPTION else first))


@contextlib.contextmanager
def _refusing_joins(access: Access, offer: JobOffer) -> Iterator[None]:
    """Tell invited hosts that arrive late that the job has a fixed size."""
    with contextlib.ExitStack() as stack:
        if isinstance(access, InvitedAccess):
            table = asdict(
                replace(offer, refusal="The job has started with a fixed number of hosts, and admits no more.")
            )
            server = JoinServer(Address(access.ip, 0), lambda _ip: table, lambda _ip: None)
            stack.callback(server.close)
            access.announce(server.address.port)
        yield
