"""The options of `trainingkit resume`, which restore how a run was connected or renew its invitation."""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from cyclopts import App, Parameter

from trainingkit.cli.host_options import (
    Invite,
    InviteFile,
    Public,
    ShareData,
    ShareModel,
    TrustedNetwork,
    forget_given_invitation,
    has_invitation,
    parse_host_options,
    prepare_multi_host,
)
from trainingkit.cli.join import join
from trainingkit.cli.options import Flag, Location, choose_run, convert_option, to_working_folder
from trainingkit.cli.output import announce_loading
from trainingkit.cli.recipe_options import (
    Settings,
    run_overrides,
    workers_overrides,
)
from trainingkit.cli.train import Detach, Verbose, refuse_recipe_options, run_launcher
from trainingkit.cluster.rank import find_place
from trainingkit.core import outcome, run_index
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import short_path
from trainingkit.core.logging import print_line, set_verbose
from trainingkit.launch import console
from trainingkit.launch.workers.program import restart_with_hash_seed

if TYPE_CHECKING:
    from trainingkit.core.runfolder import RunFolder
    from trainingkit.launch.hosts.host_record import HostOptions, HostRecord


class _OmittedCount(int):
    """A default that can be told from the same number on the command line."""


_DEFAULT_HOSTS = _OmittedCount(1)


