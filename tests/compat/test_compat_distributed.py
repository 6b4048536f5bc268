"""What this package does without the names that an older PyTorch lacks."""

from __future__ import annotations

import dataclasses

import pytest
from torch.distributed.launcher import api

from trainingkit.compat.distributed import launch_config


@dataclasses.dataclass
class LaunchConfig211:
    """As PyTorch 2.11 has it: no `shutdown_timeout`."""

    min_nodes: int


def test_a_launch_without_shutdown_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    assert launch_config(shutdown_timeout=7, min_nodes=1, max_nodes=1, nproc_per_node=1).shutdown_timeout == 7
    monkeypatch.setattr(api, "LaunchConfig", LaunchConfig211)
    assert launch_config(shutdown_timeout=7, min_nodes=1) == LaunchConfig211(1)
