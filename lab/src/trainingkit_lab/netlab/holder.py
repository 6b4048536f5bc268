"""The process that owns a lab's namespaces: `python -m trainingkit_lab.netlab.holder SOCKET CREATOR`.

It creates PID, mount, network, UTS and IPC namespaces, inside a user namespace unless it is root, and forks. The child
builds the network and serves the requests of `Lab`: start and signal programs, change rates, and observe links.

The child is PID 1, so when it exits the kernel kills all programs in the lab and removes the interfaces. It exits when
its socket closes or the process that created the lab dies, even by SIGKILL.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.core.errors import ClusterError
from trainingkit_lab.netlab import linux, wire
from trainingkit_lab.netlab.capture import open_packet_socket
from trainingkit_lab.netlab.network import Network, build_network, connect_link, enter_host, shape_link
from trainingkit_lab.netlab.relay import load_counters
from trainingkit_lab.netlab.spec import DEVICE, LabSpec, host_name, spec_from_json
from trainingkit_lab.netlab.users import switch_user

NAMESPACE_FLAGS = os.CLONE_NEWNS | os.CLONE_NEWPID | os.CLONE_NEWNET | os.CLONE_NEWUTS | os.CLONE_NEWIPC


def main() -> int:
    """Create the namespaces, fork their PID 1, and wait for it to exit."""
    end = socket.socket(fileno=int(sys.argv[1]))
    try:
        creator = linux.pidfd_open(int(sys.argv[2]))
    except ProcessLookupError:
        return 1
    first = wire.receive(end)
    if first is None:
        return 0
    try:
        enter_namespaces()
    except OSError as error:
        wire.send(end, wire.pack_error(namespace_error(error)))
        return 1
    pid = os.fork()
    if pid == 0:
        _run_init_process(spec_from_json(first[0]), end, creator)
    end.close()
    os.waitpid(pid, 0)
    return 0


def enter_namespaces() -> None:
    """Enter new namespaces, through a user namespace if privileges are lacking. Raises OSError if refused."""
    if os.geteuid() == 0:
        try:
            os.unshare(NAMESPACE_FLAGS)
            return
        except PermissionError:
            pass
    uid, gid = os.geteuid(), os.getegid()
    os.unshare(NAMESPACE_FLAGS | os.CLONE_NEWUSER)
    linux.map_to_root(uid, gid)


def namespace_error(error: OSError) -> ClusterError:
    """Build the error that explains why namespaces cannot be created."""
    remedies = {
        errno.ENOSPC: "raise the limits: sysctl user.max_user_namespaces=10000 user.max_net_namespaces=10000",
        errno.EPERM: "run as root, or allow user namespaces (sysctl kernel.unprivileged_userns_clone=1)",
        errno.EACCES: "run as root, or let AppArmor allow it (sysctl kernel.apparmor_restrict_unprivileged_userns=0)",
    }
    return ClusterError(
        "A network lab needs namespaces of its own, and the kernel refused them.",
        field="namespaces",
        found=f"user {os.geteuid()}: {error.strerror}",
        expected="root, or a user who may make user namespaces (`unshare -rnm true` works)",
        next_step=f"Try: {remedies.get(error.errno or 0, remedies[errno.EPERM])}. In a container: add CAP_SYS_ADMIN.",
    )


def _run_init_process(spec: LabSpec, end: socket.socket, creator: int) -> None:
    """Run as PID 1: build the network and serve requests. The lab is destroyed when this exits."""
    try:
        linux.die_with_parent()
        _build_and_serve(spec, end, creator)
    except BrokenPipeError, ConnectionResetError:
        pass
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(0)


def _build_and_serve(spec: LabSpec, end: socket.socket, creator: int) -> None:
    try:
        linux.mount("none", "/", flags=linux.MS_REC | linux.MS_PRIVATE)
        linux.mount("proc", "/proc", "proc")
        network = build_network(spec)
    except OSError as error:
        wire.send(end, wire.pack_error(namespace_error(error)))
    except ClusterError as error:
        wire.send(end, wire.pack_error(error))
    else:
        wire.send(end, {"netem": network.netem})
        Server(network, end, creator).run()


class Server:
    """The request loop of the lab's PID 1.

    Args:
        end: The socket connected to the process that created the lab.
        creator: A pidfd of that process.
    """

    def __init__(self, network: Network, end: socket.socket, creator: int) -> None:
        self._network = network
        self._socket = end
        self._creator = creator
        self._running: dict[int, tuple[subprocess.Popen[bytes], int]] = {}
        self._dead_relay: int | None = None
        self._handlers: dict[str, Callable[[dict[str, Any], list[int]], dict[str, Any]]] = {
            "run": self._start_program,
            "signal": self._signal_program,
            "signal_host": self._signal_host,
            "connect": self._set_link_connected,
            "rate": self._set_link_rate,
            "counters": self._read_host_counters,
            "relay": self._read_relay_counters,
            "capture": self._open_capture,
        }

    def run(self) -> None:
        """Serve requests until the creating process closes the socket or exits."""
        wake, woken = socket.socketpair()
        for side in (wake, woken):
            side.setblocking(False)
        signal.signal(signal.SIGCHLD, _do_nothing)
        signal.set_wakeup_fd(woken.fileno(), warn_on_full_buffer=False)
        self._reap_children()
        while True:
            ready, _, _ = select.select((self._socket, self._creator, wake), (), ())
            if self._creator in ready:
                return
            if wake in ready:
                with contextlib.suppress(BlockingIOError):
                    wake.recv(4096)
                self._reap_children()
            if self._socket in ready and not self._handle_request():
                return

    def _handle_request(self) -> bool:
        received = wire.receive(self._socket)
        if received is None:
            return False
        request, files = received
        try:
            self._check_relays()
            answer = self._handlers[request["do"]](request, files)
        except ClusterError as error:
            answer = wire.pack_error(error)
        finally:
            for file in files:
                os.close(file)
        returned = answer.pop("files", [])
        with contextlib.suppress(BrokenPipeError):
            wire.send(self._socket, answer, returned)
        for file in returned:
            os.close(file)
        return True

    def _start_program(self, request: dict[str, Any], files: list[int]) -> dict[str, Any]:
        stdin, stdout, stderr, status = files
        try:
            process = subprocess.Popen(
                request["argv"],
                env=request["env"],
                cwd=request["cwd"],
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                preexec_fn=partial(self._prepare_child, request),  # noqa: PLW1509 - one thread only
                start_new_session=True,
            )
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            raise ClusterError(
                f"The program cannot be started on {host_name(request['host'])}.",
                field="argv",
                found=f"{request['argv'][0]}: {error.strerror if isinstance(error, OSError) else error}",
                expected="a program that this user may run",
                next_step="Check its name and PATH; a program in the current folder needs the prefix ./.",
            ) from error
        self._running[process.pid] = (process, os.dup(status))
        return {"pid": process.pid}

    def _prepare_child(self, request: dict[str, Any]) -> None:
        enter_host(self._network, request["host"])
        if "user" in request:
            switch_user(**request["user"])

    def _open_capture(self, request: dict[str, Any], _files: list[int]) -> dict[str, Any]:
        try:
            return {"files": [open_packet_socket(self._network.links[request["host"]].far).detach()]}
        except OSError as error:
            raise ClusterError(
                "The kernel refused to capture a link.",
                field="capture",
                found=error.strerror,
                next_step="Load the module af_packet; in a container, add CAP_NET_RAW.",
            ) from error

    def _signal_program(self, request: dict[str, Any], _files: list[int]) -> dict[str, Any]:
        pid = request["pid"]
        with contextlib.suppress(ProcessLookupError):
            if request["group"]:
                os.killpg(pid, request["signal"])
            elif pid in self._running:
                os.kill(pid, request["signal"])
        return {}

    def _signal_host(self, request: dict[str, Any], _files: list[int]) -> dict[str, Any]:
        """Signal all processes of a host. They are paused first, so that none can fork or see another exit."""
        namespace = os.fstat(self._network.hosts[request["host"]].net)
        stopped: set[int] = set()
        while running := _processes_in(namespace) - stopped:
            _signal_all(running, signal.SIGSTOP)
            stopped |= running
        _signal_all(stopped, request["signal"])
        if request["signal"] not in (signal.SIGSTOP, signal.SIGKILL):
            _signal_all(stopped, signal.SIGCONT)
        return {}

    def _set_link_connected(self, request: dict[str, Any], _files: list[int]) -> dict[str, Any]:
        link = next(link for link in self._network.links if link.host == request["host"])
        connect_link(link, connected=request["connected"])
        return {}

    def _set_link_rate(self, request: dict[str, Any], _files: list[int]) -> dict[str, Any]:
        for index in request["links"]:
            shape_link(self._network, self._network.links[index], request["rate_bps"], request["upload_bps"])
        return {}

    def _read_host_counters(self, request: dict[str, Any], _files: list[int]) -> dict[str, Any]:
        with linux.inside(self._network.hosts[request["host"]].net):
            table, at_s = Path("/proc/self/net/dev").read_text(), time.monotonic()
        return {"at_s": at_s, **read_device(table, DEVICE)}

    def _read_relay_counters(self, request: dict[str, Any], _files: list[int]) -> dict[str, Any]:
        by_link = {index: load_counters(relay.memory) for index, relay in self._network.relays.items()}
        return {str(index): dataclasses.asdict(counters) for index, counters in by_link.items()}

    def _reap_children(self) -> None:
        """Reap all exited children: programs, relays and adopted orphans."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if pid in self._running:
                self._report_exit_code(pid, os.waitstatus_to_exitcode(status))
            for index, relay in self._network.relays.items():
                if relay.pid == pid:
                    self._dead_relay = index

    def _report_exit_code(self, pid: int, code: int) -> None:
        process, status = self._running.pop(pid)
        process.returncode = code
        with contextlib.suppress(BrokenPipeError):
            os.write(status, json.dumps(code).encode())
        os.close(status)

    def _check_relays(self) -> None:
        if self._dead_relay is not None:
            raise ClusterError(
                "A relay, which adds delay and loss to a link, has died; the link is cut.",
                field="relay",
                found=f"link {self._network.links[self._dead_relay].far}",
                next_step="Look at its traceback above; create a new lab.",
            )


