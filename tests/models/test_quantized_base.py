"""4-bit layers compute with the nearest NF4 value of each weight."""

import copy

import pytest
import torch
from torch import nn
from transformers import Conv1D

from trainingkit.models.quantization import import_bitsandbytes, quantizable_layers, quantize_layers, round_to_4bit


@pytest.mark.parametrize(("width", "transposed"), [(128, False), (192, True)])
def test_outputs_and_gradients_match_the_dequantized_weight(width, transposed):
    levels = import_bitsandbytes().functional.get_4bit_type("nf4", device="cpu")
    blocks = levels[torch.randint(16, (width, 64))]
    blocks[:, 0] = 1.0  # Each block's largest magnitude is its scale.
    noise = 0.02 * torch.rand(width, 64) * (blocks.abs() < 1)
    scales = torch.rand(width, 1) + 0.1
    rounded, weight = ((each * scales).view(64, width) for each in (blocks, blocks + noise))
    model = nn.Sequential(Conv1D(64, width) if transposed else nn.Linear(width, 64)).requires_grad_(False)
    model[0].weight.copy_(weight.T if transposed else weight)
    x = torch.randn(3, width)
    expected = x @ rounded.T + model[0].bias

    exported = copy.deepcopy(model)
    round_to_4bit(exported, "nf4")
    torch.testing.assert_close(exported(x), expected, rtol=0, atol=1e-3)

    quantize_layers(model, quantizable_layers(model), "nf4", torch.device("cpu"))
    assert model[0].weight.nbytes == weight.numel() // 2
    x.requires_grad_()
    output = model(x)
    output.sum().backward()
    torch.testing.assert_close((output, x.grad[0]), (expected, rounded.sum(0)), rtol=0, atol=1e-3)
    with torch.autocast("cpu", torch.bfloat16):
        assert model(x).dtype == torch.bfloat16


def test_quantization_skips_trainable_layers_and_widths_not_divisible_by_block_size():
    model = nn.Sequential(nn.Linear(64, 96), nn.Linear(96, 64), Conv1D(96, 64), Conv1D(64, 96)).requires_grad_(False)
    assert quantizable_layers(model.append(nn.Linear(64, 64))) == ["0", "2"]
