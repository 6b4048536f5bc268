"""Compile the kernels of a run's codecs, or load cached ones in the background.

Kernels that this host has never compiled are compiled at once, by one process at a time, so that the others find them
in the compiler's disk cache. Loading cached CPU kernels still takes about a second, mostly to import Numba, so a thread
does that while training starts. A codec that is used before the thread has finished waits on Numba's own locks.

Asking Numba what it has cached would need that import, so an empty marker file records each compiled codec. If Numba's
cache has been deleted since, the thread compiles the kernels again, and the first step waits for it.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch

from trainingkit.codec.codec import Codec
from trainingkit.core.errors import RunFolderError
from trainingkit.core.files import cache_folder
from trainingkit.core.folderlock import hold
from trainingkit.core.logging import LOG
from trainingkit.kernels.codec_kernels import NumbaKernel
from trainingkit.kernels.moments import warm as warm_moments
from trainingkit.tuning import Tuner, describe_environment

THREAD_NAME = "tk-load-kernels"
AUTOGROUP = Path("/proc/self/autogroup")
LOCK_WAIT_S = 120.0
"""How long to wait for another process's compiler before compiling in this one too."""
CACHE_VARIABLES = ("NUMBA_CACHE_DIR", "TRITON_CACHE_DIR")
PRECOMPILED_CODECS = ("all|int8(block=64)", "all|int4(block=64)", "all|bf16")
"""What "auto" usually sends on a slow link."""


def load_kernels(
    codecs: Sequence[Codec], *, moments: bool = False, tuner: Tuner | None = None, device: torch.device
) -> None:
    """Compile the kernels of these codecs for `device`, or start loading them if they are cached.

    Args:
        moments: Also prepare the kernels for normalization.
        tuner: Chooses among the CPU kernels by timing them, unless it has a cached choice.
    """

    def warm(tuner: Tuner | None) -> None:
        for codec in codecs:
            codec.warm(tuner, device)
        if moments:
            warm_moments(device)

    markers = _markers([str(codec.spec) for codec in codecs] + ["moments"] * moments, device)
    if not markers or not all(map(os.path.exists, markers)):
        # The process that gets the lock first measures, and it need not be the one whose output is shown.
        if tuner is not None and device.type == "cpu" and not all(codec.use_cached_choice(tuner) for codec in codecs):
            tuner.announce("codec kernels")
        with _compiler_lock(markers):
            warm(tuner)
    elif _imports_numba(device) and (tuner is None or all(codec.use_cached_choice(tuner) for codec in codecs)):
        thread = threading.Thread(target=_load_quietly, args=(functools.partial(warm, None),), name=THREAD_NAME)
        # A child that is forked in the middle of an import, such as a data loader's worker, would inherit its locks.
        os.register_at_fork(before=lambda: thread is threading.current_thread() or thread.join())
        thread.start()
    else:
        warm(tuner)


def has_cached_kernels() -> bool:
    """Return whether Numba's usual cache folder holds a codec. This does not import Numba."""
    folder = Path(os.environ.get("NUMBA_CACHE_DIR") or Path(__file__).parents[1] / "kernels" / "numba")
    return any(folder.glob("*/selections.encode_*.nbi"))


def compile_when_idle() -> None:
    """Compile `PRECOMPILED_CODECS` into the disk cache, using only idle CPU time. Call this in a process of its own."""
    with contextlib.suppress(Exception):  # A worker that needs the kernel reports the error.
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        if AUTOGROUP.exists():  # Linux first divides the CPU equally among sessions, whatever their priorities.
            os.setsid()
            AUTOGROUP.write_text("19", encoding="ascii")
        torch.set_num_threads(1)
        for name in PRECOMPILED_CODECS:
            Codec(name, kernel="numba").warm()


def _imports_numba(device: torch.device) -> bool:
    """Return whether using kernels on this device would be the first use of Numba in this process."""
    return device.type == "cpu" and "numba" not in sys.modules and NumbaKernel.missing() is None


def _load_quietly(warm: functools.partial[None]) -> None:
    try:
        import numba  # noqa: F401  Its modules import each other, so other threads must wait for the package as a whole.

        warm()
    except Exception as error:  # The kernel's first use raises it again, on a thread that can report it.
        LOG.debug("Loading the kernels in the background failed: %s", error)


def _markers(names: Sequence[str], device: torch.device) -> list[Path]:
    """Return the paths of the files that mark these kernels as compiled, or `[]` if the user has no home folder."""
    try:
        folder = cache_folder("kernels")
    except RuntimeError:
        return []
    shared = [_describe_installation(device), *(os.environ.get(variable) for variable in CACHE_VARIABLES)]
    return [folder / hashlib.sha256(repr((name, shared)).encode()).hexdigest()[:24] for name in names]


@functools.cache
def _describe_installation(device: torch.device) -> str:
    return repr((__file__, describe_environment(device, ["trainingkit.kernels"])))


@contextlib.contextmanager
def _compiler_lock(markers: Sequence[Path]) -> Iterator[None]:
    """Hold this host's compile lock, and create the marker files on success. Lock and write errors are ignored."""
    with contextlib.ExitStack() as stack:
        if markers:
            with contextlib.suppress(RunFolderError, OSError):
                markers[0].parent.mkdir(parents=True, exist_ok=True)
                stack.enter_context(hold(markers[0].with_name("compile.lock"), wait_s=LOCK_WAIT_S))
        yield
        with contextlib.suppress(OSError):
            for marker in markers:
                marker.touch()
