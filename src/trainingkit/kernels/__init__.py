"""Implementations of the codec's inner loops: a PyTorch reference, Numba for CPUs and Triton for CUDA.

All give bitwise equal results, and "auto" picks the fastest one available. They are imported lazily. On a GPU,
a kernel is used only after it has matched the reference on that device (`self_check`).
"""

from trainingkit.kernels.choice import KERNELS, Kernel, able, pick, warm
from trainingkit.kernels.interface import RowPlan, new_flag

__all__ = ["KERNELS", "Kernel", "RowPlan", "able", "new_flag", "pick", "warm"]
