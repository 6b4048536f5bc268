"""The backward pass of a 4-bit layer dequantizes straight to the gradient's dtype."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from trainingkit.models.quantization import QuantizedLinear

SHAPE = (192, 64)


class WeightDtypes(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.seen = set()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and result.shape == SHAPE:
            self.seen.add(result.dtype)
        return result


@pytest.mark.parametrize("is_fused", [False, True])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
def test_4bit_backward_makes_no_wider_copy_of_the_weight(dtype, is_fused):
    layer = QuantizedLinear(torch.nn.Linear(*SHAPE[::-1], bias=False), "nf4", torch.device("cpu"))
    x, gradient = torch.randn(5, SHAPE[1], dtype=dtype, requires_grad=True), torch.randn(5, SHAPE[0], dtype=dtype)
    output = layer(x)
    with WeightDtypes() as dtypes:
        found = layer.packed_matmul().backward(gradient) if is_fused else torch.autograd.grad(output, x, gradient)[0]
    assert dtypes.seen == {dtype} and layer.dequantize().dtype == torch.float32
    torch.testing.assert_close(found, gradient @ layer.dequantize().to(dtype))
