"""Give every rank the weights and buffers of rank 0, sending only the tensors that differ.

DDP broadcasts the whole model when it is constructed and all buffers before every forward. Ranks that loaded the same
checkpoint need neither, so they compare digests first. If everything matches, that costs one collective of 16 bytes.
"""

from __future__ import annotations

import itertools
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.messages import all_gather_json, reduce_max, start_all_reduce
from trainingkit.cluster.point_to_point import Transfers, TransferWaiter, is_gloo_pair
from trainingkit.cluster.transfer import collective_device, combined_digest, send_tensors, tensor_digest
from trainingkit.compat.ddp import (
    broadcast_coalesced,
    ddp_process_group,
    ignored_names,
    replace_buffer_broadcast,
    stock_buffer_broadcast,
)
from trainingkit.compat.modules import non_persistent_buffers
from trainingkit.compat.tensors import sparse_parts
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG
from trainingkit.core.units import format_bytes
from trainingkit.device import is_gpu
from trainingkit.sync.hooks import ModuleHook

BROADCAST_BYTES = 1 << 25
MAX_COPY_BYTES = 64 << 20
"""The largest total size of buffers of which a rank keeps copies."""
SMALL_BYTES = 4096
"""Buffers up to this total size are broadcast without a comparison, which would take longer than sending them."""
RECEIVES_AHEAD = 2
"""The number of broadcasts that can follow each other without a wait. A step with a journal has two."""
_HEADER_BYTES = 16
"""Its first byte says whether values follow. Its size aligns them for any dtype."""
_FIRST_TAG = 1 << 29
_TAGS: weakref.WeakKeyDictionary[dist.ProcessGroup, Iterator[int]] = weakref.WeakKeyDictionary()


class _TensorSummary(NamedTuple):
    name: str
    layout: str
    digest: str


def align_model(model: nn.Module, group: dist.ProcessGroup, *, buffers: bool) -> None:
    """Copy rank 0's parameters, and optionally buffers, to all ranks, except those that DDP was told to ignore."""
    ignored = ignored_names(model)
    named = itertools.chain(model.named_parameters(), model.named_buffers() if buffers else ())
    align_tensors({name: tensor for name, tensor in named if name not in ignored}, group)


def persistent_buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the dense, unsharded buffers that the model's `state_dict` includes, without running its hooks."""
    return {
        name: buffer
        for prefix, module in model.named_modules()
        for name, buffer in module.named_buffers(prefix, recurse=False)
        if name.rpartition(".")[2] not in non_persistent_buffers(module)
        and type(buffer) is torch.Tensor
        and buffer.layout == torch.strided
        and not buffer.is_meta
    }


def align_tensors(named: Mapping[str, torch.Tensor], group: dist.ProcessGroup) -> set[str]:
    """Overwrite each tensor that differs from rank 0's, and return the names of those that differed on any rank.

    All ranks of the group must call this. As in DDP, tensors are matched by position.

    Raises:
        ConfigError: On every rank, if the tensors differ in number, shape, dtype or `requires_grad`.
    """
    if group.size() == 1:
        return set()
    tensors = [(name, plain) for name, tensor in named.items() for plain in _plain_tensors(tensor)]
    own = [_TensorSummary(name, _describe_layout(named[name]), tensor_digest(plain)) for name, plain in tensors]
    if same_on_all_ranks(combined_digest(entry.layout + entry.digest for entry in own), group):
        return set()
    tables = [[_TensorSummary(*entry) for entry in table] for table in all_gather_json(own, group)]
    _check_layouts_match(tables)
    by_receivers: dict[tuple[int, ...], list[torch.Tensor]] = defaultdict(list)
    differing = set()
    for (name, tensor), entries in zip(tensors, zip(*tables, strict=True), strict=True):
        if receivers := tuple(rank for rank, entry in enumerate(entries) if entry.digest != entries[0].digest):
            by_receivers[receivers].append(tensor.data)  # `.data` keeps graphs that saved a buffer valid
            differing.add(name)
    for receivers, batch in by_receivers.items():
        staged = [each.to("cpu", copy=True) if getattr(each, "is_streamed", False) else each for each in batch]
        n_bytes = send_tensors(staged, group, receivers=receivers, label="Copying differing weights from rank 0")
        for tensor, values in zip(batch, staged, strict=True):
            if values is not tensor and group.rank() in receivers:
                tensor.copy_(values)
        LOG.info("copied %d tensors (%s) from rank 0 to ranks %s", len(batch), format_bytes(n_bytes), list(receivers))
    return differing


