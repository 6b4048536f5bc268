"""Start Python commands on a lab's hosts as forks of one process that has already imported their modules.

A host runs this file as a small client, which passes its namespaces, streams and environment to the server and waits
for the exit code. The server's fork enters those namespaces, so `Lab.signal_host` reaches it and it ends with the lab.
A signal to the client alone does not reach it.

Both sides run this file by its path, so the server can import another version of TrainingKit.
"""

from __future__ import annotations

import contextlib
import gc
import importlib.util
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

NAMESPACES = ("user", "net", "uts", "ipc", "pid", "mnt")
STREAMS = (0, 1, 2)
REQUEST_BYTES = 1 << 18


@contextlib.contextmanager
def preloaded(
    script: Path, arguments: Sequence[str], env: Mapping[str, str]
) -> Iterator[Callable[[Sequence[str]], list[str]]]:
    """Start the server, and yield a function that turns `python -m MODULE ...` into a command for `Lab.run`.

    Args:
        script: A file whose `preload(*arguments)` imports the modules. It must not start threads.
        env: The server's environment. Variables that are read on import, such as PYTHONPATH, must be set here.
    """
    with tempfile.TemporaryDirectory(prefix="preload-") as folder:
        address = str(Path(folder, "socket"))
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(address)
            listener.listen()
            command = [sys.executable, "-P", __file__, "serve", str(listener.fileno()), str(script), *arguments]
            server = subprocess.Popen(
                command, env=env, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], start_new_session=True
            )
        with server:
            try:
                yield lambda argv: [sys.executable, "-I", "-S", __file__, "run", address, *argv[2:]]
            finally:
                server.kill()


def _request_fork(address: str, *argv: str) -> int:
    """Have the server run a module in place of this process, and return its exit code."""
    namespaces = [os.open(f"/proc/self/ns/{kind}", os.O_RDONLY) for kind in NAMESPACES]
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(address)
        request = json.dumps([argv, dict(os.environ), str(Path.cwd())])
        socket.send_fds(server, [request.encode()], [*STREAMS, *namespaces])
        return int(server.recv(16) or 1)


def _serve(descriptor: str, script: str, *arguments: str) -> None:
    """Import the modules, and fork for each client until stdin closes."""
    gc.disable()
    spec = importlib.util.spec_from_file_location("preloaded", script)
    assert spec is not None and spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.preload(*arguments)
    gc.freeze()  # A collection would copy the shared pages in each fork.
    gc.enable()
    listener = socket.socket(fileno=int(descriptor))
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        client, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            _run_on_host(client)
            return
        client.close()


def _run_on_host(client: socket.socket) -> None:
    """Enter the client's namespaces, and run its module in a child, since only children enter a PID namespace."""
    request, files, _, _ = socket.recv_fds(client, REQUEST_BYTES, len(STREAMS) + len(NAMESPACES))
    argv, environment, cwd = json.loads(request)
    own = [Path(f"/proc/self/ns/{kind}").stat() for kind in NAMESPACES]
    for stream in STREAMS:
        os.dup2(files[stream], stream)
    for namespace, current in zip(files[len(STREAMS) :], own, strict=True):
        if not os.path.samestat(os.fstat(namespace), current):
            os.setns(namespace)
    for file in files:
        os.close(file)
    if child := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        with contextlib.suppress(OSError):
            client.send(str(code if code >= 0 else 128 - code).encode())
        os._exit(0)
    client.close()
    os.setsid()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = argv
    runpy.run_module(argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    sys.exit({"serve": _serve, "run": _request_fork}[sys.argv[1]](*sys.argv[2:]))
