"""Create invitations and save them, so that a restarted hub can reuse the same one.

The hub is the machine whose port all others dial: the first host of a run, or a relay. An invitation lists its
candidates: a public address from `--public`, a provider's variables or the router, and those of its own interfaces.
No service on the internet is ever asked.

Invitations are kept in the user's cache, readable only by that user, because run folders get copied and published.
"""

from __future__ import annotations

import contextlib
import hashlib
import ipaddress
import os
import shlex
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from trainingkit.cluster.interface import advertised_addresses
from trainingkit.cluster.machine import is_wsl
from trainingkit.cluster.network import DEFAULT_PORT, Address, bound_address, parse_address
from trainingkit.cluster.tunnel import router
from trainingkit.cluster.tunnel.invitation import MAX_INVITATION_CHARS, Invitation
from trainingkit.cluster.tunnel.tunnel import HubPort, Tunnel, TunnelEvent
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import cache_folder, open_atomic
from trainingkit.core.logging import print_detail, print_line
from trainingkit.core.version import __version__

PROVIDERS = (("RunPod", "RUNPOD_PUBLIC_IP", "RUNPOD_TCP_PORT_"), ("vast.ai", "PUBLIC_IPADDR", "VAST_TCP_PORT_"))
"""Each provider's name, its variable for the public IP address, and the prefix of its variables for mapped ports."""
FIRST_SYMMETRIC_PORT = 70000
"""Both providers answer a request for such a port with a real one that is the same inside and outside."""
NO_PORT = Address("none", 0)
"""The value of `--listen none`, with which a joining host accepts no connections."""
AUTO = Address("auto", DEFAULT_PORT)
"""The value of `--public auto`, with which a host asks its router for a port."""
NEARBY_ANSWER_S = 3.0
"""A hub in the same network has usually answered by then."""
OTHER_SIDE_ADVICE = (
    "run the command `join --public auto` there, without an invitation, and follow what it prints. "
    "For a script, add --allow-code."
)


@dataclass(frozen=True)
class InviteOptions:
    """The command-line options of a host that uses an invitation.

    Args:
        invitation: The one that the user has given as an argument, in a variable or in `file`.
        file: Where the user keeps the invitation. A hub writes it there instead of printing it.
        listen, public: None if the option was not given. `listen` may be `NO_PORT`, and `public` `AUTO`.
        new: Whether to start afresh, although an unfinished open run could be continued.
        origin: Identifies the settings and inputs with which `train` starts an open run (see `continuation`).
        join_folder, join_options: The `--folder` and the other options that a printed `join` command must repeat.
        max_upload: The value of `--max-upload` in bytes per second, or 0.
        explains_reach: Whether a hub says who can reach its addresses.
        needs_hub: False if this host can train before the hub answers.
        early_port: The port whose invitation `invite_early` has printed.
        on_wait: See `Tunnel.join`.
        own_relay: The local address of the relay that this joining host runs itself (see `own_relay`).
    """

    invitation: Invitation | None = None
    file: Path | None = None
    listen: Address | None = None
    public: Address | None = None
    share_data: bool = False
    share_model: bool = False
    new: bool = False
    origin: Mapping[str, str] = field(default_factory=dict, hash=False)
    join_folder: Path | None = None
    join_options: tuple[str, ...] = ()
    max_upload: float = 0.0
    explains_reach: bool = True
    needs_hub: bool = True
    early_port: HubPort | None = None
    on_wait: Callable[[], None] | None = None
    own_relay: Address | None = None

    @property
    def public_text(self) -> str:
        """The value of `--public` as a user would type it, or ""."""
        return AUTO.host if self.public == AUTO else str(self.public or "")


def saved_path(owner: str | Path) -> Path:
    """Return the file that keeps the invitation of a run folder, a script or a relay."""
    return cache_folder("invitations") / hashlib.sha256(os.fsencode(owner)).hexdigest()[:12]


