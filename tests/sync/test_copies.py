"""A compressed model can be copied and saved whole, as one in plain DDP: the copy has no synchroniser."""

from __future__ import annotations

import copy
import io

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit
from ranks import Context, Pool


def copy_output_errors(context: Context) -> list[float]:
    """Return how far the outputs of a deep copy and a pickled copy are from the compressed model's."""
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(64, 128))
    trainingkit.compress(model, "all|int4(block=64)")
    model(torch.ones(2, 64)).sum().backward()
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    copies = [copy.deepcopy(model), torch.load(file, weights_only=False)]
    return [float((each(torch.ones(2, 64)) - model(torch.ones(2, 64))).abs().max()) for each in copies]


def test_a_compressed_model_is_copied_and_saved(pool: Pool) -> None:
    assert pool.run(copy_output_errors, 2) == [[0.0, 0.0]] * 2
