"""The private parts of Triton: the driver that it asks for the target of a compilation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from triton.runtime import driver


@dataclass(frozen=True)
class CompilingDriver:
    """Stands in for the GPU's driver, so that kernels compile for `target` without running.

    Triton has no public way to fill its disk cache without asking for a stream. That creates a CUDA context, which
    would take several hundred megabytes from the workers.
    """

    target: Any

    def get_current_device(self) -> Any:
        """Return the key under which Triton remembers this process's binaries."""
        return self.target

    def get_current_stream(self, device: Any) -> int:
        """Return a placeholder, because nothing is launched."""
        return 0

    def get_current_target(self) -> Any:
        """Return the architecture to compile for."""
        return self.target


def compile_without_running(target: Any = None) -> None:
    """From now on, only compile this process's kernels, for a `GPUTarget` or else for the current GPU."""
    drivers: Any = driver
    drivers.set_active(CompilingDriver(target or drivers.active.get_current_target()))
