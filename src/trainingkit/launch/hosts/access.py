"""How a launcher reaches the other hosts of its run, and what it tells the user about that.

`Access` connects by address, for trusted networks. `InvitedAccess` connects through a tunnel (`cluster.tunnel`). There
every listener has a loopback address, which is never shown, and a host finds the run by asking the hub who accepts
joins. The lobby's protocol is the same for both.
"""

from __future__ import annotations

import contextlib
import math
import shlex
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from trainingkit.cluster.channel import parse_body
from trainingkit.cluster.interface import host_addresses
from trainingkit.cluster.network import DEFAULT_PORT, Address, connect
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit.cluster.tunnel.tunnel import TunnelEvent
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.logging import LOG, print_detail, print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_group import HostGroup
from trainingkit.launch.hosts.host_record import OPEN_RUN_HOSTS, HostOptions, HostRecord
from trainingkit.launch.hosts.invitations import (
    NO_PORT,
    InviteOptions,
    describe_joining,
    join_heading,
    join_hub,
    open_hub,
    read_saved,
    save_invitation,
)
from trainingkit.launch.hosts.lobby import (
    CONNECT_S,
    JOIN_COMMANDS,
    LAUNCH,
    REMINDER_S,
    RETRY_S,
    JoinServer,
    Lobby,
    LobbyClient,
    LobbyClosed,
    describe_differences,
    report_crash,
)
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.hosts.pace import RunPace
from trainingkit.launch.hosts.software import compare_software

LOOKUP_S = 3.0
"""How long a host waits for an offer that it can do without."""
POLL_S = 0.2
FORWARDING_POLL_S = 1.0
GOODBYE_S = 5.0
"""How long after its workers a hub's agent may end."""
RECONNECT_S = 20.0
"""The time that the hosts of a running job get to find a hub that has returned, before it may start without them."""
FINISHED_LAUNCH = "finished"
"""The hub of a finished open run claims the training lock with this ID. The other agents remember it after its exit."""
OPEN_PORT_WARNING = (
    "Warning: Anyone who can reach port {port} of this machine can join and read the recipe and the model, and "
    "nothing is encrypted. To prevent both, start the run without --trusted-network."
)


class AlreadyTraining(Exception):
    """Raised when a host tries to start a run that other hosts are already training. `offer` describes that run."""

    def __init__(self, offer: Any) -> None:
        super().__init__()
        self.offer = offer


class Preview(NamedTuple):
    """What a host tells a machine that only looks at its run."""

    host_name: str
    offer: Offer
    pace: RunPace


