"""The process that owns a lab's namespaces: `python -m trainingkit.netlab.holder SOCKET CREATOR`.

It creates PID, mount, network, UTS and IPC namespaces, inside a user namespace unless it is root, and forks. The child
is PID 1, so when it exits the kernel kills all programs in the lab and removes the interfaces. It exits when its socket
closes or the process that created the lab dies, even by SIGKILL.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
import traceback

from trainingkit.core.errors import ClusterError
from trainingkit.netlab import linux, wire
from trainingkit.netlab.build import build
from trainingkit.netlab.serve import Server
from trainingkit.netlab.spec import LabSpec, spec_from_json

NAMESPACE_FLAGS = linux.CLONE_NEWNS | linux.CLONE_NEWPID | linux.CLONE_NEWNET | linux.CLONE_NEWUTS | linux.CLONE_NEWIPC


def main() -> int:
    """Create the namespaces, fork their PID 1, and wait for it to exit."""
    end = socket.socket(fileno=int(sys.argv[1]))
    try:
        creator = os.pidfd_open(int(sys.argv[2]))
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
            linux.unshare(NAMESPACE_FLAGS)
            return
        except PermissionError:
            pass
    uid, gid = os.geteuid(), os.getegid()
    linux.unshare(NAMESPACE_FLAGS | linux.CLONE_NEWUSER)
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
        _serve(spec, end, creator)
    except (BrokenPipeError, ConnectionResetError):
        pass
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(0)


def _serve(spec: LabSpec, end: socket.socket, creator: int) -> None:
    try:
        linux.mount("none", "/", flags=linux.MS_REC | linux.MS_PRIVATE)
        linux.mount("proc", "/proc", "proc")
        network = build(spec)
    except OSError as error:
        wire.send(end, wire.pack_error(namespace_error(error)))
    except ClusterError as error:
        wire.send(end, wire.pack_error(error))
    else:
        wire.send(end, {"netem": network.netem})
        Server(network, end, creator).run()


if __name__ == "__main__":
    sys.exit(main())
