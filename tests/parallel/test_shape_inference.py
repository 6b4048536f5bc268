"""The extra pass in which PyTorch infers a pipeline's shapes affects neither dropout nor buffers."""

import pytest
import torch

from parallel.one_process import ROWS, find_loss
from parallel.tiny_models import MODELS, batch
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit_lab.parallelize import parallelize


def same_batch_twice(context, schedule):
    """Run a pipeline twice on one batch and seed. Return the losses and BatchNorm's batch counts."""
    torch.manual_seed(0)
    model = MODELS["plain"]()
    for block in model.blocks:
        block.extend([torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.5)])
    mesh, samples = Mesh(Degrees(pipeline=2), "cpu"), batch("plain", ROWS)
    module = parallelize(
        model,
        mesh,
        loss=find_loss,
        weigh=lambda piece: len(piece["labels"]),
        sample=samples,
        schedule=schedule,
        micro_batches=4,
    ).module
    losses = []
    for _ in range(2):
        torch.manual_seed(1)
        loss = module(**samples)
        loss.backward()
        losses.append(loss.item())
    return losses, {int(buffer) for name, buffer in module.named_buffers() if name.endswith("num_batches_tracked")}


@pytest.mark.parametrize("schedule", ["1f1b", "interleaved"])
def test_pipeline_shape_inference_does_not_affect_the_first_batch(pool, schedule):
    for (first, second), micro_batches_seen in pool.run(same_batch_twice, 2, schedule):
        assert first == second > 0
        assert micro_batches_seen == {8}