class Access:
    """Connects hosts by address, without authentication.

    Args:
        address: Where the first host listens, or where a joining host dials.
        command: The command of the first host: "train", "doctor" or "launch".
        arguments: What follows the address in a command that joins, with a leading space.
        timeout_s: How long a joining host dials.
    """

    invited = False
    has_relay = False
    is_hub = False

    def __init__(
        self, address: Address, command: str = "train", arguments: str = "", *, timeout_s: float = math.inf
    ) -> None:
        self._address = address
        self._timeout_s = timeout_s
        self._command = command
        self._join_line = f"trainingkit {JOIN_COMMANDS[command]} {{}}{arguments}"
        self._lobby: Lobby | None = None

    @property
    def lobby(self) -> Lobby:
        """The server that admits other hosts before training. `first_host` must have opened it."""
        assert self._lobby is not None
        return self._lobby

    def open_lobby(self) -> None:
        """Start listening, so that a port in use is reported before anything slow begins.

        A later call closes the previous lobby's connections. Hosts that join by address find the same port again.
        """
        address = self._address
        if self._lobby is not None:
            self._lobby.close()
            if not self.invited:
                address = self._lobby.address
        self._lobby = Lobby(address, print_line, invited=self.invited)

    def show_join_with_code(self) -> None:
        """From now on, print the command with which a host receives the script."""
        self._join_line = "trainingkit join {} --allow-code"

    def wait_for_hosts(
        self, hosts: int, offer: Any, *, min_hosts: int = 0, last_call_s: float = 0.0, timeout_s: float = math.inf
    ) -> HostGroup:
        """Print the command that other hosts run to join, and wait for them (see `Lobby.wait_for_hosts`).

        Raises:
            AlreadyTraining: If a host with the same invitation reports that the run is training.
        """
        print_line(f"{join_heading(hosts)}\n  {self._join_command(self.lobby.address)}")
        if not self._address.host:
            others = host_addresses()[1:]  # The lobby listens on the first one.
            if others:
                print_line(f"To use another address of this machine, restart with --listen: {', '.join(others)}")
        if self._command != "doctor":
            print_line(OPEN_PORT_WARNING.format(port=self.lobby.address.port))
        return self.lobby.wait_for_hosts(
            hosts, offer, min_hosts=min_hosts, last_call_s=last_call_s, timeout_s=timeout_s
        )

    def connect(self, *, timeout_s: float = math.inf, is_preview: bool = False) -> LobbyClient:
        """Connect to a host that accepts joins."""
        return LobbyClient(
            self._address,
            print_line,
            command=self._command,
            timeout_s=timeout_s,
            dial_s=self._timeout_s,
            is_preview=is_preview,
        )

    def preview(self) -> Preview:
        """Fetch the run's description and pace, without becoming one of its hosts."""
        return _receive_preview(self.connect(is_preview=True))

    def fetch_offer(self) -> Any:
        """Fetch the run's current description (its `Offer`), or return None if no host answers promptly."""
        with contextlib.suppress(ClusterError), contextlib.closing(self.connect(timeout_s=LOOKUP_S)) as client:
            return client.receive_offer()
        return None

    def with_reachable_data(self, offer: Offer) -> Offer:
        """Return `offer` unchanged, because only invited hosts download data from each other."""
        return offer

    def has_lost_hub(self) -> bool:
        """Return whether the connection to the hub has ended at any time, waiting briefly for it to end."""
        return False

    def reachable_hosts(self) -> list[Address]:
        """Return the other hosts of a tunnel. There are none without an invitation."""
        return []

    def keep_forwarding(self, is_needed: Callable[[], bool] = lambda: True) -> None:
        """Wait until the other hosts no longer need this one, whose workers have ended. Only a hub is needed."""

    def follow_run(self, member_ips: Sequence[str], *, is_blocked: bool) -> str:
        """Return why this host must stop its workers and rejoin the others, or "". Call this while serving joins.

        Args:
            is_blocked: Whether all of its workers lack a majority.
        """
        return ""

    @contextlib.contextmanager
    def serving_joins(
        self,
        ip: str,
        launch_id: str,
        offer: Callable[[str], Any],
        on_offer: Callable[[str], None],
        run: RunFolder | None,
    ) -> Iterator[None]:
        """Run a `JoinServer`, and print how to join through it."""
        address = Address(ip, self._lobby.address.port if self._lobby else DEFAULT_PORT)
        with contextlib.closing(JoinServer(address, offer, on_offer, run)) as server:
            print_line(f"Hosts can join with: {self._join_command(server.address)}")
            if self._lobby is None:
                print_line(OPEN_PORT_WARNING.format(port=server.address.port))
            yield

    def announce_joins(self) -> None:
        """Advertise the server of `serving_joins`. Hosts that join by address already know where it is."""

    def how_to_return(self, member_ip: str) -> str:
        """Return advice on how to rejoin a run after dropping out. `member_ip` is the address of one of its members."""
        if command := self.rejoin_command(member_ip):
            return f"The other hosts may still be training. To return: {command}"
        return "The other hosts connect through this one. To return, resume the run here with --invite."

    def rejoin_command(self, member_ip: str) -> str | None:
        """Return the command with which this host joins its run again, or None if it must resume the run instead."""
        return self._join_command(member_ip)

    def remember(self, record: HostRecord, saved: Path) -> HostRecord:
        """Return `record` with the network options that a resume needs. There is no invitation to save."""
        listens = self._lobby is not None and self._address != Address("", DEFAULT_PORT)
        record = replace(record, invite_file="", join_arguments=())
        return replace(record, listen=str(self._address) if listens else "", invited=False, public="", share_data=False)

    def close(self) -> None:
        """Close the lobby and its connections."""
        if self._lobby is not None:
            self._lobby.close()

    def _join_command(self, target: object) -> str:
        return self._join_line.replace("{}", str(target), 1)


