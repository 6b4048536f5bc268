"""The options with which `train`, `resume`, `join`, `launch`, `doctor` and `relay` connect machines.

An invitation is a secret, so `hide_invitation` takes it out of the arguments and the environment before they are
parsed. No error message, tracker or child process can then repeat it. Imports are lazy, so that --help is fast.
"""

from __future__ import annotations

import contextlib
import contextvars
import ctypes
import os
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from trainingkit.cluster.rank import find_place
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import parse_rate

if TYPE_CHECKING:
    from trainingkit.cluster.network import Address
    from trainingkit.cluster.tunnel.invitation import Invitation
    from trainingkit.launch.hosts.host_record import HostOptions
    from trainingkit.launch.hosts.invitations import InviteOptions

MAX_HOSTS = 64
MAX_PREVIEWED_HOSTS = 10_000
MIN_UPLOAD_BPS = 1e5
"""Below this rate, a single frame would delay heartbeats by seconds."""
MAX_UPLOAD_BPS = 1e12
LARGE_JOB_ADVICE = "Start a larger job with srun or torchrun, without --hosts. A dry run accepts more."
PLACEHOLDER = "INVITE"
VARIABLE = "TRAININGKIT_INVITE"
_HOSTS = re.compile(r"(?:(\d{1,9}):)?([-+]?\d{1,9})")
_OPTION = re.compile(r"(?s)(--[a-z-]+=)?(.*)")
_PREFIX = re.compile(r"(?i)\btk\d+://")
_SECRET = re.compile(r"(?<![a-z2-7])[a-z2-7]{56}(?![a-z2-7])")
_FRAGMENT = re.compile(r"(?:[\w.,:\[\]][\w.,:\[\]-]*)?/?[a-z2-7]*")
"""Matches what may follow a space within a pasted invitation."""
_GIVEN: contextvars.ContextVar[tuple[str, str] | None] = contextvars.ContextVar("invitation", default=None)
"""The text of the invitation that the current command was given, and the field under which errors report it."""

Invite = Annotated[
    bool,
    Parameter(
        negative="",
        help="Admit only machines that have the printed invitation, encrypt all traffic, and carry it over one port "
        "of this machine. The others may be behind NAT. --hosts implies this option. To use a relay or an earlier "
        f"invitation, put its invitation after this option, or set {VARIABLE}.",
    ),
]
TrustedNetwork = Annotated[
    bool,
    Parameter(
        negative="",
        help="With --hosts, connect the machines directly, without an invitation. Nothing is encrypted, and anyone who "
        "can reach the port can join. NCCL between machines needs this.",
    ),
]
InviteFile = Annotated[
    Path | None,
    Parameter(help="Like --invite, with the invitation in this file. A new one is written there instead of printed."),
]
Public = Annotated[
    str | None,
    Parameter(
        help="The HOST:PORT at which invited machines reach this one, if a router or a provider maps it to --listen. "
        "With `auto`, ask the home's router for a port, by UPnP or NAT-PMP, until the command ends. "
        "Default: from the variables of RunPod or vast.ai, else this machine's own address."
    ),
]
ShareData = Annotated[
    bool,
    Parameter(
        negative="",
        help="With a recipe, let invited machines download the training and validation data if they lack it.",
    ),
]
ShareModel = Annotated[
    bool,
    Parameter(
        negative="",
        help="With a recipe, let invited machines download a local model, adapter and tokenizer. "
        "Code and pickles are never sent.",
    ),
]


