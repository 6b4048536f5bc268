"""Compress the activations and gradients that are sent between pipeline stages.

Each tensor of each micro-batch is encoded separately. There is no error feedback, because a micro-batch is sent only
once. The last byte of a message says whether all values were finite. If not, the receiver gets NaN and the step is
skipped.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage

from trainingkit.codec import Codec
from trainingkit.compat.parallel import WithoutWarmUpToSelf
from trainingkit.kernels import new_flag
from trainingkit.sync.transport import compile_on_one_rank

UNCOMPRESSED = "none"


def boundary_codec(kind: str, group: dist.ProcessGroup) -> Codec | None:
    """Build and compile the codec for a `parallel.boundary` value. All ranks of the pipeline must call this."""
    if kind == UNCOMPRESSED:
        return None
    codec = Codec(f"all|{kind}")
    compile_on_one_rank([codec], group)
    return codec


class CompressedStage(WithoutWarmUpToSelf, PipelineStage):
    """A PyTorch pipeline stage that encodes what it sends and decodes what it receives.

    Args:
        codec: The codec, or None to send tensors uncompressed.
    """

    def __init__(self, *args: Any, codec: Codec | None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._codec = codec
        self._incoming: dict[tuple[str, int], list[tuple[torch.Tensor, torch.Tensor]]] = {}

    def get_fwd_send_ops(self, fwd_chunk_id: int) -> list[dist.P2POp]:
        """Return the operations that send a micro-batch's activations."""
        return self._encode_sends(super().get_fwd_send_ops(fwd_chunk_id))

    def get_bwd_send_ops(self, bwd_chunk_id: int) -> list[dist.P2POp]:
        """Return the operations that send the gradients of the stage's inputs."""
        return self._encode_sends(super().get_bwd_send_ops(bwd_chunk_id))

    def get_fwd_recv_ops(self, fwd_chunk_id: int) -> list[dist.P2POp]:
        """Return the operations that receive activations from the previous stage."""
        return self._receive_encoded(super().get_fwd_recv_ops(fwd_chunk_id), ("forward", fwd_chunk_id))

    def get_bwd_recv_ops(self, bwd_chunk_id: int) -> list[dist.P2POp]:
        """Return the operations that receive gradients from the next stage."""
        return self._receive_encoded(super().get_bwd_recv_ops(bwd_chunk_id), ("backward", bwd_chunk_id))

    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Decode the received activations, then run the forward pass."""
        self._decode_received("forward", fwd_chunk_id)
        return super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)

    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Decode the received gradients, then run the backward pass."""
        self._decode_received("backward", bwd_chunk_id)
        return super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)

    def _encode_sends(self, operations: list[dist.P2POp]) -> list[dist.P2POp]:
        if self._codec is not None:
            for operation in operations:
                operation.tensor = encode(self._codec, operation.tensor)
        return operations

    def _receive_encoded(self, operations: list[dist.P2POp], key: tuple[str, int]) -> list[dist.P2POp]:
        if self._codec is not None:
            destinations = [operation.tensor for operation in operations]
            for operation in operations:
                operation.tensor = empty_message(self._codec, operation.tensor)
            self._incoming[key] = [(each.tensor, out) for each, out in zip(operations, destinations, strict=True)]
        return operations

    def _decode_received(self, direction: str, micro_batch: int) -> None:
        for message, out in self._incoming.pop((direction, micro_batch), ()):
            assert self._codec is not None
            decode(self._codec, message, out)


def all_reduce_compressed(codec: Codec, values: torch.Tensor, group: dist.ProcessGroup) -> None:
    """Replace `values` with the sum of all ranks' decoded messages. The result is bitwise equal on all ranks."""
    local_message = encode(codec, values)
    messages = [torch.empty_like(local_message) for _ in range(dist.get_world_size(group))]
    dist.all_gather(messages, local_message, group=group)
    decode(codec, messages[0], values)
    other = torch.empty_like(values)
    for message in messages[1:]:
        decode(codec, message, other)
        values.add_(other)


def empty_message(codec: Codec, values: torch.Tensor) -> torch.Tensor:
    """Allocate a message buffer for a tensor of this size."""
    return torch.empty(codec.message_bytes(values.numel()) + 1, dtype=torch.uint8, device=values.device)


def encode(codec: Codec, values: torch.Tensor) -> torch.Tensor:
    """Encode a tensor as bytes. The last byte is 1 if all values are finite."""
    message = empty_message(codec, values)
    not_finite = new_flag(values.device)
    codec.encode_async(values.detach().float().contiguous().view(-1), None, message[:-1], None, not_finite)
    message[-1:] = not_finite == 0
    return message


def decode(codec: Codec, message: torch.Tensor, out: torch.Tensor) -> None:
    """Decode a message into `out`, or fill it with NaN if the sender's values were not finite."""
    values = torch.empty(out.numel(), device=out.device)
    codec.decode_async(message[:-1], values)
    with torch.no_grad():
        out.copy_(values.masked_fill_(message[-1:] == 0, torch.nan).view(out.shape))
