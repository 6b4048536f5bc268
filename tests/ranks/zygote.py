"""A fork server with all modules preloaded, so that starting a process takes milliseconds.

Run as `python -m ranks.zygote PARENT SOCKET_FD ROOM MODULE...`; the modules are imported first. Requests are pickles
over a Unix socket, one packet each, answered by a number:
    "worker", with two descriptors (its connection and its log): a rank of the pool; its process id
    ("status", PID): the wait status of a worker that has ended
    a `Command`, with three descriptors (stdin, stdout, stderr): a process that goes on as that Python command, a child
        of the one that asked; its process id
When the socket closes or SIGTERM comes, all workers are killed and reaped.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import pickle
import pkgutil
import signal
import socket
import sys
from typing import NoReturn

from ranks import commands, forking
from ranks.collector import leave_out_imports
from ranks.commands import Command
from ranks.lifeline import die_with_parent

PACKET = 1 << 17


def main() -> Command | None:
    """Preload modules and serve fork requests until the parent exits. In a forked child, return its command."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, _exit_on_signal)
    die_with_parent(int(sys.argv[1]), signal.SIGTERM)
    requests = socket.socket(fileno=int(sys.argv[2]))
    del os.environ[commands.ROOM]
    gc.disable()
    for name in sys.argv[4:]:
        _import(name)
    leave_out_imports()
    requests.send(b"ready")
    return serve(requests)


def serve(requests: socket.socket) -> Command | None:
    """Fork and reap processes on request until the socket closes. In a forked child, return its command."""
    workers: set[int] = set()
    try:
        while True:
            try:
                packet, descriptors, _, _ = socket.recv_fds(requests, PACKET, 3)
            except ConnectionResetError:  # the session ended without reading our greeting
                return None
            if not packet:
                return None
            request = pickle.loads(packet)
            if isinstance(request, Command):
                answer = _double_fork()
                if answer == 0:
                    workers.clear()
                    requests.close()
                    commands.start_session(descriptors)
                    return request
            elif request == "worker":
                answer = _fork_worker(requests, *descriptors)
                workers.add(answer)
            else:
                answer = os.waitpid(request[1], 0)[1]
                workers.discard(request[1])
            for descriptor in descriptors:
                os.close(descriptor)
            requests.send(str(answer).encode())
    finally:
        _kill_and_reap(workers)


def _import(name: str) -> None:
    """Import a module. A name that ends in `.*` also imports its submodules."""
    package = importlib.import_module(name.removesuffix(".*"))
    if name.endswith(".*"):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not module.name.endswith("__main__"):
                with contextlib.suppress(ModuleNotFoundError):  # An integration's framework may not be installed.
                    importlib.import_module(module.name)


def _exit_on_signal(number: int, frame: object) -> NoReturn:
    raise SystemExit(0)


def _double_fork() -> int:
    """Fork a process that the nearest subreaper adopts. Return its pid, or 0 in the new process."""
    told, telling = os.pipe()
    between = os.fork()
    if between:
        os.close(telling)
        with open(told, "rb") as found:
            pid = int(found.read())
        os.waitpid(between, 0)
        return pid
    os.close(told)
    between = os.getpid()
    pid = os.fork()
    if pid:
        os.write(telling, str(pid).encode())
        os._exit(0)
    os.close(telling)
    while os.getppid() == between:
        os.sched_yield()
    return 0


def _fork_worker(requests: socket.socket, connection: int, log: int) -> int:
    zygote = os.getpid()
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        die_with_parent(zygote, signal.SIGKILL)
        requests.close()
        os.setsid()
        from ranks.worker import serve

        serve(connection, log)
        code = 0
    finally:
        os._exit(code)


def _kill_and_reap(workers: set[int]) -> None:
    for pid in workers:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for pid in workers:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, 0)


if __name__ == "__main__":
    found = main()
    if found is not None and found.starts_others:
        found = forking.start_fork_server(found)
    if found is None:
        os._exit(0)
    commands.run_and_exit(found)