def _plain_tensors(tensor: Any) -> Iterator[torch.Tensor]:
    """Yield the dense tensors that store a tensor, which may be sparse, sharded or quantized."""
    if hasattr(tensor, "__tensor_flatten__"):
        for attribute in tensor.__tensor_flatten__()[0]:
            yield from _plain_tensors(getattr(tensor, attribute))
    elif isinstance(tensor, torch.Tensor):
        yield from sparse_parts(tensor) if tensor.is_sparse else (tensor,)


def _describe_layout(tensor: torch.Tensor) -> str:
    frozen = ", frozen" if isinstance(tensor, nn.Parameter) and not tensor.requires_grad else ""
    return f"{list(tensor.shape)} {str(tensor.dtype).removeprefix('torch.')}{frozen}"


def same_on_all_ranks(digest: str, group: dist.ProcessGroup) -> bool:
    """Return whether all ranks passed the same digest. All ranks of the group must call this."""
    number = int(digest, 16) >> 1
    extremes = torch.tensor([number, -number], device=collective_device(group))
    return int(reduce_max(extremes, group).sum()) == 0


def _check_layouts_match(tables: Sequence[Sequence[_TensorSummary]]) -> None:
    for rank, table in enumerate(tables):
        for first, other in itertools.zip_longest(tables[0], table, fillvalue=_TensorSummary("", "missing", "")):
            if first.layout != other.layout:
                raise ConfigError(
                    f"The models of rank 0 and rank {rank} differ.",
                    field="model",
                    found=f"{first.name or other.name} is {first.layout} on rank 0 and {other.layout} on rank {rank}",
                    expected="the same shapes, dtypes and frozen parameters on all ranks",
                    next_step="Build the same model on every rank. If it depends on a file, every host needs that.",
                )


class BufferBroadcast:
    """Copies rank 0's buffers to all ranks at every step, without resending constants such as attention masks.

    A buffer that has differed twice, like a BatchNorm statistic, is broadcast from then on. The others are compared by
    digest at every call, because version counters miss writes through `.data` and by some kernels. On a GPU,
    where a digest needs a copy to the host, they are first compared with copies from the previous call.

    Between two Gloo ranks, most calls need no round trip (`_BufferFeed`).
    """

    def __init__(self) -> None:
        self._times_differed: Counter[str] = Counter()
        self._aligned: dict[str, torch.Tensor] = {}
        self._all_on_gpus: bool | None = None
        self._feed: _BufferFeed | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a new object, because receives in progress cannot be copied."""
        return BufferBroadcast, ()

    @torch.no_grad()
    def __call__(self, buffers: Mapping[str, torch.Tensor], group: dist.ProcessGroup) -> None:
        """Copy rank 0's buffers to the other ranks. All ranks of the group must call this."""
        if self._feed is not None and self._feed.group is group and self._feed.update(buffers):
            return
        previous = self._feed
        self._feed = None
        constant = self._compare_and_broadcast(buffers, group)
        if previous is not None:  # A counter, for example, changes without ever differing between ranks.
            changed = previous.changed_constants(buffers)
            self._times_differed.update(name for name in changed if buffers[name].nbytes <= SMALL_BYTES)
        if is_gloo_pair(group) and _can_feed(buffers):
            self._aligned = {}
            self._feed = _BufferFeed(buffers, {name for name in constant if self._times_differed[name] < 2}, group)

    def _compare_and_broadcast(self, buffers: Mapping[str, torch.Tensor], group: dist.ProcessGroup) -> set[str]:
        """Align the buffers with collectives, and return the names of those that were treated as constants."""
        constant = {name: buffer for name, buffer in buffers.items() if self._times_differed[name] < 2}
        if _are_buffers_small(constant):
            constant = {}
        elif not (self._all_ranks_use_gpus(constant, group) and _can_copy_on_gpu(constant)):
            self._times_differed.update(align_tensors(constant, group))
        elif self._changed_on_any_rank(constant, group):
            self._times_differed.update(align_tensors(constant, group))
            self._aligned = {name: _as_bytes(buffer).clone() for name, buffer in constant.items()}
        if changing := [buffer for name, buffer in buffers.items() if name not in constant]:
            broadcast_coalesced(group, changing, BROADCAST_BYTES, 0)
        return set(constant)

    def _all_ranks_use_gpus(self, buffers: Mapping[str, torch.Tensor], group: dist.ProcessGroup) -> bool:
        """Return whether all ranks keep their buffers on GPUs. Only the first call communicates."""
        if self._all_on_gpus is None:
            on_host = torch.tensor([int(not is_gpu(next(iter(buffers.values())).device))]).to(collective_device(group))
            start_all_reduce(on_host, group).wait()
            self._all_on_gpus = not on_host.item()
        return self._all_on_gpus

    def _changed_on_any_rank(self, buffers: Mapping[str, torch.Tensor], group: dist.ProcessGroup) -> bool:
        changed = torch.zeros(1, dtype=torch.int32, device=next(iter(buffers.values())).device)
        for name, buffer in buffers.items():
            now, before = _as_bytes(buffer), self._aligned.get(name)
            changed += 1 if before is None or before.shape != now.shape else (now != before).any()
        changed = changed.to(collective_device(group))
        start_all_reduce(changed, group).wait()
        return bool(changed)


