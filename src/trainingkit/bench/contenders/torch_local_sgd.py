"""Local SGD written with PyTorch alone, as a rival that uses none of TrainingKit's synchronization.

PyTorch's `PeriodicModelAverager` sends the weights in fp32. This sends their changes in bf16, which halves the bytes,
and applies them with `torch.optim.SGD`, which is DiLoCo if it has momentum (Douillard et al., 2023).
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector

from trainingkit.bench.contender import Contender, Setting, dense_ring_bytes


def local_sgd(model: nn.Module, setting: Setting, *, period: int, outer_momentum: float = 0.0) -> Contender:
    """Average the ranks' weight changes every `period` steps. Only then do the ranks hold the same model."""
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    shared = parameters_to_vector(parameters).detach()
    outer = torch.optim.SGD([shared], lr=1.0, momentum=outer_momentum, nesterov=outer_momentum > 0)
    steps = 0

    @torch.no_grad()
    def finish() -> int:
        nonlocal steps
        steps += 1
        if steps % period:
            return 0
        change = (shared - parameters_to_vector(parameters)).div_(setting.ranks).bfloat16()
        dist.all_reduce(change, group=setting.group)
        shared.grad = change.float()
        outer.step()
        outer.zero_grad()
        for parameter, values in zip(parameters, shared.split([each.numel() for each in parameters]), strict=True):
            parameter.copy_(values.view_as(parameter))
        return dense_ring_bytes(model, setting.ranks, element_bytes=2)

    return Contender(f"local SGD every {period}", model, finish=finish, period=period)
