"""Scale the traced allocations of a full model to those of one model-parallel rank.

A pipeline stage keeps the activations of its own blocks for each micro-batch in flight. Tensor parallelism is assumed
to split every tensor that is not as wide as the hidden states or the vocabulary, which slightly overestimates
attention. Experts are assumed to get equal numbers of tokens.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import nn

from trainingkit.compat.distributed import tree_leaves
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.trainer.memory.footprint import Footprint


class MeshScale:
    """Follows a model's forward and backward passes, and returns the rank's fraction of each new tensor."""

    def __init__(self, model: nn.Module, footprint: Footprint) -> None:
        self._share = share = footprint.share
        self._factor = 1.0
        embeddings = [module for module in model.modules() if isinstance(module, nn.Embedding)]
        self._unsplit_widths = {1, *(size for module in embeddings for size in module.weight.shape)}
        self._casts = {
            id(p): 0.0
            if footprint.gathers_cast
            else share.elements.get(name, 0) * share.degrees.shard / max(1, p.numel())
            for name, p in model.named_parameters()
        }
        blocks = model_blocks(model, outline_model(model))
        for index, block in enumerate(blocks):
            block.register_forward_pre_hook(partial(self._enter, index))
        if blocks:
            model.register_forward_pre_hook(partial(self._enter, 0))
            blocks[-1].register_forward_hook(self._leave_last)

    def __call__(self, func: Any, args: Any, tensor: torch.Tensor) -> float:
        """Return the factor on the size of `tensor`, which `func(*args)` has created."""
        if func is torch.ops.aten._to_copy.default and id(args[0]) in self._casts:
            return self._casts[id(args[0])]
        is_split = tensor.dim() > 1 and tensor.shape[-1] not in self._unsplit_widths
        return self._factor / (self._share.degrees.tensor if is_split else 1)

    def _enter(self, index: int, _module: nn.Module, args: Any) -> None:
        self._factor = (index in self._share.blocks) * (self._share.in_flight if torch.is_grad_enabled() else 1.0)
        if args and isinstance(args[0], torch.Tensor):
            self._unsplit_widths.update(args[0].shape[-1:])

    def _leave_last(self, _module: nn.Module, _args: Any, output: Any) -> None:
        for leaf in tree_leaves(output):
            if isinstance(leaf, torch.Tensor) and leaf.requires_grad:
                leaf.register_hook(self._begin_backward)

    def _begin_backward(self, _gradient: torch.Tensor) -> None:
        self._factor = 1.0