def read_invitation(path: Path, *, field: str) -> Invitation:
    """Read an invitation from a file. Errors quote neither the contents nor the path, which may be a pasted secret."""
    try:
        with open(path, encoding="utf-8-sig", errors="replace") as file:
            text = file.read(MAX_INVITATION_CHARS + 1)
    except OSError as error:
        raise ConfigError(
            "The file with the invitation cannot be read.",
            field=field,
            found=error.strerror,
            expected="a file that holds an invitation, or the whole invitation itself",
            next_step="Check the path, or copy the invitation again from its first character to its last.",
        ) from None
    return Invitation.parse(text.strip(), field=field)


def read_saved(path: Path) -> Invitation | None:
    """Return a saved invitation, or None if it is missing or damaged."""
    with contextlib.suppress(ConfigError):
        return read_invitation(path, field="INVITE")
    return None


def write_invitation(path: Path, invitation: Invitation) -> None:
    """Replace `path` atomically by a file that only this user can read."""
    with open_atomic(path, private=True) as file:
        file.write(f"{invitation.reveal()}\n".encode())


def save_invitation(path: Path, invitation: Invitation) -> None:
    """Keep an invitation at a `saved_path`, or say that this is not possible."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_invitation(path, invitation)
    except OSError as error:
        print_line(f"Note: The invitation cannot be kept in {path.parent} ({error.strerror}). Pass it again to resume.")


def find_mapped_port(listen: Address | None, environment: Mapping[str, str]) -> tuple[Address, Address | None, str]:
    """Look up a hub's port in the variables of RunPod and vast.ai.

    Returns:
        The address to listen on, the public address if the port is mapped, and a note for the user, which may be empty.
    """
    chosen = listen or Address("", DEFAULT_PORT)
    for name, ip_variable, prefix in PROVIDERS:
        pairs = ((key.removeprefix(prefix), value) for key, value in environment.items() if key.startswith(prefix))
        ports = {int(inner): int(outer) for inner, outer in pairs if _is_number(inner) and _is_number(outer)}
        if not (ports and environment.get(ip_variable, "").strip()):
            continue
        symmetric = sorted(outer for inner, outer in ports.items() if inner >= FIRST_SYMMETRIC_PORT)
        ports = {inner: outer for inner, outer in ports.items() if inner < FIRST_SYMMETRIC_PORT}
        ports |= {port: port for port in symmetric}
        if listen is None and chosen.port not in ports and symmetric:
            chosen = Address("", symmetric[0])
        if chosen.port not in ports:
            mapped = ", ".join(map(str, sorted(ports)))
            advice = "Expose it as a TCP port there, or choose a free mapped port with --listen :PORT."
            return chosen, None, f"Note: {name} does not map port {chosen.port}, only {mapped}. {advice}"
        public = parse_address(f"{environment[ip_variable].strip()}:{ports[chosen.port]}", field=ip_variable)
        return chosen, public, f"{name} maps {public} to port {chosen.port} of this machine."
    return chosen, None, ""


@contextlib.contextmanager
def invite_early(invite: InviteOptions, hosts: int) -> Iterator[InviteOptions]:
    """Print a new run's invitation before the slow imports, so that the other hosts can start up in parallel.

    This yields the options to start the run with. It is not for an open run, which may keep an earlier invitation.
    """
    if invite.invitation is not None or invite.file is not None:
        yield invite
        return
    port = _open_port(invite, None, lambda event: print_line(event.text), relay=False)
    os.register_at_fork(after_in_child=port.listener.close)  # The port must close when the agent ends.
    print_line(f"{join_heading(hosts)}\n{describe_joining('trainingkit join {}', port.invitation, invite)}")
    with port.listener:
        try:
            yield replace(invite, early_port=port)
        finally:
            if port.lease is not None and port.listener.fileno() >= 0:  # No agent has taken them over.
                router.release(port.lease)


def open_hub(
    options: InviteOptions, earlier: Invitation | None, on_event: Callable[[TunnelEvent], None], *, relay: bool = False
) -> Tunnel:
    """Start a hub for invited hosts. It reuses the secret of the given or the `earlier` invitation, if there is one."""
    port = options.early_port or _open_port(options, earlier, on_event, relay=relay)
    # The relay of a joining host also delivers that host's downloads, which must not count as uploads.
    return port.serve(on_event, 0.0 if relay else options.max_upload)


def _open_port(
    options: InviteOptions, earlier: Invitation | None, on_event: Callable[[TunnelEvent], None], *, relay: bool
) -> HubPort:
    """Bind the hub's port, and print what may keep other hosts from reaching it."""
    if options.listen == NO_PORT:
        raise ConfigError(
            "`--listen none` is not possible on the machine that the others connect to.",
            field="--listen",
            next_step="Remove it." if relay else "Remove it, or pass the invitation of a `trainingkit relay`.",
        )
    listen = options.listen or Address("", DEFAULT_PORT)
    public = None if options.public == AUTO else options.public
    note = ""
    if public is None:
        listen, public, note = find_mapped_port(options.listen, os.environ)
    reused = options.invitation or earlier
    port = HubPort.open(listen, public, reused.secret if reused else None, relay=relay, on_event=on_event)
    if options.public == AUTO and public is None:
        if lease := _ask_router(bound_address(port.listener)):
            public = Address(lease.outer_ip, lease.outer_port)
            invitation = port.invitation.with_candidates([public, *port.invitation.candidates])
            port = port._replace(invitation=invitation, lease=lease)
    elif public is None and options.invitation is not None and not listen.host and listen.port:
        public = options.invitation.address  # it may be a mapped port, and the other hosts already have it
        note = f"{note} The invitation names {public}. If this machine is not reached there, add --public.".lstrip()
    if options.invitation is not None and public == options.invitation.address:
        port = port._replace(invitation=port.invitation.with_candidates(options.invitation.candidates))
    if note:
        print_line(note)
    if is_wsl():
        print_line(
            "Note: WSL2 has its own NAT by default, which a port that the router forwards does not reach. If no host "
            "can join, set networkingMode=mirrored in .wslconfig, or forward the port with `netsh interface portproxy`."
        )
    if public is None and options.explains_reach:
        _explain_reach(port.invitation, has_asked_router=options.public == AUTO)
    return port