class _BufferFeed:
    """Sends rank 0's buffers to rank 1, which has started receiving in advance. Both construct it from equal buffers.

    Rank 0 does not wait, and rank 1 runs one link delay behind it. That delay does not accumulate and does not lengthen
    the exchange, since a late rank can send its gradients at once. Rank 1 restores constants from its own copies. The
    feed ends when a constant or the layout of the buffers changes on rank 0.

    Args:
        constant: The names of the buffers that are not sent.
    """

    def __init__(self, buffers: Mapping[str, torch.Tensor], constant: set[str], group: dist.ProcessGroup) -> None:
        self.group = group
        self._layout = _list_layouts(buffers)
        self._constants = {name: buffers[name].clone() for name in constant}
        changing = [name for name in buffers if name not in constant]
        changing.sort(key=lambda name: -buffers[name].element_size())  # This aligns each one in the message.
        self._sizes = {name: buffers[name].nbytes for name in changing}
        self._device = next(iter(buffers.values())).device
        self._tag = next(_TAGS.setdefault(group, itertools.count(_FIRST_TAG)))
        self._waiter = TransferWaiter(group)
        self._receives: deque[tuple[torch.Tensor, Transfers]] = deque()
        if group.rank() == 1:
            for _ in range(RECEIVES_AHEAD):
                self._start_receive()

    def update(self, buffers: Mapping[str, torch.Tensor]) -> bool:
        """Copy rank 0's buffers to rank 1, or return False on both ranks if the feed has ended."""
        return self._send_buffers(buffers) if self.group.rank() == 0 else self._receive_buffers(buffers)

    def changed_constants(self, buffers: Mapping[str, torch.Tensor]) -> list[str]:
        """Return the names of the constants whose values have changed, if the layout has not."""
        if not self._constants or _list_layouts(buffers) != self._layout:
            return []
        flags = [_bits_differ(buffers[name], copy).to(self._device) for name, copy in self._constants.items()]
        return list(itertools.compress(self._constants, torch.stack(flags).tolist()))

    def _send_buffers(self, buffers: Mapping[str, torch.Tensor]) -> bool:
        if _list_layouts(buffers) != self._layout or self.changed_constants(buffers):
            for _ in range(RECEIVES_AHEAD):  # Gloo accepts a message that is shorter than its receive buffer.
                self._send(torch.zeros(_HEADER_BYTES, dtype=torch.uint8, device="cpu"))
            return False
        header = torch.ones(_HEADER_BYTES, dtype=torch.uint8, device=self._device if self._sizes else "cpu")
        values = [_as_bytes(buffers[name]).to(self._device) for name in self._sizes]
        self._send(torch.cat([header, *values]).cpu())
        return True

    def _receive_buffers(self, buffers: Mapping[str, torch.Tensor]) -> bool:
        message = self._finish_receive()
        if not message[0]:
            while self._receives:
                self._finish_receive()
            return False
        self._start_receive()
        _check_layouts_match([self._layout, _list_layouts(buffers)])
        pieces = message[_HEADER_BYTES:].to(self._device).split(list(self._sizes.values()))
        for name, piece in zip(self._sizes, pieces, strict=True):
            buffer = buffers[name].data  # `.data` keeps graphs that saved a buffer valid
            buffer.copy_(piece.view(buffer.dtype).view(buffer.shape))
        for name, copy in self._constants.items():
            buffers[name].data.copy_(copy)
        return True

    def _send(self, message: torch.Tensor) -> None:
        GROUP_SOCKETS.wait(self._waiter.watch(Transfers(self.group, sent=[(1, message)], tag=self._tag)))

    def _start_receive(self) -> None:
        message = torch.empty(_HEADER_BYTES + sum(self._sizes.values()), dtype=torch.uint8, device="cpu")
        self._receives.append((message, Transfers(self.group, received=[(0, message)], tag=self._tag)))

    def _finish_receive(self) -> torch.Tensor:
        message, transfers = self._receives.popleft()
        GROUP_SOCKETS.wait(self._waiter.watch(transfers))
        return message


