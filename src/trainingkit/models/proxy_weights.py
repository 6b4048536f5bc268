"""Run a model without its pretrained matrices, to find out how its modules are connected.

A stand-in has the shape of a deferred weight, and random values that depend only on that shape. In a matmul it acts as
a matrix whose rows repeat with period `RANK`. Every input feature still reaches every output, but a pass reads no file
and takes `RANK / width` of the real matmuls' work.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.modules import parameter_table
from trainingkit.compat.tensors import TO_COPY, local_tensor
from trainingkit.models.deferred import Box, DeferredTensor, Region, region_of, replace_data, values_of

RANK = 32
_aten: Any = torch.ops.aten


@contextlib.contextmanager
def stand_in_weights(model: nn.Module, *, dense: bool = False) -> Iterator[None]:
    """Temporarily replace deferred parameters with random placeholders. Tied weights stay tied.

    A tensor-parallel parameter is replaced with a placeholder for this rank's part.

    Args:
        dense: Use plain random tensors. They share memory, so all blocks take about as much as their largest matrix.
    """
    parts = {each: local_tensor(each) for each in model.parameters() if type(local_tensor(each)) is DeferredTensor}
    deferred = list(parts.values())
    values = _dense_stand_ins(deferred) if dense else {each: _stand_in(each, each.device) for each in deferred}
    stand_ins = {each: nn.Parameter(values[part], each.requires_grad) for each, part in parts.items()}
    with contextlib.ExitStack() as undo:
        for table in map(parameter_table, model.modules()):
            replaced = {name: each for name, each in table.items() if each is not None and each in stand_ins}
            table.update({name: stand_ins[each] for name, each in replaced.items()})
            undo.callback(table.update, replaced)
        yield


def skip_random_draws(model: nn.Module) -> None:
    """Replace deferred random weights for good with stand-ins, which load as fast as memory can be copied.

    This suits a model that is only timed, or whose weights a snapshot will overwrite.
    """
    pattern = cache(_random_view)
    for parameter in filter(region_of, model.parameters()):
        values = pattern(parameter.shape, parameter.dtype, "cpu", fan_in=min(parameter.shape[-2:]))
        region = Region(partial(_copy_box, values), tuple(map(range, parameter.shape)))
        replace_data(parameter, DeferredTensor(region, parameter))


def _copy_box(values: Tensor, box: Box) -> Tensor:
    return values[tuple(slice(each.start, each.stop) for each in box)].contiguous()


class _StandIn(DeferredTensor):
    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        first, kwargs = args[0], kwargs or {}
        device = kwargs.get("device") or getattr(first, "device", None)
        if func.is_view or (func is TO_COPY and device != torch.device("meta")):
            meta = torch.empty_strided(first.shape, first.stride(), dtype=first.dtype, device="meta")
            like = func(meta, *args[1:], **{key: value for key, value in kwargs.items() if key != "device"})
            return _stand_in(like, device) if isinstance(like, Tensor) else [_stand_in(each, device) for each in like]
        if func is _aten.embedding.default:
            return _random_view(first.shape, first.dtype, first.device, fan_in=first.shape[1])[args[1]]
        if func.overloadpacket in (_aten.mm, _aten.addmm) and isinstance(args[-1], cls):
            *bias, left, right = args
            folded = nn.functional.pad(values_of(left), (0, -len(right) % RANK)).unflatten(1, (-1, RANK)).sum(1)
            rows = _random_view((RANK, right.shape[1]), right.dtype, right.device, fan_in=len(right))
            return func(*bias, folded.to(left.dtype), rows.contiguous(), **kwargs)
        return super().__torch_dispatch__(func, types, args, kwargs)


def _stand_in(like: Tensor, device: Any) -> Tensor:
    return _StandIn(partial(_random_values, like.shape, like.stride(), like.dtype, device), like, device=device)


def _dense_stand_ins(parameters: Sequence[Tensor]) -> dict[Tensor, Tensor]:
    """Return a random tensor for each parameter. Those with the same scale are views of the largest of them."""
    largest: dict[Any, Tensor] = {}
    values = {}
    for each in sorted(parameters, key=Tensor.numel, reverse=True):
        scale = (min(each.shape[-2:], default=1), each.dtype, each.device)
        if scale not in largest:
            largest[scale] = _random_values(each.shape, each.stride(), each.dtype, each.device)
        values[each] = largest[scale].as_strided(each.shape, torch.empty_like(each.to("meta")).stride())
    return values


def _random_values(shape: Sequence[int], strides: Sequence[int], dtype: torch.dtype, device: Any) -> Tensor:
    values = torch.empty_like(torch.empty_strided(shape, strides, dtype=dtype, device="meta"), device=device)
    return values.copy_(_random_view(shape, dtype, device, fan_in=min(shape[-2:], default=1) or 1))


def _random_view(shape: Sequence[int], dtype: torch.dtype, device: Any, *, fan_in: int) -> Tensor:
    """Return a Hankel matrix, whose rows are overlapping windows of one random vector."""
    vector = torch.randn(sum(shape) + 1, generator=torch.Generator().manual_seed(sum(shape)), device="cpu")
    return (vector / fan_in**0.5).to(device, dtype).as_strided(shape, [1] * len(shape))
