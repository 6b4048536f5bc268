"""Sum the gradients of a bf16 embedding's rows in fp32 on a CPU, as a GPU's kernel does.

PyTorch's CPU kernel rounds after each occurrence of a token, so a frequent token would lose much of its gradient.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import embedding

from trainingkit.models.forward_wrappers import Forward, Slot, wrap_forward
from trainingkit.models.parameters import is_plain_embedding


def sum_embedding_gradients_in_fp32(model: nn.Module) -> None:
    """Make the trainable embeddings in `model`, which may itself be one, read each token's row once."""
    for module in model.modules():
        if not isinstance(module, nn.Embedding) or not is_plain_embedding(module):
            continue
        # Scaling by frequency needs to see every occurrence.
        if module.weight.requires_grad and not module.scale_grad_by_freq:
            wrap_forward(module, Slot.DISTINCT_ROWS, _look_up_distinct_rows)


def _look_up_distinct_rows(forward: Forward, /, *args: Tensor, **kwargs: Tensor) -> Tensor:
    """Look up each token's row once, and repeat it in fp32."""
    (tokens,) = (*args, *kwargs.values())
    # Memory prediction has no values, and a shape that depends on them would break a compiled graph.
    if type(tokens) is not Tensor or torch.compiler.is_compiling():
        return forward(tokens)
    distinct, positions = tokens.unique(return_inverse=True)
    rows = forward(distinct)
    return embedding(positions, rows.float()).to(rows.dtype)
