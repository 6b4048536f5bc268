"""A model that was saved whole while its layers were fused still computes."""

import pickle
from functools import partial

import torch

from trainingkit.models import fused
from trainingkit.models.forward_wrappers import Slot, wrap_forward


def test_a_fused_layer_that_was_pickled_with_a_kernel_version_runs() -> None:
    layer, x = torch.nn.Linear(8, 8), torch.randn(2, 8)
    expected = layer(x)
    wrap_forward(layer, Slot.FUSED_KERNEL, partial(partial(fused._lora_forward, fused_version=5), layer, False))
    output = pickle.loads(pickle.dumps(layer))(x)
    assert output.grad_fn.name() == "_FusedLinearBackward"
    torch.testing.assert_close(output, expected)
