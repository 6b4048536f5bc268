"""Fused forms of the layers around a transformer's matmuls: LoRA, the gated MLP, RMSNorm and rotary embeddings.

Each is an autograd function that makes fewer passes over memory and saves fewer activations than the layer's own code.
It is installed as a forward wrapper, so parameter names and classes stay, and a call that it does not cover runs the
layer's own code. The caller verifies and times a `Fusion` before installing it.
"""

from __future__ import annotations

from torch import nn

from trainingkit.models.fused.fusion import COMPILED, FUSED, REFERENCE, Fusion
from trainingkit.models.fused.linear import find_gated_mlps, find_lora_layers
from trainingkit.models.fused.norm import find_rms_norms
from trainingkit.models.fused.rotary import find_rotary_embeddings

__all__ = ["COMPILED", "FUSED", "REFERENCE", "Fusion", "find_fusions"]


def find_fusions(model: nn.Module) -> list[Fusion]:
    """Return the groups of a model's layers that have a fused form, inner layers first."""
    finders = (find_lora_layers, find_gated_mlps, find_rms_norms, find_rotary_embeddings)
    return [fusion for find in finders for fusion in find(model)]
