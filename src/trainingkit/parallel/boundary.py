"""Send activations and their gradients between pipeline stages, compressed and overlapped with computation.

Each tensor of each micro-batch is encoded separately. There is no error feedback, because a micro-batch is sent only
once. The last byte of a message says whether all values were finite. If not, the receiver gets NaN and the step is
skipped.

With NCCL, PyTorch's schedule transfers the messages. Gloo sends only from host memory, and only once the receiver has
asked for the message. There, a stage posts all receives of a step at its start, and does not wait for its sends.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.nn.functional import pad

from trainingkit.cluster.messages import broadcast_json
from trainingkit.codec import Codec
from trainingkit.compat.parallel import HandshakeOnHost, extend_warm_up, skip_preconnection
from trainingkit.device import HostCopy, to_device
from trainingkit.kernels import new_flag
from trainingkit.kernels.rotation import BLOCK, rotate
from trainingkit.parallel.mesh import Mesh
from trainingkit.sync.transport import compile_on_one_rank

UNCOMPRESSED, ROTATED = "none", "-rotated"
TOKENS_PER_OUTLIER = 64
"""A rotated format sends one token in this many in bf16."""
MIN_SCALE = 2.0**-100


def boundary_codec(kind: str, group: dist.ProcessGroup) -> Codec | None:
    """Build and compile the codec for a `parallel.boundary` value. All ranks of the pipeline must call this."""
    if kind == UNCOMPRESSED:
        return None
    codec = Codec(f"all|{kind.removesuffix(ROTATED)}")
    compile_on_one_rank([codec], group)
    return codec


@dataclass(frozen=True)
class MessageFormat:
    """Converts tensors to messages whose size depends only on the shape. Integers are sent as they are.

    Args:
        codec: The codec, or None to send tensors uncompressed.
        rotated: Whether to remove outliers first. A pretrained model has tokens and channels that are up to 10,000
            times as large as the others. The largest tokens are sent in bf16. The others are normalized per token and
            per channel, and multiplied by a Hadamard matrix.
    """

    codec: Codec | None = None
    rotated: bool = False

    def buffer(self, out: torch.Tensor, device: torch.device) -> torch.Tensor:
        """Return a buffer on `device` for the message that fills `out`. If possible, this is `out` itself."""
        if self.codec is None or not out.is_floating_point():
            return out if out.device == device and out.is_contiguous() else out.new_empty(out.shape, device=device)
        size = sum(_rotated_sizes(self.codec, out)) if self.rotated else self.codec.message_bytes(out.numel()) + 1
        return torch.empty(size, dtype=torch.uint8, device=device)

    def encode(self, values: torch.Tensor) -> torch.Tensor:
        """Return the message for a tensor, on its device."""
        if self.codec is None or not values.is_floating_point():
            return values.detach().contiguous()
        return (_encode_rotated if self.rotated else encode)(self.codec, values)

    @torch.no_grad()
    def decode(self, message: torch.Tensor, out: torch.Tensor) -> None:
        """Fill `out` from a message, which may be in host memory."""
        if self.codec is not None and out.is_floating_point():
            (_decode_rotated if self.rotated else decode)(self.codec, to_device(message, out.device), out)
        elif message is not out:
            out.copy_(to_device(message, out.device))


class StageLink:
    """This rank's connection to the other ranks of its pipeline, which must all construct one.

    Args:
        kind: A value of `parallel.boundary` other than "auto".
    """

    def __init__(self, kind: str, mesh: Mesh) -> None:
        self.kind = kind
        self.uses_gloo = mesh.uses_gloo("pipeline")
        self._mesh = mesh
        self.format = MessageFormat(boundary_codec(kind, self.group), kind.endswith(ROTATED))
        self._is_slow = kind != UNCOMPRESSED and mesh.spans_hosts("pipeline")
        # Four bits would distort the validation loss.
        evaluated = UNCOMPRESSED if not self._is_slow else "bf16" if kind == "bf16" else "int8"
        self._eval_format = self.format if evaluated == kind else MessageFormat(boundary_codec(evaluated, self.group))
        self._sends: dict[int, collections.deque[Any]] = collections.defaultdict(collections.deque)
        self._sent_bytes = 0

    @property
    def group(self) -> dist.ProcessGroup:
        """The current process group of the pipeline."""
        return self._mesh.group("pipeline")

    def count(self, sent_bytes: int) -> None:
        """Add to the bytes that this rank has sent to other stages in training."""
        self._sent_bytes += sent_bytes

    def take_sent_bytes(self) -> int:
        """Return the bytes counted since the last call."""
        sent, self._sent_bytes = self._sent_bytes, 0
        return sent

    def run(self, schedule: Any, /, **arguments: Any) -> None:
        """Run a step of a PyTorch schedule whose stages use this link, and complete its sends."""
        if self.uses_gloo:
            skip_preconnection(schedule)
        if self._is_slow and self.uses_gloo and isinstance(schedule, Schedule1F1B):
            # Plain 1F1B needs each message as soon as it is sent. One more micro-batch per link hides the transfer.
            extend_warm_up(schedule)
        try:
            schedule.step(**arguments)
            for sends in self._sends.values():
                for send in sends:
                    send.wait()
        finally:
            self._sends.clear()

    def start_send(self, message: torch.Tensor, peer: int, tag: int, limit: int) -> None:
        """Start sending to a global rank through Gloo, and hold at most `limit` messages of this tag in memory."""
        sends = self._sends[tag]
        sends.append(dist.isend(HostCopy(message).wait(), peer, self.group, tag))
        if len(sends) > limit:
            sends.popleft().wait()

    def pass_on(
        self, outputs: Sequence[torch.Tensor], rank: int, next_rank: int, device: torch.device
    ) -> tuple[torch.Tensor, ...]:
        """Send evaluation `outputs` from `rank` to `next_rank`, and return them there. All stages must call this."""
        this_rank, staging = dist.get_rank(self.group), torch.device("cpu") if self.uses_gloo else device
        sent = outputs if this_rank == rank else ()
        specs = [[list(tensor.shape), str(tensor.dtype).removeprefix("torch.")] for tensor in sent]
        specs = broadcast_json(specs, self.group, src=rank)
        for tensor in sent:
            dist.send(self._eval_format.encode(tensor).to(staging), group_dst=next_rank, group=self.group)
        if this_rank != next_rank:
            return ()
        received = tuple(torch.empty(shape, dtype=getattr(torch, dtype), device=device) for shape, dtype in specs)
        for tensor in received:
            message = self._eval_format.buffer(tensor, staging)
            dist.recv(message, group_src=rank, group=self.group)
            self._eval_format.decode(message, tensor)
        return received


class CompressedStage(HandshakeOnHost, PipelineStage):
    """A PyTorch pipeline stage that encodes what it sends and decodes what it receives.

    Args:
        link: The connection, whose `run` must run the schedule. It determines the process group and the codec.
        codec: The codec of a stage without a link, or None to send tensors uncompressed.
    """

    def __init__(self, *args: Any, link: StageLink | None = None, codec: Codec | None = None, **kwargs: Any) -> None:
        if link is not None:
            kwargs["group"] = link.group
        super().__init__(*args, **kwargs)
        self.uses_gloo = link is not None and link.uses_gloo
        if self.uses_gloo:
            self.p2p_per_edge = False  # PyTorch would create a group per link in the preconnection, which is skipped.
        self._link = link
        self._format = MessageFormat(codec) if link is None else link.format
        self._incoming: dict[tuple[str, int], list[tuple[torch.Tensor, torch.Tensor]]] = {}
        self._receives: dict[tuple[str, int], list[Any]] = {}

    def get_fwd_send_ops(self, fwd_chunk_id: int) -> list[dist.P2POp]:
        """Send a micro-batch's activations, or return the operations that do."""
        if self.uses_gloo and fwd_chunk_id == 0:
            self._post_receives("backward", super().get_bwd_recv_ops)
        return self._send(super().get_fwd_send_ops(fwd_chunk_id), _tag("forward", self.stage_index + 1))

    def get_bwd_send_ops(self, bwd_chunk_id: int) -> list[dist.P2POp]:
        """Send the gradients of the stage's inputs, or return the operations that do."""
        return self._send(super().get_bwd_send_ops(bwd_chunk_id), _tag("backward", self.stage_index - 1))

    def get_fwd_recv_ops(self, fwd_chunk_id: int) -> list[dist.P2POp]:
        """Return the operations with which the schedule must receive activations from the previous stage."""
        if self.uses_gloo and fwd_chunk_id == 0:
            self._post_receives("forward", super().get_fwd_recv_ops)
        return [] if self.uses_gloo else self._expect(super().get_fwd_recv_ops(fwd_chunk_id), "forward", fwd_chunk_id)

    def get_bwd_recv_ops(self, bwd_chunk_id: int) -> list[dist.P2POp]:
        """Return the operations with which the schedule must receive gradients from the next stage."""
        return [] if self.uses_gloo else self._expect(super().get_bwd_recv_ops(bwd_chunk_id), "backward", bwd_chunk_id)

    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Decode the received activations, then run the forward pass."""
        self._decode_received("forward", fwd_chunk_id)
        return super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)

    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Decode the received gradients, then run the backward pass."""
        self._decode_received("backward", bwd_chunk_id)
        return super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)

    def wait_for(self, direction: str, micro_batch: int) -> None:
        """Block until the messages for a "forward" or "backward" pass have arrived."""
        for receive in self._receives.pop((direction, micro_batch), ()):
            receive.wait()

    def _send(self, operations: list[dist.P2POp], tag: int) -> list[dist.P2POp]:
        for operation in operations:
            operation.tensor = self._format.encode(operation.tensor)
            if self._link is not None:
                self._link.count(operation.tensor.nbytes)
                if self.uses_gloo:
                    self._link.start_send(operation.tensor, operation.peer, tag, 2 * self.num_stages * len(operations))
        return [] if self.uses_gloo else operations

    def _post_receives(self, direction: str, operations_of: Callable[[int], list[dist.P2POp]]) -> None:
        tag = _tag(direction, self.stage_index)
        for index in range(self.chunks or 0):
            operations = self._expect(operations_of(index), direction, index)
            self._receives[direction, index] = [dist.irecv(op.tensor, op.peer, self.group, tag) for op in operations]

    def _expect(self, operations: list[dist.P2POp], direction: str, micro_batch: int) -> list[dist.P2POp]:
        """Redirect receive operations to message buffers, which `_decode_received` reads."""
        incoming = self._incoming[direction, micro_batch] = []
        for operation in operations:
            out = operation.tensor
            operation.tensor = self._format.buffer(out, torch.device("cpu") if self.uses_gloo else out.device)
            incoming.append((operation.tensor, out))
        return operations

    def _decode_received(self, direction: str, micro_batch: int) -> None:
        self.wait_for(direction, micro_batch)
        for message, out in self._incoming.pop((direction, micro_batch), ()):
            self._format.decode(message, out)