def _ask_router(bound: Address) -> router.Lease | None:
    """Have the router forward a port, unless this machine has a public address, and say what has happened."""
    if ipaddress.ip_address(bound.host).is_loopback:
        print_line(f"Warning: `--public auto` has not opened a port, because no router can reach --listen {bound}.")
        return None
    if own_ip := next((ip for ip in advertised_addresses() if ":" not in ip and not _is_private(ip)), None):
        print_line(f"This machine has the public address {own_ip}, so no router needs to forward a port.")
        return None
    try:
        lease = router.request_port(bound.port)
    except router.RouterError as error:
        print_line(f"Warning: `--public auto` has not opened a port. {error}")
        return None
    outer = Address(lease.outer_ip, lease.outer_port)
    print_line(f"The router forwards {outer} to this machine until this command ends ({lease.method}).")
    return lease


def _explain_reach(invitation: Invitation, *, has_asked_router: bool) -> None:
    """Say who can reach an invitation's addresses, unless one is a public IPv4 address."""
    public_ips = [ip for ip in invitation.hosts if not _is_private(ip)]
    if any(":" not in ip for ip in public_ips):
        return
    if public_ips:
        address = Address(public_ips[0], invitation.address.port)
        reach = f"Machines outside this network need IPv6 to reach {address}, and the router must allow that port."
    else:
        is_local = ipaddress.ip_address(invitation.address.host).is_loopback
        reach = f"Only {'this machine' if is_local else 'machines in this network'} can reach {invitation.address}."
    if has_asked_router:
        advice = "If you can map a public TCP port to it by hand, use --public HOST:PORT."
    else:
        advice = "For others, add --public auto, which asks the router for a port, or map one: --public HOST:PORT."
    brief = f"Note: {reach} For others, add --public auto."
    if not public_ips and ipaddress.ip_address(invitation.address.host).is_loopback:
        brief = f"Note: {reach} For others, listen on another address."
    if not invitation.is_relay:
        advice += f" If only the other machine can have a port, {OTHER_SIDE_ADVICE}"
    note = f"Note: {reach} {advice}"
    print_detail(note, brief=note if has_asked_router else brief)  # After a refusal, the user needs the alternatives.


