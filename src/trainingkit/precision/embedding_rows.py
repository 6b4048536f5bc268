"""Sum the gradients of a bf16 embedding's rows in fp32 on a CPU, as a GPU's kernel does.

PyTorch's CPU kernel rounds after each occurrence of a token, so a frequent token would lose much of its gradient.
"""

from __future__ import annotations

from torch import Tensor
from torch.nn.functional import embedding

from trainingkit.models.forward_wrappers import Forward


def look_up_distinct_rows(forward: Forward, tokens: Tensor) -> Tensor:
    """Wrap an embedding, so that it reads each token's row once. The row is then repeated in fp32."""
    if type(tokens) is not Tensor:  # Memory prediction has no values.
        return forward(tokens)
    distinct, positions = tokens.unique(return_inverse=True)
    rows = forward(distinct)
    return embedding(positions, rows.float()).to(rows.dtype)
