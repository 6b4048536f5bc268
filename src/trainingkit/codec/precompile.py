"""Fill the disk cache of Numba or Triton in a process of its own, while a host connects, loads its model or trains.

A compilation during training would stop all hosts for as long as the slowest one needs. A thread would compete with the
training loop for the GIL. This process uses no GPU memory, because it never runs a GPU kernel. A worker that needs a
kernel sooner compiles it itself, or waits for this process if that has begun it at normal priority (`codec.loading`).
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch

from trainingkit.cluster.rank import OWN_LAUNCH
from trainingkit.cluster.worker_exit import die_with_parent
from trainingkit.codec import size
from trainingkit.codec.codec import Codec
from trainingkit.codec.loading import CACHE_VARIABLES, MOMENTS, PRECOMPILER, compiler_lock, digest, mark_compiled
from trainingkit.codec.spec import Spec, parse
from trainingkit.core.files import cache_folder
from trainingkit.core.logging import LOG
from trainingkit.kernels import moments, triton_support
from trainingkit.kernels.choice import probe_codec, probed_plan
from trainingkit.kernels.codec_kernels import TritonKernel
from trainingkit.tuning import describe_environment, gpu_driver_version

NO_PRECOMPILE_VARIABLE = "TRAININGKIT_NO_PRECOMPILE"
"""If this environment variable is set, each kernel is compiled only when a worker needs it."""
NUMBA, TRITON = "numba", "triton"
MODULE = "trainingkit.codec.precompile"
AUTOGROUP = Path("/proc/self/autogroup")
CPU = torch.device("cpu")


@contextlib.contextmanager
def precompiling(compiler: str, first: Sequence[str], later: Sequence[str] = ()) -> Iterator[None]:
    """Compile kernels in a child process, unless an earlier one has finished them. It ends with this context.

    Args:
        compiler: `NUMBA` or `TRITON`.
        first: Codec strings or `MOMENTS`, in the order in which a run needs them.
        later: Those that get only idle CPU time.
    """
    process = None
    if first and not os.environ.get(NO_PRECOMPILE_VARIABLE) and importlib.util.find_spec(compiler):
        try:
            process = _start_unless_done(compiler, first, later)
        except (OSError, RuntimeError) as error:
            LOG.debug("Kernels are compiled when they are needed, because of: %s", error)
    try:
        yield
    finally:
        if process is not None:
            process.kill()  # Both compilers replace their cache files atomically.
            process.wait()


def _start_unless_done(compiler: str, first: Sequence[str], later: Sequence[str]) -> subprocess.Popen[bytes] | None:
    marker = _done_marker(compiler, [*first, *later])
    if marker.exists():
        return None
    marker.parent.mkdir(parents=True, exist_ok=True)
    arguments = json.dumps([compiler, list(first), list(later), str(marker)])
    return subprocess.Popen(
        [sys.executable, "-P", "-m", MODULE, arguments],
        env=os.environ | {OWN_LAUNCH: str(os.getpid()), "OMP_NUM_THREADS": "1"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,  # A worker that needs the kernel reports the error.
        start_new_session=True,  # Ctrl-C is for the launcher.
    )


def _done_marker(compiler: str, names: Sequence[str]) -> Path:
    """Return the file that marks the work as done. It lies beside Numba's cache, which several users may share."""
    folder = cache_folder("kernels")
    installed = Path(__file__).parents[1] / "kernels" / "numba"
    if compiler == NUMBA and os.environ.get("NUMBA_CACHE_DIR"):
        folder = Path(os.environ["NUMBA_CACHE_DIR"]).absolute()
    elif compiler == NUMBA and os.access(installed, os.W_OK):
        folder = installed / "__pycache__"
    variables = [os.environ.get(name) for name in (*CACHE_VARIABLES, "CUDA_VISIBLE_DEVICES")]
    environment = describe_environment(CPU, ["trainingkit.kernels"])
    return folder / f"{digest(compiler, list(names), __file__, variables, environment, gpu_driver_version())}.done"


def compile_with_numba(name: str) -> None:
    """Compile the CPU kernels of a codec or of `MOMENTS` by running them once."""
    if name == MOMENTS:
        moments.warm(CPU)
    else:
        Codec(name, kernel=NUMBA).warm()
    mark_compiled(_canonical_name(name), CPU)


def compile_with_triton(name: str) -> None:
    """Compile the binaries that the self-check of a codec or of `MOMENTS` launches, after `compile_without_running`."""
    if name == MOMENTS:
        moments.probe_moments(moments.TritonMoments, "cpu")
        return
    spec = parse(name)
    _probe_with_triton(spec)
    if size.is_low_rank(spec):
        _probe_with_triton(size.factor_spec(spec))


def _probe_with_triton(spec: Spec) -> None:
    plan = probed_plan(size.runs(spec, size.granule(spec))[0].plan)
    if TritonKernel.supports(plan):
        probe_codec(plan, TritonKernel, "cpu")


def _canonical_name(name: str) -> str:
    """Return the spelling with which workers lock and look up these kernels."""
    return name if name == MOMENTS else str(parse(name))


def _use_only_idle_time() -> None:
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        if AUTOGROUP.exists():  # Linux first divides the CPU equally among sessions, whatever their priorities.
            AUTOGROUP.write_text("19", encoding="ascii")


def main(compiler: str, first: Sequence[str], later: Sequence[str], marker: str) -> None:
    """Compile the kernels, and create the file `marker`. See `precompiling`."""
    die_with_parent(signal.SIGKILL)
    compile_kernels = compile_with_numba
    with compiler_lock(PRECOMPILER):
        if compiler == TRITON:
            if triton_support.unavailable_reason():  # This also builds Triton's driver.
                return
            from trainingkit.compat.triton import compile_without_running

            compile_without_running()
            compile_kernels = compile_with_triton
        for name in first:
            with compiler_lock(_canonical_name(name)):
                compile_kernels(name)
    _use_only_idle_time()
    # A busy host now hardly runs this process, so it must hold no lock for which a worker would wait.
    for name in later:
        compile_kernels(name)
    Path(marker).touch()


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
