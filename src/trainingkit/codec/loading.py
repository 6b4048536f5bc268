"""Compile the kernels of a run's codecs, or load cached ones in the background.

On several hosts, `codec.precompile` usually fills the compiler's disk cache before the kernels are needed. Any other
kernel is compiled at once, by one process at a time, so that the others find it in that cache. Loading cached CPU
kernels still takes about a second, mostly to import Numba, so a thread does that while training starts. A codec that is
used before the thread has finished waits on Numba's own locks.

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
LOCK_WAIT_S = 120.0
"""How long to wait for another process's compiler before compiling in this one too."""
CACHE_VARIABLES = ("NUMBA_CACHE_DIR", "TRITON_CACHE_DIR")
MOMENTS = "moments"
"""Names the kernels for normalization, where other kernels are named by their codec."""
PRECOMPILER = "precompiler"
"""The lock that `codec.precompile` holds until the kernels for a slow link are ready."""


def load_kernels(
    codecs: Sequence[Codec], *, moments: bool = False, tuner: Tuner | None = None, device: torch.device
) -> None:
    """Compile the kernels of these codecs for `device`, or start loading them if they are cached.

    Args:
        moments: Also prepare the kernels for normalization.
        tuner: Chooses among the CPU kernels by timing them, unless it has a cached choice.
    """
    names = [str(codec.spec) for codec in codecs]
    if moments:
        names.append(MOMENTS)
    markers = _markers(names, device)
    is_compiled = bool(markers) and all(map(os.path.exists, markers))
    is_timed = tuner is None or device.type != "cpu" or all(codec.use_cached_choice(tuner) for codec in codecs)
    if is_compiled and is_timed and _imports_numba(device):
        thread = threading.Thread(target=_load_quietly, args=(codecs, moments, device), name=THREAD_NAME)
        # A child that is forked in the middle of an import, such as a data loader's worker, would inherit its locks.
        os.register_at_fork(before=lambda: thread is threading.current_thread() or thread.join())
        thread.start()
        return
    # The process that gets the lock first measures, and it need not be the one whose output is shown.
    if tuner is not None and not is_timed:
        tuner.announce("codec kernels")
    for codec in codecs:
        with compiling(str(codec.spec), device):
            codec.warm(tuner, device)
    if moments:
        with compiling(MOMENTS, device):
            warm_moments(device)


def wait_for_kernels() -> None:
    """Wait until the kernels that `load_kernels` has begun to load in the background are ready."""
    for thread in threading.enumerate():
        if thread.name == THREAD_NAME:
            thread.join()


def wait_for_precompiler() -> None:
    """Wait until this host has the kernels for a slow link, if `codec.precompile` is compiling them."""
    with compiler_lock(PRECOMPILER):
        pass


@contextlib.contextmanager
def compiling(name: str, device: torch.device) -> Iterator[None]:
    """Hold the lock of a codec or of `MOMENTS`, and mark it as compiled on success."""
    with compiler_lock(name):
        yield
        mark_compiled(name, device)


def mark_compiled(name: str, device: torch.device) -> None:
    """Record that the kernels of a codec or of `MOMENTS` are in the compiler's cache. Write errors are ignored."""
    with contextlib.suppress(OSError):
        for marker in _markers([name], device):
            marker.touch()


@contextlib.contextmanager
def compiler_lock(name: str) -> Iterator[None]:
    """Hold one of this host's compile locks. If that fails or takes `LOCK_WAIT_S`, continue without it."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(RuntimeError, RunFolderError, OSError):
            folder = cache_folder("kernels")
            folder.mkdir(parents=True, exist_ok=True)
            stack.enter_context(hold(folder / f"{digest(name)}.lock", wait_s=LOCK_WAIT_S))
        yield


def digest(*values: object) -> str:
    """Return a file name that identifies `values`."""
    return hashlib.sha256(repr(values).encode()).hexdigest()[:24]


def _imports_numba(device: torch.device) -> bool:
    """Return whether using kernels on this device would be the first use of Numba in this process."""
    return device.type == "cpu" and "numba" not in sys.modules and NumbaKernel.missing() is None


def _load_quietly(codecs: Sequence[Codec], moments: bool, device: torch.device) -> None:
    try:
        import numba  # noqa: F401  Its modules import each other, so other threads must wait for the package as a whole.

        for codec in codecs:
            codec.warm(None, device)
        if moments:
            warm_moments(device)
    except Exception as error:  # The kernel's first use raises it again, on a thread that can report it.
        LOG.debug("Loading the kernels in the background failed: %s", error)


def _markers(names: Sequence[str], device: torch.device) -> list[Path]:
    """Return the paths of the files that mark these kernels as compiled, or `[]` if the user has no home folder."""
    try:
        folder = cache_folder("kernels")
    except RuntimeError:
        return []
    shared = [_describe_installation(device), *(os.environ.get(variable) for variable in CACHE_VARIABLES)]
    return [folder / digest(name, shared) for name in names]


@functools.cache
def _describe_installation(device: torch.device) -> str:
    return repr((__file__, describe_environment(device, ["trainingkit.kernels"])))