@contextlib.contextmanager
def hide_invitation(arguments: Sequence[str]) -> Iterator[list[str]]:
    """Yield the arguments with the invitation redacted. This module's parsers can still read it inside the context."""
    if arguments and arguments[0] == "netlab":  # it passes its arguments and environment on to another command
        yield list(arguments)
        return
    given, words = None, []
    if text := os.environ.pop(VARIABLE, "").strip():
        given = (text, VARIABLE)
        _erase_from_process(text)
    is_truncated = False
    for word in arguments:
        if given and is_truncated and _FRAGMENT.fullmatch(word):
            given = (given[0] + word, PLACEHOLDER)
            is_truncated = not _SECRET.search(given[0])
            _erase_from_process(word)
        elif (match := _OPTION.fullmatch(word)) and _reveals_secret(match[2]):
            given, is_truncated = (match[2].strip(), PLACEHOLDER), not _SECRET.search(match[2])
            _erase_from_process(match[2])
            words += [match[1].removesuffix("=")] if match[1] else []
            if words[-1:] == ["--invite-file"]:
                words[-1] = "--invite"
            if words[-1:] != ["--invite"]:
                words.append(PLACEHOLDER)
        else:
            is_truncated = False
            words.append(word)
    token = _GIVEN.set(given)
    try:
        yield words
    finally:
        _GIVEN.reset(token)


def parse_host_options(
    given: int | str,
    listen: str | None,
    *,
    invite: bool = False,
    invite_file: Path | None = None,
    trusted_network: bool = False,
    public: str | None = None,
    share_data: bool = False,
    share_model: bool = False,
    new: bool = False,
    may_be_open: bool = False,
    max_hosts: int = MAX_HOSTS,
) -> HostOptions | None:
    """Validate `--hosts N` or `--hosts MIN:MAX` and the options that go with it. Return None for a single host.

    Several hosts use an invitation, unless the user declares the network trusted.

    Args:
        may_be_open: Whether the command accepts `--invite` without `--hosts`.
        max_hosts: The limit on `--hosts`.
    """
    from trainingkit.cluster.network import parse_address
    from trainingkit.launch.hosts.host_record import HostOptions

    match = _HOSTS.fullmatch(str(given).strip())
    if match is None or (match[1] is not None and not 1 <= int(match[1]) <= int(match[2])):
        raise ConfigError(
            "`--hosts` must be a whole number or a range such as 2:4.",
            field="--hosts",
            found=repr(given),
            expected="a number of machines, or MIN:MAX with 1 <= MIN <= MAX",
            next_step="For example: --hosts 2",
        )
    min_hosts, hosts = int(match[1] or 0), int(match[2])
    inviting = _first_given({"--invite": invite, "--invite-file": invite_file})
    dependent = _first_given({"--public": public, "--share-data": share_data, "--share-model": share_model})
    if trusted_network and (inviting or dependent):
        raise needs_invitation(inviting or dependent)
    option = _first_given({"--listen": listen, "--trusted-network": trusted_network}) or inviting or dependent
    is_open = may_be_open and bool(inviting or dependent)
    if not (2 if option and not is_open else 1) <= hosts <= max_hosts:
        raise ConfigError(
            f"`{option}` needs `--hosts`." if hosts == 1 else "`--hosts` is out of range.",
            field="--hosts",
            found=hosts,
            expected=f"the number of machines including this one, up to {max_hosts}",
            next_step=LARGE_JOB_ADVICE if hosts > MAX_HOSTS == max_hosts else "For two machines, pass --hosts 2.",
        )
    if hosts == 1 and dependent and not inviting:
        raise ConfigError(f"`{dependent}` needs `--invite`.", field=dependent, next_step="Add --invite.")
    if hosts == 1 and not is_open:
        if find_place().world_size > 1:
            _quiet_native_warnings()
        return None
    prepare_multi_host("--hosts" if hosts > 1 else inviting)
    address = parse_address(listen or "", field="--listen", listening=True)
    if trusted_network:
        if has_invitation():
            sys.stdout.write("Note: The given invitation is not used with --trusted-network.\n")
        return HostOptions(hosts, address, min_hosts)
    options = parse_invite_options(listen, public, invite_file, share_data=share_data)
    options = replace(options, share_model=share_model, new=new)
    return HostOptions(hosts, address, min_hosts, options)


def needs_invitation(option: str) -> ConfigError:
    """Return the error for an option that was combined with `--trusted-network`."""
    return ConfigError(
        f"`{option}` needs an invitation, which `--trusted-network` turns off.",
        field=option,
        next_step="Remove one of the two options.",
    )


