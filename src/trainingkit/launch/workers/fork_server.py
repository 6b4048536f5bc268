"""Start workers by forking a process that has already imported their modules.

The launcher needs torch and transformers for its checks. It imports them, and forks the server before it starts CUDA,
OpenMP or any thread, none of which survive a fork. The server imports the remaining modules while the checks run. Each
worker is then a fork of that idle process, also after a restart, and shares its memory pages.

A worker is adopted by the launcher (PR_SET_CHILD_SUBREAPER), so signals, exit codes and `die_with_parent` work as for
any child process. Wherever forking is unsafe or fails, workers start as new interpreters instead. See
docs/design/hosts.md.
"""

from __future__ import annotations

import atexit
import contextlib
import contextvars
import ctypes
import importlib
import io
import json
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import torch

from trainingkit.cluster.garbage_collection import freeze_imports
from trainingkit.cluster.rank import find_place
from trainingkit.compat.distributed import cuda_lost_in_fork, replace_worker_popen
from trainingkit.core.logging import LOG
from trainingkit.device import find_cuda

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe

NO_FORK_VARIABLE = "TRAININGKIT_NO_FORK"
"""If this environment variable is set, every worker starts as a new interpreter."""
PR_SET_NAME = 15
PR_SET_CHILD_SUBREAPER = 36
FORK_SAFE_THREADS = ("jemalloc_bg_thd",)
"""Importing pyarrow starts this thread, and its allocator handles forks."""
POLL_S = 0.01
WORKER_MODULE = "trainingkit.trainer.worker"
LAUNCHING_COMMANDS = ("train", "resume", "join")
TRANSFORMERS_MODULES = (
    "transformers.modeling_utils",
    "transformers.modeling_layers",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
)


class ForkedWorker:
    """A child process, with the part of the interface of `subprocess.Popen` that launchers use."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Return the exit code, the negated number of a fatal signal, or None while the process runs."""
        if self.returncode is None:
            try:
                ended, status = os.waitpid(self.pid, os.WNOHANG)
            except ChildProcessError:  # `reap_children` has killed and reaped it
                ended, status = self.pid, signal.SIGKILL
            if ended:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit code, or raise `subprocess.TimeoutExpired`."""
        began_s = time.monotonic()
        while (code := self.poll()) is None:
            if timeout is not None and time.monotonic() - began_s > timeout:
                raise subprocess.TimeoutExpired(f"worker {self.pid}", timeout)
            time.sleep(POLL_S)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)


class _Server(NamedTuple):
    """The launcher's handle on the server, which runs `main(*arguments)` of `module` in each fork."""

    process: ForkedWorker
    connection: Connection
    module: str

    def fork(self, arguments: Sequence[str], environment: Mapping[str, str]) -> ForkedWorker:
        """Start a worker. Raise EOFError or OSError if the server cannot."""
        _prctl(PR_SET_CHILD_SUBREAPER, 1)
        try:
            self.connection.send_bytes(json.dumps([list(arguments), dict(environment)]).encode())
            return ForkedWorker(int(self.connection.recv_bytes()))
        finally:
            _prctl(PR_SET_CHILD_SUBREAPER, 0)


_servers: list[_Server] = []
"""This process's server, if it has one."""


def preload_workers(recipe: Recipe | None = None, *, multi_host: bool = False) -> None:
    """Import the large libraries once for this process and its workers, and start the fork server if it may be needed.

    Call this before any thread or CUDA starts, so before resolving a Hub name or counting GPUs. A program that
    calls the commands as functions is never forked, because its state is unknown.

    Args:
        recipe: The recipe, which need not be resolved, or None if it is not known yet.
    """
    if not set(sys.argv[1:2]) & set(LAUNCHING_COMMANDS):
        return
    if recipe is None or recipe.model.get("kind") in ("hf", "llama"):
        import_without_cuda(TRANSFORMERS_MODULES)
    freeze_imports()
    may_use_gpus = bool(torch.version.cuda or torch.version.hip) and recipe is not None and recipe.run.device != "cpu"
    may_launch = recipe is None or recipe.workers > 1 or multi_host or may_use_gpus
    if may_launch and find_place().alone and "--dry-run" not in sys.argv:
        preload = ("peft",) if recipe is None or recipe.lora.rank else ()
        start_fork_server(WORKER_MODULE, preload=preload)


def start_fork_server(module: str, *, preload: Sequence[str] = ()) -> None:
    """Prepare to fork the workers that later launches start as `python -m MODULE ARGUMENTS`.

    Modules that this process also needs should be imported first, with `import_without_cuda`.

    Args:
        module: The worker's module. A forked worker calls its `main(*ARGUMENTS)`.
        preload: Modules that only the workers need. The server imports them in the background.
    """
    stop_fork_server()
    if not sys.platform.startswith("linux") or os.environ.get(NO_FORK_VARIABLE):
        return
    sys.stdout.flush()
    sys.stderr.flush()
    ours, theirs = Pipe()
    try:
        pid = os.fork()
    except OSError:
        return
    if pid == 0:
        ours.close()
        _exit_after(lambda: contextvars.Context().run(_serve_fork_requests, theirs, module, preload))
    theirs.close()
    _servers.append(_Server(ForkedWorker(pid), ours, module))
    atexit.register(stop_fork_server)
    if _has_other_threads():  # only now, because OpenBLAS stops its threads for a fork
        LOG.debug("Workers start as new interpreters, because this process already has threads")
        stop_fork_server()


