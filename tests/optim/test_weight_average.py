"""An average that has missed updates gives the current weights all of their share."""

import pytest
import torch

from trainingkit.optim.weight_average import adopt_average, update_average


def average_of(values: dict[int, float]) -> float:
    weight = torch.nn.Parameter(torch.zeros(()))
    weight.grad = torch.zeros(())
    optimizer = torch.optim.SGD([weight])
    for update, value in values.items():
        weight.data.fill_(value)
        update_average(optimizer, update)
    adopt_average(optimizer)
    assert not optimizer.state[weight]
    return weight.item()


def test_missed_updates_count_as_the_current_weights() -> None:
    earlier = dict.fromkeys(range(1, 201), 0.0)
    every_update = average_of(earlier | dict.fromkeys(range(201, 211), 1.0))
    assert 0.5 < every_update < 0.7
    assert average_of(earlier | {210: 1.0}) == pytest.approx(every_update, abs=1e-5)