def _tag(direction: str, receiving_stage: int) -> int:
    """Return the tag of a sequence of messages, which Gloo delivers in order. Other traffic has tag 0."""
    return 1 + 2 * receiving_stage + (direction == "backward")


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


def _rotated_sizes(codec: Codec, values: torch.Tensor) -> list[int]:
    """Return a rotated message's part sizes: outlier indices and values, token scales, channel statistics, codes."""
    tokens, width = math.prod(values.shape[:-1]), values.shape[-1]
    outliers, padded = math.ceil(tokens / TOKENS_PER_OUTLIER), values.numel() + -values.numel() % BLOCK
    return [8 * outliers, 2 * outliers * width, 2 * tokens, 2 * width, 2 * width, codec.message_bytes(padded) + 1]


def _encode_rotated(codec: Codec, values: torch.Tensor) -> torch.Tensor:
    x = values.detach().float().reshape(-1, values.shape[-1])
    token_scales = x.norm(dim=1, keepdim=True).clamp_min_(MIN_SCALE).bfloat16()
    indices = token_scales[:, 0].topk(math.ceil(len(x) / TOKENS_PER_OUTLIER)).indices
    outliers = x[indices].bfloat16()
    # Multiplying by 0 keeps NaN, which the codec must see.
    is_kept = x.new_ones(len(x), 1).index_fill_(0, indices, 0)
    x = x / token_scales * is_kept
    means = x.mean(0).bfloat16()
    scales = x.sub_(means).mul_(is_kept).abs().mean(0).clamp_min_(MIN_SCALE).bfloat16()
    codes = encode(codec, rotate(pad(x.div_(scales).flatten(), (0, -x.numel() % BLOCK))))
    parts = (indices, outliers, token_scales, means, scales, codes)
    return torch.cat([part.flatten().view(torch.uint8) for part in parts])


def _decode_rotated(codec: Codec, message: torch.Tensor, out: torch.Tensor) -> None:
    indices, *statistics, codes = message.split(_rotated_sizes(codec, out))
    outliers, token_scales, means, scales = (part.view(torch.bfloat16).float() for part in statistics)
    x = torch.empty(out.numel() + -out.numel() % BLOCK, device=out.device)
    decode(codec, codes.clone(), x)  # The kernels need an aligned message.
    x = rotate(x)[: out.numel()].view(-1, len(means)).mul_(scales).add_(means).mul_(token_scales[:, None])
    x[indices.view(torch.int64)] = outliers.view(-1, len(means))
    out.copy_(x.view(out.shape))