def parse_invite_options(
    listen: str | None, public: str | None, file: Path | None, *, share_data: bool = False
) -> InviteOptions:
    """Validate the inviting machine's options. An invitation file takes precedence over the environment variable."""
    from trainingkit.launch.hosts.invitations import InviteOptions, read_invitation

    is_stored = file is not None and os.access(file, os.F_OK)
    invitation = read_invitation(file, field="--invite-file") if file and is_stored else given_invitation()
    if file is not None and not is_stored and invitation is not None:
        raise ConfigError(
            "An invitation was given, and `--invite-file` would create another.",
            field="--invite-file",
            found=f"{file}, which does not exist",
            next_step=f"Remove --invite-file, or remove the invitation from the command and from {VARIABLE}.",
        )
    return InviteOptions(invitation, file, *_parse_port_options(listen, public), share_data)


def parse_join_target(
    text: str | None,
    listen: str | None = None,
    public: str | None = None,
    *,
    new: bool = False,
    may_invite: bool = False,
) -> Address | InviteOptions:
    """Interpret the argument of `join`: an invitation, a file that holds one, or an address.

    Args:
        may_invite: Whether `--public` may replace the argument. The result then has no invitation.
    """
    from trainingkit.cluster.network import parse_address
    from trainingkit.cluster.tunnel.invitation import Invitation, is_invitation
    from trainingkit.launch.hosts.invitations import InviteOptions, read_invitation

    if text is None or (text == PLACEHOLDER and (has_invitation() or not os.access(text, os.F_OK))):
        invitation = given_invitation()
    elif is_invitation(text) and not os.access(text, os.F_OK):
        invitation = Invitation.parse(text, field=PLACEHOLDER)
    elif "/" in text or _holds_invitation(Path(text)):
        invitation = read_invitation(Path(text), field=PLACEHOLDER)
    elif option := _first_given({"--listen": listen, "--public": public, "--new": new}):
        raise ConfigError(
            f"`{option}` needs an invitation.", field=option, next_step="Remove it, or join with an invitation."
        )
    else:
        return parse_address(text, field="ADDRESS")
    invites = may_invite and text is None and public is not None
    if invitation is None and not invites:
        raise ConfigError(
            "No invitation or address was given.",
            field=PLACEHOLDER,
            expected=f"an invitation, a file that holds one, an address, or the variable {VARIABLE}",
            next_step="Copy the command that the first machine has printed. If only this machine can have a port, run "
            "`trainingkit join --public auto`.",
        )
    return InviteOptions(invitation, None, *_parse_port_options(listen, public), new=new)


def has_invitation() -> bool:
    """Return whether an invitation was passed as an argument or in the environment."""
    return _GIVEN.get() is not None


def forget_given_invitation() -> None:
    """Ignore the invitation that this command was given, because `--new-invitation` replaces it."""
    if has_invitation():
        sys.stdout.write(f"Note: The given invitation is not used. If {VARIABLE} holds it, unset that variable.\n")
        _GIVEN.set(None)


def with_upload_limit(target: Address | InviteOptions, rate: str | None) -> Address | InviteOptions:
    """Validate `--max-upload`, and add it to the argument of `join`."""
    from trainingkit.launch.hosts.invitations import InviteOptions

    if rate is None:
        return target
    bits_per_s = parse_rate(rate, field="--max-upload")
    if not MIN_UPLOAD_BPS <= bits_per_s <= MAX_UPLOAD_BPS:
        raise ConfigError(
            "`--max-upload` is out of range.",
            field="--max-upload",
            found=rate,
            expected="100kbit to 1000gbit",
            next_step="For example: --max-upload 5mbit",
        )
    if not isinstance(target, InviteOptions):
        raise ConfigError(
            "`--max-upload` needs an invitation, because workers that join by address connect to each other directly.",
            field="--max-upload",
            next_step="Start the run without --trusted-network, or remove the option.",
        )
    return replace(target, max_upload=bits_per_s / 8, join_options=("--max-upload", rate))


