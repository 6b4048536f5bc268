"""Make a forked process behave like a newly started Python command.

It gets its own arguments, environment, working directory, path, output and session. It does not rerun imports, read
OMP_NUM_THREADS or draw a hash seed, so tests of those need `fresh=True`. A `sitecustomize.py` on its PYTHONPATH runs
after the preloaded imports, so it must replace a function in each module that has imported it by name.

It exits right after the exit handlers, because interpreter shutdown can abort the process if a thread is in native
code (see `trainingkit.cluster.worker_exit`).
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import faulthandler
import importlib
import multiprocessing.process
import os
import random
import runpy
import signal
import sys
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

ROOM = "RANKS_ROOM"
"""A variable of the zygote's environment that only takes up room, for `_show`."""
_KINDS = ("-m", "-c")


@dataclass(frozen=True)
class Command:
    """A Python command line, with its working directory and environment.

    Args:
        words: what follows the interpreter: `-m MODULE`, `-c CODE` or `SCRIPT`, then its arguments.
        starts_others: it may start such commands itself, as the command line does with its workers.
    """

    words: tuple[str, ...]
    folder: str
    environment: Mapping[str, str]
    starts_others: bool = False


def parse_command(words: Sequence[str], folder: str, environment: Mapping[str, str]) -> Command | None:
    """Parse an argument list. Return None for another executable or unsupported interpreter options."""
    if words[0] != sys.executable:
        return None
    rest = [str(word) for word in words[1:]]
    if rest[:1] == ["-u"]:  # the output of all these commands is unbuffered
        rest = rest[1:]
    if rest[:2] == ["-P", "-m"] and rest[2].endswith("worker"):  # A script's worker sets the path to the script's.
        rest = rest[1:]
    if not rest or (rest[0].startswith("-") and rest[0] not in _KINDS):
        return None
    return Command(tuple(rest), folder, environment)


def start_session(descriptors: Sequence[int]) -> None:
    """Start a new session, and use these files as stdin, stdout and stderr."""
    os.setsid()
    for target, descriptor in enumerate(descriptors):
        os.dup2(descriptor, target)
    os.closerange(3, max(descriptors) + 1)


def run_and_exit(command: Command) -> NoReturn:
    """Run the command, and end this process as the interpreter would after it."""
    code = 1
    try:
        _run(command)
        code = 0
    except SystemExit as left:
        code = left.code if isinstance(left.code, int) else int(left.code is not None)
        if isinstance(left.code, str):
            sys.stderr.write(f"{left.code}\n")
    except KeyboardInterrupt:
        sys.excepthook(*sys.exc_info())
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        threading._shutdown()  # pyright: ignore[reportAttributeAccessIssue] - waits for threads that are no daemons
        atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        os._exit(code & 0xFF)


def _run(command: Command) -> None:
    """Run the command in this forked process, with the environment and `sys.path` of a new interpreter."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    before = len(os.environ.get("PYTHONPATH", "").split(os.pathsep))
    installed = sys.path[1 + before :]
    os.environ.clear()
    os.environ.update(command.environment)
    os.chdir(command.folder)
    multiprocessing.process.ORIGINAL_DIR = str(Path.cwd())  # A DataLoader's workers look for the script there.
    _show([sys.executable, *command.words], command.environment)
    if os.environ.get("PYTHONFAULTHANDLER"):
        faulthandler.enable()
    if folder := os.environ.get("RANKS_FAILPOINTS"):
        from ranks.failpoints import Failpoints
        from trainingkit.core.failpoints import add_handler

        add_handler(Failpoints(Path(folder)).handle)
    importlib.invalidate_caches()
    random.seed()
    kind, *rest = command.words
    named = [entry for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    sys.path[:] = ["", *named, *installed]
    if any(Path(entry, "sitecustomize.py").is_file() for entry in named):
        sys.modules.pop("sitecustomize", None)  # The zygote may have imported another one, such as Debian's.
        importlib.import_module("sitecustomize")
    if kind == "-m":
        sys.path[0] = str(Path.cwd())
        sys.argv = rest
        sys.modules.pop(rest[0], None)
        runpy._run_module_as_main(rest[0])  # pyright: ignore[reportAttributeAccessIssue] - what `python -m` calls
    elif kind == "-c":
        sys.argv = ["-c", *rest[1:]]
        exec(compile(rest[0], "<string>", "exec", dont_inherit=True), sys.modules["__main__"].__dict__)
    else:
        sys.path[0] = str(Path(kind).resolve().parent)
        sys.argv = [kind, *rest]
        runpy.run_path(kind, run_name="__main__")


def _show(words: Sequence[str], environment: Mapping[str, str]) -> None:
    """Overwrite /proc/PID/cmdline and environ, truncating the new values to the available space."""
    places = Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:49]
    first, first_end, second, second_end = map(int, places)
    _write(first, first_end, words)
    _write(second, second_end, [f"{name}={value}" for name, value in environment.items()])


def _write(start: int, end: int, items: Sequence[str]) -> None:
    """Overwrite the memory from address `start` to `end` with NUL-terminated strings."""
    text = b"".join(os.fsencode(item) + b"\0" for item in items)[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)
