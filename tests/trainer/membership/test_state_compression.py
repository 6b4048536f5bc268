"""A joiner's copy of the state is compressed without changing a bit."""

import pytest
import torch

from trainingkit.trainer.checkpoint.backlog import tensor_bytes
from trainingkit.trainer.membership.donor import compress_exponents, restore_exponents


def test_all_bit_patterns_survive_in_a_transposed_tensor() -> None:
    bits = torch.randint(-(2**31), 2**31, (300, 70), generator=torch.Generator().manual_seed(0)).int().T
    assert bits.view(torch.float32).isnan().any()
    assert torch.equal(restore_exponents(compress_exponents(bits.view(torch.float32))).view(torch.int32), bits)


def test_weights_shrink_by_a_sixth() -> None:
    weights = 0.02 * torch.randn(256, 256, generator=torch.Generator().manual_seed(0))
    assert tensor_bytes(compress_exponents(weights)) < 0.85 * weights.nbytes


@pytest.mark.parametrize("tensor", [torch.tensor(3.0), torch.ones(0, 4), torch.ones(8192, dtype=torch.bfloat16)])
def test_small_and_other_tensors_are_sent_unchanged(tensor: torch.Tensor) -> None:
    assert restore_exponents(compress_exponents(tensor)) is tensor