class InvitedAccess(Access):
    """Connects hosts through the hub that an invitation names. The constructor waits until the tunnel is open.

    Args:
        is_hub: Whether this host listens, and therefore issues the invitation.
        earlier: The invitation of an earlier launch, whose secret a hub uses again.
        timeout_s: How long to wait for the hub, and then for a host that accepts joins.
    """

    invited = True

    def __init__(
        self,
        options: InviteOptions,
        command: str = "train",
        arguments: str = "",
        *,
        is_hub: bool = False,
        earlier: Invitation | None = None,
        timeout_s: float = math.inf,
    ) -> None:
        self._options = options
        self.is_hub = is_hub
        self._hub_is_gone = False
        self._is_reused = bool(options.invitation or earlier)
        self._lost_hub = threading.Event()
        self._has_finished = False
        self._join_port = 0
        self._announced_port = 0
        self._reminded_at = -math.inf
        self._saved: Path | None = None
        self._probed: set[Address] = set()
        self._probed_at = -math.inf
        if is_hub:
            self._tunnel = open_hub(options, earlier, self._on_event)
        else:
            assert options.invitation is not None
            self._tunnel = join_hub(options.invitation, options, self._on_event, timeout_s=timeout_s)
        self._tunnel.activate()
        self.has_relay = self._tunnel.invitation.is_relay
        super().__init__(Address(self._tunnel.ip, 0), command, arguments, timeout_s=timeout_s)

    def wait_for_hosts(
        self, hosts: int, offer: Any, *, min_hosts: int = 0, last_call_s: float = 0.0, timeout_s: float = math.inf
    ) -> HostGroup:
        """Print the invitation and wait for hosts, unless the run turns out to be training already."""
        if self._find_other_run():
            raise ConfigError(
                "Another host is already waiting for hosts with this invitation.",
                next_step=f"Run `{self._join_command('INVITE')}` here instead, or stop the command on that host.",
            )
        self._tunnel.announce(self.lobby.address.port)
        if self._options.early_port is None:
            self.show_invitation(hosts)
        else:
            print_line("The command for the other machines is at the top of this output.")
        last_call_s = max(last_call_s, RECONNECT_S) if self._is_reused else last_call_s
        try:
            return self.lobby.wait_for_hosts(
                hosts,
                offer,
                min_hosts=min_hosts,
                last_call_s=last_call_s,
                timeout_s=timeout_s,
                check=self._raise_if_already_training,
                may_start=lambda: self._command == "doctor" or self._claim(offer["launch_id"]),
            )
        finally:
            self._tunnel.announce(0)

    def show_invitation(self, hosts: int) -> None:
        """Print the command that joins a run of up to `hosts` hosts."""
        heading = "Run this on each other machine:" if hosts == OPEN_RUN_HOSTS else join_heading(hosts)
        print_line(f"{heading}\n{describe_joining(self._join_line, self.invitation, self._options)}")

    @property
    def ip(self) -> str:
        """This host's address in the tunnel."""
        return self._tunnel.ip

    def announce(self, port: int) -> None:
        """Advertise to current and future hosts that they can fetch the run's `Offer` at `port`."""
        self._tunnel.announce(port)

    def announce_joins(self) -> None:
        """Let hosts find the server of `serving_joins`, even if none can be admitted."""
        if self._announced_port != self._join_port:
            self._announced_port = self._join_port
            self.announce(self._join_port)

    def reachable_hosts(self) -> list[Address]:
        """Return the join address of each other reachable host, with port 0 if it has none yet. Omit a relay."""
        with contextlib.suppress(ClusterError):  # the workers end with the agent
            state = self._tunnel.state()
            omitted = (self.ip, state.hub_ip) if self.has_relay or not state.steady_s else (self.ip,)
            hosts = [each for each in state.hosts if state.steady_s or each.ip in state.direct]
            return [Address(each.ip, each.lobby_port) for each in hosts if each.ip not in omitted]
        return []

    def keep_forwarding(self, is_needed: Callable[[], bool] = lambda: True) -> None:
        """On the hub, wait until the other hosts have disconnected or `is_needed` is false, or until Ctrl-C."""
        if self.is_hub and self.reachable_hosts():
            print_line("The other hosts connect through this one, so this command keeps running until they have ended.")
            with contextlib.suppress(KeyboardInterrupt):
                while self.reachable_hosts() and is_needed():
                    time.sleep(FORWARDING_POLL_S)

    def report_failure(self, output: str) -> None:
        """Show the end of this host's output on the longest-connected host, which has usually started the run."""
        first = next((host for host in self.reachable_hosts() if host.port), None)
        if first is not None:
            report_crash(first, output)

    def announce_finish(self) -> None:
        """On the hub, tell all hosts that the run has finished, including those that are still loading."""
        if self.is_hub:
            self._tunnel.claim(FINISHED_LAUNCH)

    def raise_if_run_has_ended(self) -> None:
        """Raise `ClusterError` if the hub has finished the run and is gone, so that waiting for it cannot help."""
        with contextlib.suppress(ClusterError):  # the agent has ended
            self._has_finished = self._tunnel.state().launch == FINISHED_LAUNCH
        if self._has_finished and self.has_lost_hub() and self._hub_is_gone:
            advice = "Copy the result from the inviting host."
            raise ClusterError("The run finished before this host could join it.", next_step=advice)

    def finds_run(self, timeout_s: float) -> bool:
        """Return whether some host accepts joins, waiting up to `timeout_s` for one."""
        deadline = time.monotonic() + timeout_s
        while not any(each.port for each in self.reachable_hosts()):
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_S)
        return True

    def offer_at(self, address: Address, timeout_s: float) -> Offer:
        """Fetch the run's description from one host. Raise OSError or a `TrainingKitError` if it sends none."""
        with contextlib.closing(self._dial(address, timeout_s)) as other:
            return parse_body(Offer, other.receive_offer())

    def preview_at(self, address: Address, timeout_s: float) -> Preview:
        """Like `offer_at`, without the other host taking this one for a joiner."""
        return _receive_preview(self._dial(address, timeout_s, is_preview=True))

    def connect(
        self, *, timeout_s: float = math.inf, is_preview: bool = False, on_wait: Callable[[], None] = lambda: None
    ) -> LobbyClient:
        """Connect to the longest-connected host that accepts joins.

        Args:
            on_wait: Called regularly while there is no such host. It may raise to end the wait.

        Raises:
            LobbyClosed: If the hub has gone meanwhile.
        """
        deadline = time.monotonic() + timeout_s
        remind_at = time.monotonic() + LOOKUP_S + RETRY_S
        give_up_at = min(deadline, time.monotonic() + self._timeout_s)
        advice = "It may still be loading the model. A model-parallel run accepts a host only in place of a lost one."
        if self._options.own_relay:
            advice = "Start it with the invitation above, if you have not yet."
        elif self.has_relay:
            advice += " The run may also be over, because a relay outlasts it."
        while not self._hub_is_gone:
            for address in self._tunnel.lobbies():
                with contextlib.suppress(OSError):
                    return self._dial(address, deadline - time.monotonic(), is_preview=is_preview)
            on_wait()
            if time.monotonic() > give_up_at:
                raise ClusterError("No host with this invitation accepts other hosts.", next_step=advice)
            if time.monotonic() > remind_at:
                remind_at = time.monotonic() + REMINDER_S
                print_line(f"Connected. Waiting for the first host to accept others. {advice}")
            time.sleep(POLL_S)
        raise LobbyClosed("The connection to the inviting host ended before the run started.", next_step="Join again.")

    def with_reachable_data(self, offer: Offer) -> Offer:
        """Return `offer`, pointing it to another host's copy of the shared data if the serving host has left."""
        hosts = self._tunnel.hosts()
        if offer.data is None or offer.data.address.host in hosts:
            return offer
        for address in self._tunnel.lobbies():
            with contextlib.suppress(OSError, ClusterError):
                data = self.offer_at(address, LOOKUP_S).data
                if data is not None and data.address.host in hosts:
                    return replace(offer, data=data)
        return offer  # the download fails, and is retried until a host that shares returns

    def has_lost_hub(self) -> bool:
        """Return whether the connection to the hub has ended at any time, waiting briefly for it to end."""
        return not self.is_hub and self._lost_hub.wait(GOODBYE_S)

    def follow_run(self, member_ips: Sequence[str], *, is_blocked: bool) -> str:
        """Return why this host must rejoin the run, or "". Advertise its join port only while hosts can be admitted.

        While a member is missing, a returning host therefore stays in its lobby, where blocked hosts can find it.
        """
        try:
            state = self._tunnel.state()
        except ClusterError:  # the workers end with the agent
            return ""
        is_whole = state.steady_s > 0 and bool(member_ips) and set(member_ips) <= {host.ip for host in state.hosts}
        port = self._join_port if is_whole and not is_blocked and not state.is_superseded else 0
        if port != self._announced_port:
            self._announced_port = port
            self._tunnel.announce(port)
        if state.is_superseded:
            return "The run was started again while this host was cut off. This host saves and leaves its own launch."
        outsiders = [host for host in state.hosts if host.launch != state.own_launch and host.ip not in member_ips]
        if is_blocked and any(self.is_hub or host.lobby_port for host in outsiders):
            return "Another host is waiting to continue the run. The hosts meet again, and use their newest snapshot."
        return ""

    @contextlib.contextmanager
    def serving_joins(
        self,
        ip: str,
        launch_id: str,
        offer: Callable[[str], Any],
        on_offer: Callable[[str], None],
        run: RunFolder | None,
    ) -> Iterator[None]:
        """Run a `JoinServer`, which the holders of the invitation can find once `follow_run` has announced it."""
        server = JoinServer(Address(ip, 0), offer, lambda peer_ip: on_offer(self._tunnel.real_address(peer_ip)), run)
        with contextlib.closing(server):
            self._tunnel.claim(launch_id)
            self._join_port = server.address.port
            self._announced_port = 0
            condition = ", provided that the script uses `attach`" if self._command == LAUNCH else ""
            print_detail(
                f"If a host fails or a place is free, another host can join with the same invitation{condition}."
            )
            try:
                yield
            finally:
                self._tunnel.announce(0)

    def rejoin_command(self, member_ip: str) -> str | None:
        """Return the command that joins with the saved invitation's file, or None on the hub."""
        return None if self.is_hub else self._join_command(shlex.join(self._join_arguments(self._options.join_folder)))

    def _join_arguments(self, folder: Path | None) -> list[str]:
        options = self._options
        words = [] if options.own_relay else [str(self._saved or "INVITE")]
        if options.public is not None:
            words += ["--public", options.public_text]
        if folder is not None:
            words += ["--folder", str(folder)]
        words += options.join_options
        if options.listen is not None:
            words += ["--listen", NO_PORT.host if options.listen == NO_PORT else str(options.listen)]
        return words

    def remember(self, record: HostRecord, saved: Path) -> HostRecord:
        """Save the invitation to the file `saved`, and return `record` with the options that a resume needs."""
        save_invitation(saved, self._tunnel.invitation)
        self._saved = saved
        options = self._options
        listen = ""
        public = ""
        if self.is_hub and self._tunnel.address is not None:  # the port that was bound, so that hosts find it again
            listen = str(Address(options.listen.host if options.listen else "", self._tunnel.address.port))
            public = options.public_text
        invite_file = options.file
        # A secret that the user has passed is never printed.
        if invite_file is None and options.invitation is not None:
            invite_file = saved
        record = replace(record, invite_file=str(invite_file.absolute()) if invite_file and self.is_hub else "")
        # Only a joining host has no lobby.
        is_join = self._command == "train" and self._lobby is None
        record = replace(record, join_arguments=tuple(self._join_arguments(None)) if is_join else ())
        record = replace(record, share_model=options.share_model, origin=dict(options.origin or record.origin))
        record = replace(record, refuses_links=options.listen == NO_PORT)
        return replace(record, invited=True, listen=listen, public=public, share_data=options.share_data)

    @property
    def invitation(self) -> Invitation:
        """The invitation that is in use."""
        return self._tunnel.invitation

    def close(self) -> None:
        """Close the lobby and the tunnel."""
        super().close()
        self._tunnel.close()

    def _dial(self, address: Address, timeout_s: float, *, is_preview: bool = False) -> LobbyClient:
        timeout_s = max(timeout_s, RETRY_S)
        connection = connect(address, timeout_s=min(timeout_s, CONNECT_S))
        notify = print_line if math.isinf(timeout_s) else LOG.debug  # The user does not wait for a brief lookup.
        return LobbyClient(
            address, notify, command=self._command, timeout_s=timeout_s, tunneled=connection, is_preview=is_preview
        )

    def _claim(self, launch_id: str) -> bool:
        """Request the hub's training lock, and return whether this launch has it."""
        state = self._tunnel.state()
        if state.own_launch != launch_id:
            self._tunnel.claim(launch_id)
            state = self._tunnel.state()
        if state.is_superseded and time.monotonic() > self._reminded_at + REMINDER_S:
            self._reminded_at = time.monotonic()
            print_line("Other hosts are still in an earlier launch of the run. Waiting until they continue or stop.")
        return state.launch == launch_id

    def _raise_if_already_training(self) -> None:
        """Raise `AlreadyTraining` if another host is training the run. Hosts are asked at most every `RETRY_S`."""
        if time.monotonic() - self._probed_at > RETRY_S:
            self._find_other_run()

    def _find_other_run(self) -> bool:
        """Return whether another host is also waiting for joins. Raise `AlreadyTraining` if one is training."""
        has_lobby = False
        for address in set(self._tunnel.lobbies()) - self._probed:
            with contextlib.suppress(OSError, ClusterError), contextlib.closing(self._dial(address, LOOKUP_S)) as other:
                offer = other.receive_offer()
                if isinstance(offer, dict) and offer.get("members"):
                    raise AlreadyTraining(offer)
                self._probed.add(address)
                has_lobby = True
        self._probed_at = time.monotonic()
        return has_lobby

    def _on_event(self, event: TunnelEvent) -> None:
        if event.kind in ("hub_lost", "hub_ended"):
            self._lost_hub.set()
        if event.kind in ("hub_lost", "hub_ended", "hub_back"):
            self._hub_is_gone = event.kind != "hub_back"
        is_expected = event.kind == "hub_ended" and not self.has_relay  # it is part of every run's end
        if event.kind == "direct":
            print_detail(event.text)
        elif not is_expected and event.kind not in ("host_joined", "host_left"):
            print_line(event.text)