def resume(
    run: Location = None,
    *,
    tokens: str | None = None,
    alone: Flag = False,
    new_invitation: Flag = False,
    hosts: int | str = _DEFAULT_HOSTS,
    invite: Invite = False,
    share_data: ShareData = False,
    share_model: ShareModel = False,
    invite_file: InviteFile = None,
    public: Public = None,
    listen: str | None = None,
    trusted_network: TrustedNetwork = False,
    workers: str | None = None,
    set_: Settings = None,
    detach: Detach = False,
    verbose: Verbose = False,
) -> int:
    """Continue a run from its latest complete snapshot (checkpoint), at the same position in the data.

    A damaged snapshot is reported, and the previous one is used. The number of workers or machines may change. Any
    machine of a multi-host run can resume it. The machine that invited the others keeps its invitation and its
    addresses. The exit codes are those of `train`.

    An unfinished run with --invite is connected and shared as before, and a machine that has joined it joins again, on
    the same GPUs. That machine exits if nobody answers, unless you add --alone. A run with --hosts continues on this
    machine alone unless you repeat its options.

    Examples:
      trainingkit resume
      trainingkit resume runs/finetune-20261130-120000 --new-invitation
      trainingkit resume runs/default-20261130-120000 --set run.steps=800 --set snapshot.every=20
      trainingkit resume runs/default-20261130-120000 --workers 3
      trainingkit resume runs/finetune-20261130-120000 --invite
      trainingkit resume runs/pretrain-20261130-120000 --tokens 1.2B

    Parameters
    ----------
    run
        The run folder, its name or its URL. Default: the only unfinished run below the current folder.
    alone
        Continue on this machine alone, without opening a port or connecting to other machines.
    new_invitation
        Replace the invitation's secret, to remove a machine. Stop the run first. Send the new invitation to the
        machines that stay.
    tokens
        Extend a pretraining run to this many tokens in total. It continues from before its learning rate decayed.
    hosts
        The number of machines, including this one. Prints the `trainingkit join` command for the others, and waits.
        With a range such as 2:4, training continues when machines fail, down to two, and others can join at any time.
        N alone continues with as few as one, or with --trusted-network, needs all N. N:N waits for a replacement.
        --invite without --hosts starts an open run: it trains at once, and invited machines join at any time.
    listen
        With --hosts or --invite, the [IP][:PORT] on which this machine listens. Default: port 29400 of all
        addresses, or with --trusted-network, of the default route's address.
    workers
        Worker processes on this machine, as a number or a range such as 2:4 (see `train`). If the number changes, the
        journal is not replayed.
    set_
        Change a setting, as section.key=value; the report lists the change. May be repeated. Settings that the snapshot
        or the data order depend on, such as the model, the type of optimizer and the seed, cannot change.
    """
    from trainingkit.launch.hosts.host_record import HostRecord, ScriptRecord
    from trainingkit.launch.hosts.reconnect import reconnects_by_default
    from trainingkit.report.next_step import join_command

    set_verbose(verbose)
    folder = choose_run(run and to_working_folder(run), prefer=_is_unfinished)
    if record := ScriptRecord.read(folder):
        refuse_recipe_options(tokens=tokens, hosts=str(hosts) != "1", share_data=share_data, share_model=share_model)
        prepare_multi_host("resume")
    given = _Connection(hosts, invite, invite_file, listen, public, share_data, share_model, trusted_network)
    if alone and (new_invitation or given != _Connection()):
        advice = "Remove it, or the options that connect machines."
        raise ConfigError("`--alone` connects to no other machine.", field="--alone", next_step=advice)
    earlier = HostRecord.read(folder)
    for name, value in earlier.gpu_variables.items():  # A crontab does not have the lender's environment.
        os.environ.setdefault(name, value)
    # `launch` has its own way to continue, and an external launcher connects its ranks itself.
    may_reconnect = not (alone or given.chooses_hosts or (record and record.is_launched)) and find_place().alone
    was_connected = may_reconnect and reconnects_by_default(folder)
    was_joined = was_connected and bool(earlier.join_arguments)
    if new_invitation:
        _check_renewal(folder, earlier)
        forget_given_invitation()
    elif was_joined and not (tokens or set_) and given == _Connection():
        return _join_again(folder, earlier, workers, detach=detach)
    elif was_joined and earlier.has_joined:
        raise ConfigError(
            "With other settings, this machine cannot rejoin the run.",
            field="--alone",
            next_step=f"To train without the others, add --alone. To join them: {join_command(folder)}",
        )
    if new_invitation or (was_connected and not was_joined):
        given = given.completed_by(earlier)
    multi_host = given.parse()
    if record is not None and multi_host is None:
        restart_with_hash_seed("resume", record.hash_seed)
    console.outlive_terminal("resume", detach=detach)
    if was_joined:
        command = join_command(folder)
        print_line(f"Note: With changed settings, this machine trains alone. To join the others instead: {command}")
    elif was_connected and not new_invitation:
        print_line(f"Connecting as before: {given.describe(earlier)}. To train only here, add --alone.")
    announce_loading()
    if record is not None:
        from trainingkit.integrations.scripts.start import run_script
        from trainingkit.integrations.scripts.workload import ScriptWorkload

        script = ScriptWorkload(record.with_overrides(run_overrides(workers=workers, settings=set_)))
        multi_host = _renew_invitation(folder, earlier, given) if new_invitation else multi_host
        return run_launcher(partial(run_script, script, folder, multi_host, resuming=True))
    from trainingkit.config.changed_settings import resumed_recipe
    from trainingkit.launch.extension import token_overrides
    from trainingkit.launch.start import resume_run

    overrides = [*token_overrides(folder, tokens), *workers_overrides(workers, str(folder.recipe)), *(set_ or [])]
    if new_invitation:
        resumed_recipe(folder, overrides)  # A refused setting must leave the invitation as it was.
        multi_host = _renew_invitation(folder, earlier, given)
    return run_launcher(partial(resume_run, folder, overrides, multi_host))


