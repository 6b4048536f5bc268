"""Give the ranks of a host that is one replica equal states. All ranks of the host must call these functions.

Their loaded states differ if each rank was a replica when they were saved, or if the ranks have changed since.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from trainingkit.cluster.messages import all_gather_json, broadcast_tensor
from trainingkit.cluster.transfer import tensor_digest
from trainingkit.sync.contract import UNSENT, is_local_steps
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.gradients.residuals import extract_residuals, fold_owner_residuals
from trainingkit.sync.host_replica import HostReplica
from trainingkit.sync.parameters import trainable_by_name
from trainingkit.sync.state import CORRECTION, ENTRIES, GRADIENTS_KEY, Scope

State = dict[str, Any]


def equalize_host_state(
    state: State, replica: HostReplica, module: nn.Module, optimizers: Sequence[Optimizer]
) -> State:
    """Give the ranks equal optimizer states, and return the state with the mean of their residuals and weights."""
    with detect_lost_peers():
        if is_local_steps(state):
            for optimizer in optimizers:
                align_host_optimizers(optimizer, trainable_by_name(module), replica)
        return merge_host_states(state, replica)


def merge_host_states(state: Mapping[str, Any], replica: HostReplica) -> State:
    """Return a synchronizer's state with the host's mean of the residuals and local weights that differ."""
    merged = _fold_owner_residuals(state, replica)
    if replica.ranks == 1:
        return merged
    corrections = all_gather_json(state.get(CORRECTION), replica.group)
    if any(correction != corrections[0] for correction in corrections):
        merged.pop(CORRECTION, None)  # The host's share of the batch is measured again.
    holders = dict(_find_rank_tensors(merged))
    own = {path: holder[key] for path, (holder, key) in holders.items()}
    for path in _find_differing(own, replica.group):
        holder, key = holders[path]
        total = own[path].to("cpu", torch.float32, copy=True, memory_format=torch.contiguous_format)
        replica.all_reduce(total)
        holder[key] = total.div_(replica.ranks).to(own[path].dtype)
    return merged


def align_host_optimizers(optimizer: Optimizer, named: Mapping[str, nn.Parameter], replica: HostReplica) -> None:
    """Give all ranks each parameter's optimizer state from the first rank that has one."""
    if replica.ranks == 1:
        return
    stateful = [name for name, parameter in named.items() if optimizer.state.get(parameter)]
    by_rank = all_gather_json(stateful, replica.group)
    common = set(stateful).intersection(*by_rank)
    for source, names in enumerate(by_rank):
        for name in sorted(set(names) - common):
            _copy_optimizer_state(optimizer, named[name], source, replica.group)
        common.update(names)
    entries = ((f"{name}/{key}", value) for name in common for key, value in optimizer.state[named[name]].items())
    own = {path: value for path, value in entries if isinstance(value, Tensor)}
    for path in _find_differing(own, replica.group):
        _broadcast(own[path], 0, replica.group)


def _copy_optimizer_state(optimizer: Optimizer, parameter: nn.Parameter, source: int, group: dist.ProcessGroup) -> None:
    """Create a parameter's state where it is missing, and copy its tensors. A nested state is not copied."""
    state = optimizer.state[parameter]
    numbers = {key: value for key, value in state.items() if isinstance(value, int | float)}
    layouts = {
        key: [list(value.shape), str(value.dtype).removeprefix("torch."), value.is_cpu]
        for key, value in state.items()
        if type(value) is Tensor
    }
    numbers, layouts, entries = all_gather_json([numbers, layouts, len(state)], group)[source]
    if len(numbers) + len(layouts) < entries:
        return
    state.update(numbers)
    for key, (shape, dtype, is_cpu) in sorted(layouts.items()):
        if key not in state:
            state[key] = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu" if is_cpu else parameter.device)
        _broadcast(state[key], source, group)


def _broadcast(tensor: Tensor, source: int, group: dist.ProcessGroup) -> None:
    values = tensor.to("cpu", copy=True, memory_format=torch.contiguous_format)
    broadcast_tensor(values.view(-1).view(torch.uint8), group, source)
    tensor.copy_(values)


def _fold_owner_residuals(state: Mapping[str, Any], replica: HostReplica) -> State:
    """Copy a state's dicts. If this rank owns no shard now, add an owner's residuals to its own."""
    folded = {
        key: _fold_owner_residuals(value, replica) if isinstance(value, dict) else value for key, value in state.items()
    }
    if {"own", "answer"} <= state.keys() and not replica.owns_shard:
        folded |= fold_owner_residuals(extract_residuals(folded), replica.hosts * replica.ranks)
    return folded


def _find_differing(tensors: Mapping[str, Tensor], group: dist.ProcessGroup) -> list[str]:
    """Return the names of the tensors that all ranks have, but with different values."""
    # Cloning reads a tensor that a snapshot has left on disk.
    digests = all_gather_json({name: tensor_digest(tensor.clone()) for name, tensor in tensors.items()}, group)
    common = sorted(set(tensors).intersection(*digests))
    return [name for name in common if len({of_rank[name] for of_rank in digests}) > 1]


def _find_rank_tensors(
    state: State, path: str = "", *, is_per_rank: bool = False
) -> Iterator[tuple[str, tuple[State, str]]]:
    """Yield the path of each floating-point tensor that belongs to one rank, with the dict and key that hold it."""
    for key, value in state.items():
        if key == UNSENT:  # The repeated exchange averages these gradients, with their weights.
            continue
        is_own = is_per_rank or Scope.RANK in ENTRIES.get(key, Scope.NOTHING)
        if isinstance(value, dict) and (is_own or key == GRADIENTS_KEY):
            yield from _find_rank_tensors(value, f"{path}/{key}", is_per_rank=is_own)
        elif is_own and isinstance(value, Tensor) and value.is_floating_point():
            yield f"{path}/{key}", (state, key)