@contextlib.contextmanager
def first_host(
    options: HostOptions,
    command: str = "train",
    arguments: str = "",
    *,
    earlier: Path | None = None,
    timeout_s: float = math.inf,
) -> Iterator[Access]:
    """Yield the `Access` of the host that was started with `--hosts`, already listening for other hosts.

    Args:
        earlier: Where an earlier launch may have saved its invitation, which is used unless the options name one.
    """
    invite = options.invite
    if invite is None:
        access = Access(options.listen, command, arguments)
    else:
        saved = read_saved(earlier) if earlier and invite.invitation is None else None
        if saved is not None and saved.is_relay and invite.file is None:
            print_line(f"Using the relay at {saved.address} again. To listen here instead, delete {earlier}.")
            invite = replace(invite, invitation=saved)
        is_hub = invite.invitation is None or not invite.invitation.is_relay
        if saved is not None and saved.is_relay:
            saved = None  # A hub reuses only a hub's secret, and never a relay's.
        access = InvitedAccess(invite, command, arguments, is_hub=is_hub, earlier=saved, timeout_s=timeout_s)
    with contextlib.closing(access):
        access.open_lobby()
        yield access


def _receive_preview(client: LobbyClient) -> Preview:
    with contextlib.closing(client):
        table = parse_body(dict[str, Any], client.receive_offer())
    pace = parse_body(RunPace, table.pop("pace", {}))
    return Preview(client.host_name, parse_body(Offer, table), pace)


def warn_of_differences(offer: Offer) -> str:
    """Print how this host's software differs from the run's, and return the differences."""
    releases = offer.releases if offer.command != LAUNCH else {}
    findings, advice = compare_software(offer.script.releases if offer.script else releases, offer.source)
    differences = ", ".join(findings)
    if differences:
        print_line("\n".join([describe_differences("This host", differences), *advice]))
    return differences


def introduce_host(lobby: LobbyClient, offer: Offer) -> None:
    """Tell the run that this host is loading, and both sides how its software differs from the run's."""
    differences = warn_of_differences(offer)
    if not offer.refusal:
        lobby.report_loading(differences, is_training=offer.is_training)


def joining_host(
    target: Address | InviteOptions, command: str = "train", arguments: str = "", *, timeout_s: float = math.inf
) -> contextlib.closing[Access]:
    """Return a context manager that yields the `Access` of a host that joins by address or by invitation."""
    if isinstance(target, InviteOptions):
        return contextlib.closing(InvitedAccess(target, command, arguments, timeout_s=timeout_s))
    return contextlib.closing(Access(target, command, arguments, timeout_s=timeout_s))
