"""A bf16 embedding keeps the gradient of a frequent token."""

import torch
from torch import nn

import trainingkit as tk
from trainingkit.precision.embedding_rows import sum_embedding_gradients_in_fp32


def test_a_frequent_token_gets_the_rounded_sum_of_its_gradients():
    torch.manual_seed(0)
    layer = nn.Embedding(5, 8, padding_idx=3, dtype=torch.bfloat16)
    tokens = torch.randint(4, (4, 4096))
    upstream = torch.rand(4, 4096, 8).bfloat16()
    expected = torch.zeros(5, 8, dtype=torch.float64).index_add_(0, tokens.flatten(), upstream.flatten(0, 1).double())
    expected[3] = 0
    plain = layer(tokens)

    sum_embedding_gradients_in_fp32(layer)
    output = layer(tokens)
    output.backward(upstream)

    assert torch.equal(output, plain)
    assert layer.weight.grad is not None
    torch.testing.assert_close(layer.weight.grad.double(), expected, rtol=2**-8, atol=0)


def test_bf16_weights_keep_the_gradient_of_a_frequent_token(tmp_path):
    model = nn.Embedding(2, 8)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    config = {"run": {"folder": str(tmp_path / "run"), "tune": False, "device": "cpu"}}
    config["precision"] = {"weights": "bf16", "compute": "bf16"}

    with tk.attach(model, optimizer, config) as kit:
        kit.step(lambda called, tokens: called(tokens).float().mean(), torch.zeros(4096, dtype=torch.long))

    assert model.weight.dtype == torch.bfloat16
    assert model.weight.tolist() == [[-1 / 8] * 8, [0] * 8]