def read_device(table: str, device: str) -> dict[str, Any]:
    """Parse a device's line of /proc/net/dev into the fields of `Counters`, or raise `ClusterError`."""
    for line in table.splitlines():
        name, colon, counts = line.partition(":")
        if colon and name.strip() == device:
            values = [int(count) for count in counts.split()]
            received, sent = values[:8], values[8:]
            return {
                "sent_bytes": sent[0],
                "received_bytes": received[0],
                "sent_packets": sent[1],
                "received_packets": received[1],
                "sent_dropped": sent[3],
                "received_dropped": received[3],
            }
    raise ClusterError(
        "A host has lost its network device.",
        field=device,
        found="not in /proc/net/dev",
        next_step="Create a new lab; a program in it has removed the device.",
    )


def _processes_in(namespace: os.stat_result) -> set[int]:
    """Return the IDs of the lab's processes in a network namespace."""
    pids = set()
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended
            if os.path.samestat((folder / "ns/net").stat(), namespace):
                pids.add(int(folder.name))
    return pids


def _signal_all(pids: set[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def _do_nothing(_number: int, _frame: Any) -> None:
    """Handle SIGCHLD. Without a handler, the signal would not be written to the wakeup descriptor."""


if __name__ == "__main__":
    sys.exit(main())