def prepare_multi_host(option: str) -> None:
    """Check that this process is not already a rank of a job, and silence C++ warnings. Call before importing torch."""
    place = find_place()
    if place.world_size > 1:
        raise ConfigError(
            f"`{option}` starts its own workers, but this process is already a rank of a job.",
            field=option,
            found=f"rank {place.rank} of {place.world_size} in the environment",
            next_step="Run plain `trainingkit train` on every rank, or start outside the launcher, with RANK unset.",
        )
    _quiet_native_warnings()


def _reveals_secret(word: str) -> bool:
    """Return whether an argument holds an invitation, even one that has lost its beginning or its end."""
    if codes := _SECRET.findall(word):
        from trainingkit.cluster.tunnel.invitation import is_secret

        if any(map(is_secret, codes)):
            return True
    return _PREFIX.search(word) is not None


def given_invitation() -> Invitation | None:
    """Return the invitation that was passed as an argument or in the environment, if any."""
    from trainingkit.cluster.tunnel.invitation import Invitation

    given = _GIVEN.get()
    return None if given is None else Invitation.parse(given[0], field=given[1])


def _holds_invitation(path: Path) -> bool:
    """Return whether `path` is a file that contains an invitation."""
    from trainingkit.cluster.tunnel.invitation import MAX_INVITATION_CHARS, is_invitation

    with contextlib.suppress(OSError), open(path, encoding="utf-8-sig", errors="replace") as file:
        return is_invitation(file.read(MAX_INVITATION_CHARS).strip())
    return False


def _parse_port_options(listen: str | None, public: str | None) -> tuple[Address | None, Address | None]:
    """Parse `--listen` and `--public`. A public host without a port has the port of `--listen`."""
    from trainingkit.cluster.network import parse_address
    from trainingkit.launch.hosts.invitations import AUTO, NO_PORT

    if listen is not None and listen.strip().lower() == NO_PORT.host:
        inner = NO_PORT
    else:
        inner = None if listen is None else parse_address(listen, field="--listen", listening=True)
    if public is None:
        return inner, None
    outer = parse_address(public, field="--public")
    if outer.host.lower() == AUTO.host and inner != NO_PORT:
        if ":" in public:
            advice = "Write --public auto, and choose the port with --listen :PORT."
            raise ConfigError("`--public auto` takes no port.", field="--public", found=public, next_step=advice)
        return inner, AUTO
    if inner is not None and inner.port == 0:
        raise ConfigError(
            "`--public` needs a fixed port in `--listen`.",
            field="--listen",
            found=listen,
            next_step="Name the port to which the public one is mapped, as in --listen :29400.",
        )
    has_port = ":" in public.rpartition("]")[2]
    return inner, outer if has_port or inner is None else outer._replace(port=inner.port)


def _first_given(options: dict[str, object]) -> str:
    return next((name for name, value in options.items() if value not in (None, False)), "")


def _erase_from_process(invitation: str) -> None:
    """Overwrite the secret in this process's arguments and environment, which `ps` shows and forks inherit."""
    secret = max(re.findall(r"[a-z2-7]{20,}", invitation), key=len, default="")
    if not secret:
        return
    for name in [name for name, value in os.environ.items() if secret in value]:
        del os.environ[name]
    for words in (sys.argv, sys.orig_argv):
        words[:] = [word.replace(secret, "...") for word in words]
    encoded = os.fsencode(secret)
    with contextlib.suppress(OSError, ValueError):
        # Fields 48 to 51 of proc_pid_stat(5). The process's name, which may contain spaces, is field 2.
        bounds = [int(field) for field in Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:49]]
        for start, end in zip(bounds[::2], bounds[1::2], strict=True):
            if 0 < start < end and encoded in (memory := ctypes.string_at(start, end - start)):
                ctypes.memmove(start, memory.replace(encoded, b"*" * len(encoded)), end - start)
        if encoded in Path("/proc/self/cmdline").read_bytes():  # a sandbox that does not report the addresses
            os.environ["TRAININGKIT_NO_FORK"] = "1"


def _quiet_native_warnings() -> None:
    """Hide TCPStore's warnings about failed reverse DNS lookups, and its C++ stack trace when the server dies."""
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
