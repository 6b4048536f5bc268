"""A rank can report a failed backward pass with NaN only while one of its gradients is unsent."""

import pytest
import torch
from torch import nn

from support.tensor_meter import TensorMeter
from trainingkit.sync.gradients.step_ddp import StepDDP, wrap_in_ddp


def run_out_of_memory(_gradient):
    raise torch.OutOfMemoryError("CUDA out of memory.")


def fail_in_backward(context, failing_layer):
    """Fail before a layer's gradient on all ranks. Layer 0 is frozen, and its output needs a gradient, as in LoRA."""
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)))
    model[0].requires_grad_(False)
    ddp = wrap_in_ddp(model, context.group, bucket_mb=1, kind=StepDDP)
    hidden = torch.ones(2, 4, requires_grad=True)
    for number, layer in enumerate(model):
        hidden = layer(hidden)
        if number == failing_layer:
            hidden.register_hook(run_out_of_memory)
    with pytest.raises(torch.OutOfMemoryError):
        ddp.backward(hidden.sum())
    if not ddp.can_send_nan:
        return None
    ddp.send_nan()
    return bool(model[1].weight.grad.isnan().all())


@pytest.mark.parametrize(("failing_layer", "has_sent_nan"), [(1, True), (0, None)])
def test_nan_is_sent_only_before_the_last_gradient(pool, failing_layer, has_sent_nan):
    assert pool.run(fail_in_backward, 2, failing_layer) == [has_sent_nan] * 2


def measure_sending_nan(context):
    model = nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in range(16)))
    ddp = wrap_in_ddp(model, context.group, bucket_mb=1, kind=StepDDP)
    with TensorMeter() as meter:
        ddp.send_nan()
    assert all(parameter.grad.isnan().all() for parameter in model.parameters())
    return meter.peak_bytes() / sum(parameter.nbytes for parameter in model.parameters())


def test_sending_nan_needs_no_second_copy_of_the_gradients(pool):
    """The rank has just run out of memory. The meter counts DDP's buckets, which are the first copy."""
    assert max(pool.run(measure_sending_nan, 2)) < 1.25