def explain_private(invitation: Invitation) -> str:
    """Return what a joining host should know if all candidates are private addresses, and otherwise ""."""
    if not all(map(_is_private, invitation.hosts)) or ipaddress.ip_address(invitation.address.host).is_loopback:
        return ""
    return (
        f"The invitation has only private addresses, such as {invitation.address.host}, which work only inside that "
        "network or VPN. From anywhere else, ask for a new invitation from a command with --public auto."
    )


def join_hub(
    invitation: Invitation, options: InviteOptions, on_event: Callable[[TunnelEvent], None], *, timeout_s: float
) -> Tunnel:
    """Dial the hub. Also accept direct connections, with `--listen` or `--public`, or in the hub's private subnet."""
    listen = options.listen
    public = options.public
    if listen == NO_PORT or options.own_relay:
        listen = None
    elif public not in (None, AUTO):
        listen = listen or Address("", DEFAULT_PORT)
    elif listen or public:
        listen, public, note = find_mapped_port(listen, os.environ)
        if note:
            print_line(note)

    began_s = time.monotonic()
    hint = "" if options.own_relay else explain_private(invitation)

    def on_wait() -> None:
        nonlocal hint
        if hint and time.monotonic() - began_s > NEARBY_ANSWER_S:
            print_line(f"Nobody has answered yet. {hint}")
            hint = ""
        if options.on_wait is not None:
            options.on_wait()

    def report(event: TunnelEvent) -> None:
        if event.kind == "listening":
            print_detail(
                "The run has answered from this machine's own network, so this machine accepts direct connections "
                f"from invited machines at {event.text}. To refuse them, add --listen none.",
                brief=f"Invited machines can connect to {event.text}, unless you add --listen none.",
            )
        else:
            on_event(event)

    return Tunnel.join(
        invitation,
        listen,
        public,
        via=options.own_relay,
        forward=_ask_router if options.public == AUTO and public is None else None,
        listens_nearby=options.listen is None and options.public is None,
        max_upload=options.max_upload,
        needs_hub=options.needs_hub,
        timeout_s=timeout_s,
        on_event=report,
        on_wait=on_wait,
    )


def join_heading(hosts: int) -> str:
    """Return the heading that is printed above the join command, for a run of up to `hosts` hosts."""
    return "Run this on " + ("the other machine:" if hosts == 2 else f"each of the other {hosts - 1} machines:")


def describe_joining(command: str, invitation: Invitation, options: InviteOptions) -> str:
    """Return the lines that show how to join, and update `options.file`. A given secret is never printed.

    Args:
        command: The command line, with {} in place of the invitation.
    """
    version = f"It needs TrainingKit {__version__}."
    is_new = options.invitation is None or options.invitation.reveal() != invitation.reveal()
    if options.file is not None:
        try:
            if is_new:
                write_invitation(options.file, invitation)
        except OSError as error:
            raise ConfigError(
                "The invitation cannot be written.",
                field="--invite-file",
                found=f"{options.file}: {error.strerror}",
                next_step="Name a file in an existing folder that you can write to.",
            ) from error
        line = command.replace("{}", shlex.quote(options.file.name), 1)
        return f"  {line}\nFirst copy {options.file} there. It is a password: whoever has it can join. {version}"
    if options.invitation is not None:
        given = "INVITE is the invitation that this command was given"
        old = options.invitation.address
        if old != invitation.address:
            given += f", with the new address {invitation.address} in place of {old}"
        return f"  {command.replace('{}', 'INVITE', 1)}\n{given}. {version}"
    line = command.replace("{}", shlex.quote(invitation.reveal()), 1)
    return f"  {line}\nThe invitation is a password: whoever has it can join. {version}"


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= 6


def _is_private(host: str) -> bool:
    with contextlib.suppress(ValueError):
        return not ipaddress.ip_address(host).is_global
    return False
