"""Each public name is imported on first use, and `compress` loads nothing of the trainer."""

from __future__ import annotations

import subprocess
import sys

import pytest

import trainingkit

SCRIPT = """
import sys
import torch
import trainingkit

torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
trainingkit.compress(torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64)))
print(*sys.modules)
"""
PACKAGES = {"api", "sync", "exchange", "codec", "kernels", "tuning", "cluster", "device", "compat", "core"}
MODULES = {
    "config",
    "config.rules",
    "models",
    "models.parameters",
    "models.registry",
    "models.step_statistics",
    "optim",
    "optim.check_optimizer",
    "optim.fused_adamw",
    "optim.registry",
    "optim.trial_step",
    "optim.weight_average",
    "upgrade",
    "upgrade.optimizer_groups",
    "upgrade.sync_states",
}
"""The only modules of other packages that `compress` may load. They import nothing heavy."""
LIBRARIES = {"transformers", "peft", "datasets", "pyarrow", "safetensors", "plotly", "cyclopts", "rich"}


@pytest.mark.long
def test_compress_loads_only_what_it_needs() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    loaded = set(done.stdout.split())
    ours = {name.removeprefix("trainingkit.") for name in loaded if name.startswith("trainingkit.")}
    assert "sync.build" in ours and "api.attachment" not in ours
    assert not {name for name in ours if name.partition(".")[0] not in PACKAGES} - MODULES
    assert not loaded & LIBRARIES


def test_top_level_package_provides_every_public_name() -> None:
    assert set(trainingkit.__all__) <= set(dir(trainingkit))
    for name in trainingkit.__all__:
        assert getattr(trainingkit, name).__name__ == name
    with pytest.raises(AttributeError, match="has no attribute 'missing'"):
        _ = trainingkit.missing
