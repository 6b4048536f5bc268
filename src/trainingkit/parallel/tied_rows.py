"""Store a trainable tied embedding only on the last pipeline stage, and send the first stage the rows it needs.

With a copy on both stages, the head's dense gradient of `[vocabulary, hidden]` crosses the link in every step. But the
first stage only looks up the batch's distinct tokens, which both stages know. It receives these rows before the batch,
and returns their gradients afterwards. This is exact, and the first stage holds neither the matrix nor its states.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from trainingkit.parallel.blocks import ModelOutline, model_blocks
from trainingkit.parallel.mesh import Mesh

_PROBE_ROWS = 61


def can_lend_rows(model: Any, outline: ModelOutline) -> bool:
    """Return whether this is a causal transformers model whose trainable embedding is tied to its head alone.

    Other models may look up tokens that are not in their batch, such as the random replacements of a masked LM.
    """
    if not hasattr(model, "can_generate") or not model.can_generate() or type(model).__name__.endswith("ForMaskedLM"):
        return False
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    if model.config.is_encoder_decoder or not isinstance(embedding, nn.Embedding) or not isinstance(head, nn.Linear):
        return False
    uses = sum(each is embedding.weight for _, each in model.named_parameters(remove_duplicate=False))
    is_early = any(embedding in model.get_submodule(name).modules() for name in outline.before)
    is_late = any(head in model.get_submodule(name).modules() for name in outline.after)
    first_stage_trains = any(each.requires_grad for each in model_blocks(model, outline)[0].parameters())
    is_tied = head.weight is embedding.weight and uses == 2 and is_early and is_late
    return is_tied and head.weight.requires_grad and embedding.max_norm is None and first_stage_trains


class TiedRows:
    """Exchanges rows of a tied embedding, and their gradients, between a pipeline's first and last rank.

    Args:
        model: The model of the first or the last stage. The first loses its embedding's parameter.
        mesh: A mesh without sharding or tensor parallelism.
    """

    def __init__(self, model: Any, mesh: Mesh) -> None:
        self._mesh = mesh
        self._is_owner = mesh.coordinate("pipeline") > 0
        self._peer = 0 if self._is_owner else mesh.degrees.pipeline - 1
        self._layer = model.get_output_embeddings() if self._is_owner else model.get_input_embeddings()
        self._padding = model.get_input_embeddings().padding_idx
        # Multimodal models replace their placeholder tokens with one of these.
        self._always = torch.tensor([0, self._padding or 0], device="cpu")
        self._meta = torch.empty(self._layer.weight.shape, dtype=self._layer.weight.dtype, device="meta")
        self._table: tuple[Tensor, Tensor, int | None] | None = None
        """On the first stage: the borrowed rows, each token's position among them, and that of the padding token."""
        if not self._is_owner:
            del self._layer.weight
            self._restore_meta_weight()
            self._layer.register_forward_pre_hook(self._use_borrowed_rows)
            self._layer.register_forward_hook(self._restore_meta_weight, always_call=True)

    @property
    def _group(self) -> dist.ProcessGroup:
        return self._mesh.host_group("pipeline")

    @contextlib.contextmanager
    def exchange(self, input_ids: Tensor, count: Callable[[int], None]) -> Iterator[None]:
        """Wrap all passes over `input_ids`. If gradients are enabled, the owner's gradient is complete on exit.

        Args:
            count: Receives the number of bytes that this rank sends in training.
        """
        tokens = torch.cat([input_ids.flatten().cpu(), self._always]).clamp(0, len(self._meta) - 1).unique()
        message = torch.empty(len(tokens), self._meta.shape[1], dtype=self._meta.dtype, device="cpu")
        if trains := torch.is_grad_enabled():
            count(message.nbytes)
        side = self._lend if self._is_owner else self._borrow
        yield from side(tokens, message, input_ids.device, trains=trains)

    def _lend(self, tokens: Tensor, message: Tensor, device: torch.device, *, trains: bool) -> Iterator[None]:
        weight, tokens = dict(self._layer.named_parameters())["weight"], tokens.to(device)
        dist.send(message.copy_(weight.detach()[tokens]), group_dst=self._peer, group=self._group)
        yield
        if trains:
            dist.recv(message, group_src=self._peer, group=self._group)
            if weight.grad is None:
                weight.grad = torch.zeros_like(weight)
            weight.grad.index_add_(0, tokens, message.to(weight.grad))

    def _borrow(self, tokens: Tensor, message: Tensor, device: torch.device, *, trains: bool) -> Iterator[None]:
        dist.recv(message, group_src=self._peer, group=self._group)
        rows = message.to(device, torch.promote_types(message.dtype, torch.float32), copy=True).requires_grad_(trains)
        positions = torch.full((len(self._meta),), -1, device="cpu")  # The lookup of any other token fails.
        positions[tokens] = torch.arange(len(tokens), device="cpu")
        self._table = rows, positions.to(device), None if self._padding is None else int(positions[self._padding])
        try:
            yield
        finally:
            self._table = None
        if trains:
            gradient = message.zero_() if rows.grad is None else message.copy_(rows.grad)
            dist.send(gradient, group_dst=self._peer, group=self._group)

    def _use_borrowed_rows(self, layer: Any, args: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Point the embedding at the rows received from the last stage, and remap the token ids to index them."""
        ids = args[0]
        if self._table is None:  # Tuning and kernel checks run the stage alone, and need only plausible values.
            rows = torch.arange(_PROBE_ROWS * self._meta.shape[1], device=ids.device).sin().view(_PROBE_ROWS, -1)
            ids, layer.padding_idx = ids % _PROBE_ROWS, None
        else:
            rows, positions, layer.padding_idx = self._table
            ids = positions[ids]
        layer.weight = rows.to(self._meta.dtype) if torch.is_autocast_enabled(ids.device.type) else rows
        return ids, *args[1:]

    def _restore_meta_weight(self, *_call: Any) -> None:
        self._layer.weight, self._layer.padding_idx = self._meta, self._padding