@dataclass(frozen=True)
class _Connection:
    """The options of `resume` that connect machines, as they were typed."""

    hosts: int | str = _DEFAULT_HOSTS
    invite: bool = False
    invite_file: Path | None = None
    listen: str | None = None
    public: str | None = None
    share_data: bool = False
    share_model: bool = False
    trusted_network: bool = False

    @property
    def chooses_hosts(self) -> bool:
        """Whether the user has said which machines train, so that the run's earlier options do not apply."""
        return self.hosts is not _DEFAULT_HOSTS or self.invite or self.invite_file is not None or self.trusted_network

    def completed_by(self, record: HostRecord) -> _Connection:
        """Add the options of the run's latest launch. The hub finds its addresses and its relay by itself."""
        file = Path(record.invite_file) if record.invite_file and not has_invitation() else None
        if file is not None and not file.is_file():
            file = None
        has_count = self.hosts is _DEFAULT_HOSTS and not record.is_open
        return replace(
            self,
            hosts=record.option if has_count else self.hosts,
            invite=True,
            invite_file=self.invite_file or file,
            share_data=self.share_data or record.share_data,
            share_model=self.share_model or record.share_model,
        )

    def parse(self) -> HostOptions | None:
        """Validate the options. Return None for a single host."""
        return parse_host_options(
            self.hosts,
            self.listen,
            invite=self.invite,
            invite_file=self.invite_file,
            trusted_network=self.trusted_network,
            public=self.public,
            share_data=self.share_data,
            share_model=self.share_model,
            may_be_open=True,
        )

    def describe(self, record: HostRecord) -> str:
        """Return the options that are in effect, including the addresses that a hub takes from its record."""
        values = {"--listen": self.listen or record.listen, "--public": self.public or record.public}
        flags = {"--share-data": self.share_data, "--share-model": self.share_model}
        words = ["--invite", *(f"{option} {value}" for option, value in values.items() if value)]
        return " ".join([*words, *(option for option, is_set in flags.items() if is_set)])


def _is_unfinished(run: RunFolder) -> bool:
    has_finished = outcome.trained_step(run) > 0 and not run.unfinished.exists()
    return not (has_finished or run.job.is_file() or run_index.is_active(run))


def _join_again(run: RunFolder, record: HostRecord, workers: str | None, *, detach: bool) -> int:
    """Repeat the `join` command of a run. If no other host answers, only the run's owner continues alone."""
    words = ["join", *record.join_arguments, "--folder", short_path(run.root)]
    if workers is not None and "--workers" in words:
        words[words.index("--workers") + 1] = workers
    elif workers is not None:
        words += ["--workers", workers]
    console.outlive_terminal("resume", detach=detach)
    print_line(f"Connecting as before: {shlex.join(words)}. To train only here, add --alone.")
    parser = App(default_parameter=Parameter(converter=convert_option))
    parser.command(join)
    _, bound, _ = parser.parse_args(words, exit_on_error=False, print_error=True)
    return join(*bound.args, **bound.kwargs, needs_others=record.has_joined)


def _check_renewal(run: RunFolder, record: HostRecord) -> None:
    """Raise an error unless this machine can replace the run's invitation now."""
    from trainingkit.launch.hosts.invitations import read_saved, saved_path
    from trainingkit.launch.hosts.reconnect import refuse_renewal_for_relay, refuse_renewal_while_active

    refuse_renewal_while_active(run)
    refuse_renewal_for_relay(read_saved(saved_path(run.root)))
    if not (record.invited and record.listen):
        raise ConfigError(
            "This machine has not issued an invitation for the run.",
            field="--new-invitation",
            next_step="Use the option on the inviting machine. To invite machines from here, use --invite.",
        )


def _renew_invitation(run: RunFolder, record: HostRecord, connection: _Connection) -> HostOptions | None:
    """Replace the secret in the saved invitation and in the invitation file, and return the options that use it."""
    from trainingkit.cli.stop import may_continue_elsewhere
    from trainingkit.launch.hosts.invitations import saved_path
    from trainingkit.launch.hosts.reconnect import RENEWAL_NOTICE, renew_secret
    from trainingkit.launch.hosts.remote_stop import stop_other_hosts

    if may_continue_elsewhere(run):  # Only the earlier secret reaches them.
        print_line("Looking for machines that still train with the earlier invitation.")
        for name in stop_other_hosts(run).stopped:
            print_line(f"Asked {name} to finish the current step, save and stop.")
    files = [saved_path(run.root), connection.invite_file, Path(record.invite_file) if record.invite_file else None]
    renew_secret(*filter(None, files))
    print_line(RENEWAL_NOTICE)
    return connection.parse()
