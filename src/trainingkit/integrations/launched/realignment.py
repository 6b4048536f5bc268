"""Make replicas equal again when a launched script brings back state from local steps.

A checkpoint, a moving average or a pruning mask that a rank has derived from its own weights differs between ranks.
Synchronous steps would keep that difference forever. Rank 0's weights win, and optimizer states are averaged.
All ranks must call these functions.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.sync.alignment import align_tensors, same_on_all_ranks
from trainingkit.sync.control import max_over_ranks
from trainingkit.sync.local_steps.merge_optimizers import merge_optimizer_states, optimizer_parameters
from trainingkit.sync.script.drift import exceeds_weight_tolerance
from trainingkit.sync.script.writes import summarize

Named = Mapping[str, nn.Parameter]


def align_written_weights(named: Named, digest_before: str, group: dist.ProcessGroup) -> None:
    """Copy those of rank 0's parameters that a write has made unequal.

    Args:
        digest_before: The digest of the weights before the write. If it differs too, as on unequal hardware, small
            differences are left alone. They would otherwise be sent in every step.
    """
    if same_on_all_ranks(digest_before, group):
        align_tensors(named, group)
        return
    own = summarize(named)
    first = own._replace(values=own.values.to("cpu", copy=True))
    dist.broadcast(first.values, group_src=0, group=group)
    flags = []
    for (norm, sample), (first_norm, first_sample) in zip(own.split().values(), first.split().values(), strict=True):
        is_sample_distant = len(sample) > 0 and exceeds_weight_tolerance(sample - first_sample, first_sample)
        flags.append(is_sample_distant or exceeds_weight_tolerance(norm - first_norm, first_norm))
    agreed = max_over_ranks(group, flags)
    align_tensors({name: named[name] for name, differs in zip(named, agreed, strict=True) if differs}, group)


def has_unequal_state(optimizer: Optimizer, named: Named, group: dist.ProcessGroup) -> bool:
    """Return whether the ranks' optimizers hold the same parameters of `named`, but different states for them."""
    names = {parameter: name for name, parameter in named.items()}
    parameters = optimizer_parameters(optimizer, names)
    states = [optimizer.state.get(parameter) or {} for parameter in parameters]
    tensors = [value for state in states for value in state.values() if isinstance(value, torch.Tensor)]
    if same_on_all_ranks(combined_digest(map(tensor_digest, tensors)), group):
        return False
    own = [names[parameter] for parameter in parameters]
    return all(theirs == own for theirs in all_gather_json(own, group))


def align_optimizer(optimizer: Optimizer, named: Named, group: dist.ProcessGroup) -> None:
    """Average an optimizer's state for the parameters of `named`, and adopt rank 0's settings."""
    merge_optimizer_states(optimizer, group, torch.device("cpu"), set(named.values()))
