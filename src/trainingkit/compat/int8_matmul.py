"""PyTorch's undocumented int8 matmuls: oneDNN's on CPUs and cuBLASLt's on GPUs.

`torch._int_mm` also runs on CPUs, but without VNNI it is 20 times slower than fp32.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

WEIGHT_LEVELS = {"cpu": 63, "cuda": 127}
"""The largest weight code. Without VNNI, pairs of products are summed in 16 bits, where 2 * 255 * 127 saturates."""
INPUT_DTYPES = {"cpu": torch.uint8, "cuda": torch.int8}
"""The dtype of the input's codes. In uint8, 128 stands for zero."""
_GPU_ROWS, _GPU_COLUMNS = 32, 8
"""cuBLASLt needs an output whose sides are multiples of these."""
_onednn: Any = torch.ops.onednn


class PackedInt8:
    """A matrix of int8 codes [out, in] with a scale per row, in the layout of its device's kernel."""

    def __init__(self, codes: Tensor, scales: Tensor) -> None:
        self._scales = scales.flatten()
        self._zero_point = torch.zeros(1, dtype=torch.int64, device="cpu")
        if codes.device.type == "cpu":
            self._codes = _onednn.qlinear_prepack(codes, None)
        else:
            self._codes = pad(codes, (0, 0, 0, -len(codes) % _GPU_COLUMNS)).t()

    def multiply(self, codes: Tensor, scales: Tensor) -> Tensor:
        """Return the fp32 product [tokens, out] of codes [tokens, in] with their scales and the transposed matrix."""
        if codes.device.type == "cpu":
            weight = self._codes, self._scales, self._zero_point
            product = _onednn.qlinear_pointwise(codes, 1.0, 128, *weight, None, 1.0, 0, torch.float32, "none", [], "")
            return product.mul_(scales)
        sums = torch._int_mm(pad(codes, (0, 0, 0, -len(codes) % _GPU_ROWS)), self._codes)  # pyright: ignore[reportPrivateImportUsage]
        return (sums[: len(codes), : len(self._scales)] * self._scales).mul_(scales)
