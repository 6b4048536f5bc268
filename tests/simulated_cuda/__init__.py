"""A simulated CUDA device, on which `pytest -m gpu` runs where there is no GPU.

It rejects mixed devices, reports hazards regardless of timing, and traces synchronizations and transfers.
See docs/design/testing.md for its use and its limits.

    plugin.py, build.py       compile the library and apply the `gpu` mark
    cuda_symbols.py           let the library take the place of a CUDA build's own
    startup/, activation.py   install the device in each process when it imports torch
    compiler.py               what torch.compile does in place of generating GPU code
    faults.py                 WSL2's driver and broken peer-to-peer transfers
    native/                   streams, allocators, kernels, collectives and hazard detection
"""

from simulated_cuda.hazards import take_hazards
from simulated_cuda.library import is_active, kernel_argument
from simulated_cuda.tracing import Record, Trace, mark, trace

__all__ = ["Record", "Trace", "is_active", "kernel_argument", "mark", "take_hazards", "trace"]
