"""Compare GPU kernels with the CPU reference on the user's own device, before their first use.

Replicas stay equal only if all of them compute the same bits, which depends on the GPU, its driver and the compiler.
A check runs once per process and device, and synchronizes with that device.

A kernel that cannot be used causes a warning, which a script sees through `logging`. The trainer sends its log to a
file, so it collects the warnings with `take_notices` and prints them itself.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG

if TYPE_CHECKING:
    from torch import Tensor


_lock = threading.Lock()
_seen: set[str] = set()
_pending: list[str] = []

REFERENCE = "torch"
PROBED_ELEMENTS = 4 * 1024 + 80
"""An odd number of tiles and a partial block. Like most parameter sizes it is a multiple of 16, for which Triton
compiles a separate variant."""


@dataclass(frozen=True)
class KernelCheck:
    """The result of comparing one kernel with the reference.

    Attributes:
        name: The operation, for example "8-bit AdamW".
        kernel: The implementation, for example "triton".
        status: "failed" after a mismatch or an exception, and "unavailable" if the kernel cannot be started.
        detail: The reason for a status other than "ok".
    """

    name: str
    kernel: str
    status: Literal["ok", "failed", "unavailable"]
    detail: str = ""


class SelfCheck[K]:
    """Checks the implementations of one operation on one device, and remembers the results.

    Args:
        name: What messages call the operation.
        kernels: The implementations by name, fastest first. `REFERENCE` on the CPU gives the expected results.
        probe: Runs a kernel on fixed inputs on the given device, and returns its outputs by name.
    """

    def __init__(
        self, name: str, kernels: Mapping[str, K], probe: Callable[[K, str], Mapping[str, Tensor]], device: str
    ) -> None:
        self._name = name
        self._kernels = kernels
        self._probe = probe
        self._device = device
        self._results: dict[str, KernelCheck] = {}

    def result(self, kernel: str) -> KernelCheck:
        """Check the named kernel."""
        if kernel not in self._results:
            self._results[kernel] = self._compare_with_reference(kernel)
        return self._results[kernel]

    def results(self) -> list[KernelCheck]:
        """Check all kernels."""
        return [self.result(kernel) for kernel in self._kernels]

    @functools.cached_property
    def fastest(self) -> K | None:
        """The fastest kernel that matches the reference, or None. A warning is logged for each one skipped."""
        for name, kernel in self._kernels.items():
            result = self.result(name)
            if result.status == "ok":
                return kernel
            if result.status == "failed":
                warn_once(f"The {name} kernel for {self._name} is disabled on {self._device}: {result.detail}.")
            else:
                warn_once(
                    f"Using slower PyTorch operations on the GPU, with the same results, because {result.detail}. "
                    f"Fused kernels need a C compiler, Python's headers and: pip install {name}"
                )
        return None

    def require(self) -> K:
        """Return the fastest kernel that matches the reference implementation.

        Raises:
            ConfigError: If no kernel passes.
        """
        if self.fastest is None:
            raise ConfigError(
                f"No kernel for {self._name} matches the reference implementation on {self._device}.",
                field="sync.codec",
                found="; ".join(f"{result.kernel}: {result.detail}" for result in self.results()),
                expected="the same bits as on the CPU",
                next_step='Set sync.residuals = "host" to compress on the CPU, and update the GPU driver and PyTorch.',
            )
        return self.fastest

    def _compare_with_reference(self, name: str) -> KernelCheck:
        import torch

        kernel: Any = self._kernels[name]
        if reason := kernel.missing():
            return KernelCheck(self._name, name, "unavailable", reason)
        expected = self._run_probe(self._kernels[REFERENCE], "cpu")
        try:
            actual = self._run_probe(kernel, self._device)
        except torch.OutOfMemoryError:
            raise  # This says nothing about the kernel.
        except Exception as error:
            return KernelCheck(self._name, name, "failed", f"it failed to compile or run ({describe_error(error)})")
        if wrong := [output for output in expected if not torch.equal(actual[output], expected[output])]:
            return KernelCheck(self._name, name, "failed", f"it differs from the reference in: {', '.join(wrong)}")
        return KernelCheck(self._name, name, "ok")

    def _run_probe(self, kernel: K, device: str) -> dict[str, Tensor]:
        import torch

        outputs = self._probe(kernel, device)
        return {name: value.cpu().contiguous().view(-1).view(torch.uint8) for name, value in outputs.items()}


def warn_once(text: str) -> None:
    """Log a warning and queue it for the console, unless this process has already done so."""
    with _lock:
        if text in _seen:
            return
        _seen.add(text)
        _pending.append(text)
    LOG.warning("%s", text)


def take_notices() -> list[str]:
    """Return the warnings issued since the last call."""
    if not _pending:  # the trainer asks at every step
        return []
    with _lock:
        taken = _pending.copy()
        _pending.clear()
    return taken


def sample_gradient(count: int, seed: int, device: str) -> Tensor:
    """Generate fp32 values over seven orders of magnitude, with zeros and ties.

    Subnormals are excluded, because the reference's results for them vary with `torch.set_flush_denormal`.
    """
    import numpy as np
    import torch

    values = np.random.default_rng(seed).standard_normal(count) * np.logspace(-6, 1, count)
    values[96::97] = 0.0
    values[64:192] = 0.0
    values[256:768:2] = 0.5
    return torch.from_numpy(values.astype(np.float32)).to(device)


def device_name(device: object) -> str:
    """Return a device as a string, with the index of the current GPU for a bare "cuda"."""
    if str(device) != "cuda":
        return str(device)
    import torch

    return f"cuda:{torch.cuda.current_device()}"


def describe_error(error: Exception) -> str:
    """Summarize an exception by its last line, because compiler errors begin with a listing of the source."""
    last_line = str(error).strip().rpartition("\n")[2]
    return f"{type(error).__name__}: {last_line:.200}"
