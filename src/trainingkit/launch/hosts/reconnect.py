"""Connect a stopped run as it was connected before, or with a new invitation."""

from __future__ import annotations

import os
import secrets
import shlex
from dataclasses import replace
from pathlib import Path

from trainingkit.cluster.network import parse_address
from trainingkit.cluster.tunnel.invitation import SECRET_BYTES, Invitation
from trainingkit.core import run_index
from trainingkit.core.errors import ConfigError, RunFolderError
from trainingkit.core.files import short_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostOptions, HostRecord, has_data_per_host
from trainingkit.launch.hosts.invitations import AUTO, read_saved, saved_path, write_invitation

RENEWAL_NOTICE = "The earlier invitation no longer works. Send the new one to the machines that stay."


def reconnects_by_default(run: RunFolder) -> bool:
    """Return whether `resume` without options connects the run again, instead of continuing on this host alone.

    A run with `--hosts` continues alone, because a script that resumes it must not wait for other hosts. A finished run
    no longer has its invitation. With `data.per_host`, a host that has joined by invitation returns in any case. It
    cannot tell whether the run has `--hosts`, and the first host may be waiting for its data.
    """
    record = HostRecord.read(run)
    is_unfinished = saved_path(run.root.resolve()).is_file()
    has_route = bool(record.join_arguments) or record.part == "first"
    needs_others = record.has_joined and has_data_per_host(run)
    return has_route and (record.is_open or needs_others) and record.hosts > 1 and is_unfinished


def with_earlier_invitation(options: HostOptions, run: RunFolder, *, resuming: bool) -> tuple[HostOptions, Path | None]:
    """Return the options of a resumed run, and the file of its invitation if this host still has it.

    A hub keeps its addresses unless another port is given, so that the other hosts find it again.
    """
    invite = options.invite
    record = HostRecord.read(run)
    saved = saved_path(run.root.resolve())
    if invite is None or not (resuming and record.invited):
        return options, None
    if not os.access(saved, os.R_OK):  # A finished run gets a new secret, but a port mapping by hand still applies.
        saved = None
        if record.public in ("", AUTO.host):
            return options, None
    if not record.listen or (invite.invitation is not None and invite.invitation.is_relay):
        return options, saved
    listen = parse_address(record.listen, field="--listen", listening=True)
    if invite.listen is not None and invite.listen.port not in (0, listen.port):
        return options, saved
    if invite.listen:
        listen = listen._replace(host=invite.listen.host)
    public = invite.public
    if public is None and record.public:
        public = AUTO if record.public == AUTO.host else parse_address(record.public, field="--public")
    return replace(options, invite=replace(invite, listen=listen, public=public)), saved


def refuse_renewal_while_active(run: RunFolder) -> None:
    """Raise an error if the run is still using its invitation."""
    if run_index.is_active(run):
        raise RunFolderError(
            "The invitation cannot be replaced while the run is active.",
            field="--new-invitation",
            next_step=f"Run `trainingkit stop {shlex.quote(short_path(run.root))}`, and repeat this command.",
        )


def refuse_renewal_for_relay(invitation: Invitation | None) -> None:
    """Raise an error if the invitation belongs to a relay."""
    if invitation is not None and invitation.is_relay:
        raise ConfigError(
            "The invitation is a relay's, so only the relay can replace it.",
            field="--new-invitation",
            next_step="Restart `trainingkit relay` with --new-invitation, or `join --public` with --new. "
            "Then repeat this command without --new-invitation, with the new invitation after --invite or in the file "
            "of --invite-file.",
        )


def renew_secret(*files: Path) -> None:
    """Give the invitations in these files one new secret. A file without an invitation is skipped.

    Raises:
        ConfigError: If a file cannot be written.
    """
    secret = secrets.token_bytes(SECRET_BYTES)
    for file in files:
        earlier = read_saved(file)
        if earlier is None:
            continue
        try:
            write_invitation(file, replace(earlier, secret=secret))
        except OSError as error:
            raise ConfigError(
                "The invitation cannot be replaced.",
                field="--new-invitation",
                found=f"{file}: {error.strerror}",
                next_step="Make that folder writable, and repeat the command.",
            ) from error