def _can_feed(buffers: Mapping[str, torch.Tensor]) -> bool:
    """Return whether all buffers are ordinary tensors that can be overwritten, and are small enough to copy."""
    for buffer in buffers.values():
        if type(buffer) is not torch.Tensor or buffer.layout != torch.strided or buffer.is_quantized:
            return False
        if any(size > 1 and stride == 0 for size, stride in zip(buffer.shape, buffer.stride(), strict=True)):
            return False
    return 0 < sum(buffer.nbytes for buffer in buffers.values()) <= MAX_COPY_BYTES


def _list_layouts(buffers: Mapping[str, torch.Tensor]) -> list[_TensorSummary]:
    return [_TensorSummary(name, _describe_layout(buffer), "") for name, buffer in buffers.items()]


def _bits_differ(tensor: torch.Tensor, copy: torch.Tensor) -> torch.Tensor:
    return (_as_bytes(tensor) != _as_bytes(copy).to(tensor.device)).any()


def _as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    # A contiguous tensor of one element may have any stride, which a view of another dtype rejects.
    return tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def _can_copy_on_gpu(buffers: Mapping[str, torch.Tensor]) -> bool:
    device = next(iter(buffers.values())).device
    dense = all(buffer.device == device and buffer.layout == torch.strided for buffer in buffers.values())
    return is_gpu(device) and dense and sum(buffer.nbytes for buffer in buffers.values()) <= MAX_COPY_BYTES


def _are_buffers_small(buffers: Mapping[str, torch.Tensor]) -> bool:
    return sum(buffer.numel() * buffer.element_size() for buffer in buffers.values()) <= SMALL_BYTES


def skip_constant_buffers(ddp: DistributedDataParallel, unless: Callable[[], bool] = bool) -> None:
    """Stop a script's DDP from broadcasting unchanged buffers before each forward pass. See `BufferBroadcast`.

    Args:
        unless: Returns True, on all ranks alike, while DDP should broadcast them anyway.
    """
    if not ddp.broadcast_buffers or not ddp.named_module_buffers:
        return
    if is_gloo_pair(ddp_process_group(ddp)) or not _are_buffers_small(ddp.named_module_buffers):
        replace_buffer_broadcast(ddp, _DDPBufferBroadcast(ddp, unless))


class _DDPBufferBroadcast:
    """Stands in for DDP's own buffer broadcast, and defers to it in special cases such as `join`."""

    def __init__(self, ddp: DistributedDataParallel, unless: Callable[[], bool]) -> None:
        self._ddp: Any = ddp
        self._unless = ModuleHook(unless)
        self._broadcast = BufferBroadcast()

    def __call__(self, bufs: Any = None, bucket_size: int | None = None, authoritative_rank: int = 0) -> None:
        if bufs is None and authoritative_rank == 0 and not self._unless():
            broadcast: Any = torch.compiler.disable(self._broadcast.__call__)
            broadcast(self._ddp.named_module_buffers, self._ddp.process_group)
        else:
            stock_buffer_broadcast(self._ddp, bufs, bucket_size, authoritative_rank)
