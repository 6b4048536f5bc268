"""Autotuning of run-wide options, such as the thread count and `torch.compile`, before the first step.

Each option is one file in `kinds/`. Codec kernels are tuned separately, in `codec.kernel_checks`.
"""
