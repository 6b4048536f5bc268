"""A bf16 embedding keeps the gradient of a frequent token."""

import torch
from torch import nn

from trainingkit.precision.embedding_rows import look_up_distinct_rows


def test_a_frequent_token_gets_the_rounded_sum_of_its_gradients():
    torch.manual_seed(0)
    layer = nn.Embedding(5, 8, padding_idx=3, dtype=torch.bfloat16)
    tokens = torch.randint(4, (4, 4096))
    upstream = torch.rand(4, 4096, 8).bfloat16()
    expected = torch.zeros(5, 8, dtype=torch.float64).index_add_(0, tokens.flatten(), upstream.flatten(0, 1).double())
    expected[3] = 0

    output = look_up_distinct_rows(layer, tokens)
    output.backward(upstream)

    assert torch.equal(output, layer(tokens))
    torch.testing.assert_close(layer.weight.grad.double(), expected, rtol=2**-8, atol=0)
