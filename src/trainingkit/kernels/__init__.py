"""The inner loops of codecs, second moments and 8-bit AdamW: a PyTorch reference, Numba for CPUs and Triton for CUDA.

`reference`, `numba` and `triton` have the same modules, and give bitwise equal results. They are imported lazily, and
"auto" picks the fastest one available. On a GPU, a kernel is used only after it has matched the reference on that
device (`self_check`).

`layers` and `int8_matmul` hold kernels for a model's passes on a CPU. Their references are the code that they replace.
"""

from trainingkit.kernels.choice import pick, usable_kernels, warm
from trainingkit.kernels.interface import KERNELS, Kernel, RowPlan, new_flag

__all__ = ["KERNELS", "Kernel", "RowPlan", "new_flag", "pick", "usable_kernels", "warm"]
