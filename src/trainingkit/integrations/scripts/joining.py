"""Join a run that trains a script: with the first host's files under `join`, or with a local copy under `launch`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.network import Address
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.scripts.jobs.job import Job, check_job_settings
from trainingkit.integrations.scripts.offer import JobOffer
from trainingkit.integrations.scripts.sharing.work_folder import join_exchange
from trainingkit.integrations.scripts.workers.script_worker import TRAIN_ADVICE
from trainingkit.integrations.scripts.workload import (
    ScriptWorkload,
    link_local_inputs,
    receive_script,
    require_consent,
)
from trainingkit.launch.hosts.access import (
    Access,
    InvitedAccess,
    introduce_host,
    joining_host,
)
from trainingkit.launch.hosts.continuation import joining_folder
from trainingkit.launch.hosts.host_group import HostGroup
from trainingkit.launch.hosts.host_record import HostRecord, ScriptRecord
from trainingkit.launch.hosts.invitations import InviteOptions
from trainingkit.launch.hosts.lobby import LAUNCH, LobbyClient
from trainingkit.launch.hosts.lost_host import HostWait
from trainingkit.launch.hosts.offer import Offer, local_run_folder
from trainingkit.launch.hosts.retry import JoinRetry
from trainingkit.launch.hosts.roles import (
    JoinRequest,
    Meeting,
    RetryingHost,
    join_open_run,
    join_run,
    reporting_failure,
    run_host,
)
from trainingkit.launch.workers.supervisor import Conclude


def join_recipe_or_script(target: Address | InviteOptions, request: JoinRequest, conclude: Conclude) -> int:
    """Join the hosts at `target`, train whatever they offer, and return the exit code."""
    with _JoinedJob() as job:
        return join_run(target, request, _ReceivedScripts(request, job), conclude)


def join_with_own_copy(record: ScriptRecord, target: Address | InviteOptions, conclude: Conclude) -> int:
    """Join the hosts at `target`, run this host's copy of the script as its ranks, and return the exit code."""
    with _JoinedJob() as job:
        return run_host(_HostWithOwnCopy(ScriptWorkload(record), target, job), conclude)


class _JoinedJob(contextlib.ExitStack):
    """Holds a joining host's `Job` from the first offer until the command ends."""

    _job: Job | None = None

    def open(self, offer: Offer, folder: Path | None) -> Job:
        """Return this host's part of the offered job. Raise `ConfigError` if the job admits no host."""
        if offer.refusal:
            raise ConfigError(printable(offer.refusal), next_step=TRAIN_ADVICE)
        if self._job is None:
            self._job = self.enter_context(Job(local_run_folder(offer, folder).root))
        return self._job


class _ReceivedScripts:
    """The `ScriptSupport` of `join`."""

    def __init__(self, request: JoinRequest, job: _JoinedJob) -> None:
        self._request = request
        self._job = job

    def receive(self, offer: Offer, run: RunFolder) -> ScriptWorkload:
        return self._receive(JobOffer(**vars(offer)), run)

    def restore(self, run: RunFolder, record: ScriptRecord) -> ScriptWorkload:
        folder = run.work / record.received.subfolder if record.received else None
        script = ScriptWorkload(record.with_overrides(link_local_inputs(run, self._request.overrides, folder)))
        script.require_consent(allow_code=self._request.allow_code)
        return script

    def join_job(self, table: Any, access: Access, lobby: LobbyClient, choose_folder: Callable[[], Path]) -> Meeting:
        request = self._request
        offer = parse_body(JobOffer, table)
        assert offer.script is not None
        with reporting_failure(lobby):
            if not request.allow_code:
                require_consent(offer.script, allow_code=False)
            check_job_settings(request.overrides)
            job = self._job.open(offer, choose_folder())
            replace(HostRecord.read(job.run), part="joined", needs_all_hosts=True).write(job.run)
            script = self._receive(offer, job.run)
            exchange = join_exchange(job.run, offer, lobby.local_ip, request.download)
        script.announce_open_run()
        with contextlib.closing(exchange) if exchange else contextlib.nullcontext():
            verdict = job.train(script, lobby.wait_for_start(), offer, access, exchange)
        return Meeting(job.run, access, script.config, verdict, is_reported=True)

    def _receive(self, offer: JobOffer, run: RunFolder) -> ScriptWorkload:
        request = self._request
        return receive_script(offer, run, request.overrides, allow_code=request.allow_code, download=request.download)


class _HostWithOwnCopy(RetryingHost):
    """Joins with `launch --join`, and receives no files."""

    def __init__(self, script: ScriptWorkload, target: Address | InviteOptions, job: _JoinedJob) -> None:
        super().__init__(JoinRetry(script.config.membership.wait_s))
        self._script = script
        self._target = target
        self._job = job

    def compiling_kernels(self) -> contextlib.AbstractContextManager[None]:
        # Without an invitation, `launch` does not compress by default.
        return super().compiling_kernels() if isinstance(self._target, InviteOptions) else contextlib.nullcontext()

    def meet_and_train(self, stack: contextlib.ExitStack, wait: HostWait) -> Meeting:
        script = self._script
        target = self._target
        access = stack.enter_context(
            joining_host(target, LAUNCH, script.join_arguments, timeout_s=self._retry.remaining_s)
        )
        lobby = stack.enter_context(contextlib.closing(access.connect()))
        offer = parse_body(JobOffer, lobby.receive_offer())
        introduce_host(lobby, offer)
        if offer.rules.is_open and isinstance(access, InvitedAccess) and isinstance(target, InviteOptions):
            return join_open_run(script, joining_folder(offer, target, None), access, offer, stack, wait)
        job = self._job.open(offer, None)
        if offer.script and offer.script.variables:
            names = ", ".join(offer.script.variables)
            print_line(printable(f"Warning: --env does not reach a host with its own copy. Set {names} here too."))
        if offer.exchange:
            print_line(
                printable(
                    f"Note: This host uses its own copy of {', '.join(offer.exchange.roots)}, and exchanges no files. "
                )
                + "To receive the first host's, use `trainingkit join INVITE --allow-code` instead."
            )
        group = HostGroup.alone(lobby.local_ip) if offer.members else lobby.wait_for_start()
        verdict = job.train(script, group, offer, access)
        return Meeting(job.run, access, script.config, verdict, is_reported=True)
