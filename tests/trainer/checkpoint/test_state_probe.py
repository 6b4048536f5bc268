"""The state probe samples a few elements to detect a script's changes, regardless of memory layout."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable

import pytest
import torch
from torch import nn

from trainingkit.trainer.checkpoint.optimizer_settings import OPTIMIZER, PARAMETERS, probe


def trained_adamw(seed: int = 0, count: int = 3) -> torch.optim.AdamW:
    """Return an AdamW optimizer that has taken one step on random gradients."""
    generator = torch.Generator().manual_seed(seed)
    shapes = [(96, 64), (7,), (0,)] * count
    parameters = [nn.Parameter(torch.randn(shape, generator=generator)) for shape in shapes]
    for parameter in parameters:
        parameter.grad = torch.randn(parameter.shape, generator=generator)
    optimizer = torch.optim.AdamW(parameters)
    optimizer.step()
    return optimizer


def first_parameter(optimizer: torch.optim.Optimizer) -> nn.Parameter:
    return optimizer.param_groups[0]["params"][0]


CHANGES: list[tuple[str, Callable[[torch.optim.Optimizer], object]]] = [
    (PARAMETERS, lambda o: first_parameter(o).data.clamp_(-1.0, 1.0)),
    (PARAMETERS, lambda o: setattr(first_parameter(o), "data", first_parameter(o).data + 1e-6)),
    (OPTIMIZER, lambda o: o.state.clear()),
    (OPTIMIZER, lambda o: o.state[first_parameter(o)]["exp_avg"].mul_(0.5)),
    (OPTIMIZER, lambda o: o.state[first_parameter(o)]["step"].add_(1)),
    (OPTIMIZER, lambda o: o.state[first_parameter(o)].pop("exp_avg_sq")),
    (OPTIMIZER, lambda o: o.state[first_parameter(o)].update(count=3)),
]


@pytest.mark.parametrize(("part", "change"), CHANGES, ids=range(len(CHANGES)))
def test_probe_changes_only_for_the_modified_part(part: str, change: Callable[[torch.optim.Optimizer], object]) -> None:
    optimizer = trained_adamw()
    before = probe(optimizer)
    assert before == probe(trained_adamw()) and before.keys() == {PARAMETERS, OPTIMIZER}
    change(optimizer)
    after = probe(optimizer)
    assert {name for name in before if before[name] != after[name]} == {part}


def test_probe_is_independent_of_memory_layout() -> None:
    values = torch.randn(4, 3, 5, 5)
    other = values.to(memory_format=torch.channels_last)
    assert not other.is_contiguous()
    wide = torch.stack([values, values])[1]
    found = [probe(torch.optim.SGD([nn.Parameter(each)])) for each in (values, other, wide)]
    assert found[0] == found[1] == found[2]


def test_probe_of_batched_tensors_is_the_checksum_that_journals_store() -> None:
    tensors = [torch.randn(shape) for shape in [(9, 11), (), (0,), (300, 200), (64,), (65,), (3, 1000)]]
    tensors.append(torch.randn(30, 7).T)
    expected = 0
    for tensor in tensors:
        values = tensor.flatten().numpy()
        expected = zlib.crc32(values[:: max(1, math.ceil(len(values) / 64))].tobytes(), expected)
    assert probe(torch.optim.SGD(map(nn.Parameter, tensors)))[PARAMETERS] == expected


def test_probe_covers_each_of_many_tensors() -> None:
    optimizer = trained_adamw(count=64)
    parameters = optimizer.param_groups[0]["params"]
    before = probe(optimizer)
    parameters[-2].data.mul_(2.0)
    assert probe(optimizer)[PARAMETERS] != before[PARAMETERS]