def stop_fork_server() -> None:
    """Stop the fork server if it is running. The workers that it has forked keep running."""
    while _servers:
        server = _servers.pop()
        server.connection.close()
        server.process.send_signal(signal.SIGKILL)
        server.process.wait()


@contextlib.contextmanager
def forked_workers() -> Iterator[None]:
    """Make torchrun's subprocess handler start workers through the fork server, if that serves their command."""

    def popen(fallback: Callable[..., Any], args: Sequence[str], **options: Any) -> Any:
        arguments = args[2:] if args[1] == "-u" else args[1:]
        words = (args[0], "-u", *arguments)
        redirected = options.get("stdout") or options.get("stderr")
        if _servers and words[:4] == (sys.executable, "-u", "-m", _servers[0].module) and not redirected:
            try:
                return _servers[0].fork(words[4:], options["env"])
            except BaseException as error:
                stop_fork_server()  # after an interruption, its next answer would belong to this request
                if not isinstance(error, EOFError | OSError):
                    raise
        return fallback(args=args, **options)

    with replace_worker_popen(popen) if _servers else contextlib.nullcontext():
        yield


def _serve_fork_requests(connection: Connection, module: str, preload: Sequence[str]) -> None:
    """Fork a worker for each request, until the launcher closes the connection or dies."""
    os.setsid()  # Ctrl-C is for the launcher
    _prctl(PR_SET_NAME, b"tk-fork-server")
    import_without_cuda([*preload, module])
    if module not in sys.modules or not _fork_can_use_cuda():
        return
    while True:
        try:
            arguments, environment = json.loads(connection.recv_bytes())
        except EOFError, OSError:
            return
        pid = _fork_orphan()
        if pid == 0:
            connection.close()
            _become_worker(environment)
            sys.argv = [module, *arguments]
            sys.modules[module].main(*arguments)
            return
        connection.send_bytes(str(pid).encode())


def _fork_orphan() -> int:
    """Fork twice, so that the launcher adopts the grandchild. Return its PID after adoption, or 0 in the grandchild."""
    reader, writer = os.pipe()
    if middle := os.fork():
        os.close(writer)
        os.waitpid(middle, 0)
        with open(reader, "rb") as pipe:
            return int(pipe.read())
    middle = os.getpid()
    if os.fork():
        os._exit(0)
    os.setsid()
    while os.getppid() == middle:
        time.sleep(POLL_S)
    os.write(writer, str(os.getpid()).encode())
    os.close(reader)
    os.close(writer)
    return 0


def _become_worker(environment: Mapping[str, str]) -> None:
    """Set up a forked worker as if it had been started by `python -u -m` with this `environment`."""
    os.environ.clear()
    os.environ.update(environment)
    _prctl(PR_SET_NAME, f"tk-worker-{environment.get('LOCAL_RANK', 0)}".encode())
    if not sys.flags.safe_path:
        sys.path.insert(0, str(Path.cwd()))
    importlib.invalidate_caches()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True)
    threads = environment.get("OMP_NUM_THREADS", "")
    if threads.isdecimal() and int(threads):
        torch.set_num_threads(int(threads))


def import_without_cuda(modules: Sequence[str]) -> None:
    """Import modules without initializing the CUDA driver."""
    with without_cuda_driver():
        for module in modules:
            with contextlib.suppress(Exception):  # whoever needs the module reports the error
                importlib.import_module(module)


@contextlib.contextmanager
def without_cuda_driver() -> Iterator[None]:
    """Make `torch.cuda.is_available` ask NVML instead of initializing the CUDA driver."""
    name = "PYTORCH_NVML_BASED_CUDA_CHECK"
    before = os.environ.get(name)
    os.environ[name] = "1"
    try:
        yield
    finally:
        del os.environ[name]
        if before is not None:
            os.environ[name] = before


def _fork_can_use_cuda() -> bool:
    """Check in a temporary fork that no import has initialized the CUDA driver. True if there is no GPU."""

    def has_lost_gpus() -> bool:
        if cuda_lost_in_fork():
            return True
        cuda = find_cuda()
        return cuda.count < cuda.seen

    pid = os.fork()
    if pid == 0:
        _exit_after(lambda: os._exit(int(has_lost_gpus())))
    _, status = os.waitpid(pid, 0)
    return status == 0


def _has_other_threads() -> bool:
    names = []
    for task in Path("/proc/self/task").glob("*/comm"):
        with contextlib.suppress(OSError):  # the thread has ended
            names.append(task.read_text(encoding="utf-8", errors="replace").strip())
    return sum(name not in FORK_SAFE_THREADS for name in names) != 1


def _exit_after(work: Callable[[], object]) -> NoReturn:
    """Run `work` and exit, so that a fork never returns into the launcher's code or runs its exit handlers."""
    code = 1
    try:
        work()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _prctl(option: int, value: int | bytes) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0):
        raise OSError(ctypes.get_errno(), f"prctl({option}) failed")
