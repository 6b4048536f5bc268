"""Fill the tables that give each token its experts in the first layers of a new DeepSeek-V4."""

from __future__ import annotations

import torch
from torch import nn

from trainingkit.models.experts.layers import find_expert_layers


def draw_routing_tables(model: nn.Module) -> None:
    """Assign distinct random experts to each token. transformers starts the tables at zero, which uses one expert."""
    # Every rank must draw the same tables, whatever its own random state.
    generator = torch.Generator().manual_seed(0)
    for layer in find_expert_layers(model):
        if layer.routes_by_table:
            table = layer.router.get_buffer("tid2eid")
            tokens, top_k = table.shape
            experts = len(layer.router.get_parameter("weight"))
            scores = torch.rand(tokens, experts, generator=generator, device="cpu")
            table.copy_(scores.topk(top_k).indices)
