"""`bench update` on a tiny model: all implementations compute the same update, and the result is written."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from ranks.cli import run_cli
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.suite import update


@pytest.mark.long
def test_short_run_writes_all_checks(tmp_path: Path) -> None:
    argv = ["bench", "update", "--models", "tiny", "--minutes", "0.1", "--seeds", "0", "--json", "update.json"]
    done = run_cli(argv, cwd=tmp_path, deadline_s=60)
    assert done.code in (0, 1), done.stderr
    checks = {check.name: check for check in read(tmp_path / "update.json").checks}
    assert set(checks) == {"vs_torch_fused[tiny]", "vs_loop[tiny]", "bytes_per_parameter[tiny]", "step_cost"}
    assert checks["bytes_per_parameter[tiny]"].value < 7
    assert "loss" not in done.stdout, "no progress of the training inside"


def test_all_implementations_compute_the_same_update() -> None:
    torch.manual_seed(0)
    start = [torch.randn(shape) * 0.02 for shape in ((80, 64), (64,))]
    gradients = [torch.randn_like(tensor) for tensor in start]
    found = {}
    for name in (update.RECIPE, update.FUSED, update.LOOP, update.RECIPE_8BIT):
        model = torch.nn.ParameterList(torch.nn.Parameter(tensor.clone()) for tensor in start)
        for parameter, gradient in zip(model, gradients, strict=True):
            parameter.grad = gradient.clone()
        update.build_update_functions(model)[0][name]()
        found[name] = torch.cat([parameter.detach().view(-1) for parameter in model])
    moved = (found[update.FUSED] - torch.cat([tensor.view(-1) for tensor in start])).norm()
    assert torch.equal(found[update.RECIPE], found[update.FUSED])
    for name in (update.LOOP, update.RECIPE_8BIT):
        assert (found[name] - found[update.FUSED]).norm() < 1e-3 * moved, name


@pytest.mark.slow
def test_busy_option_compares_default_and_fixed_thread_counts(tmp_path: Path) -> None:
    argv = ["bench", "update", "--busy", "1", "--minutes", "0.01", "--json", "busy.json"]
    done = run_cli(argv, cwd=tmp_path, deadline_s=110)
    assert done.code in (0, 1), done.stderr
    result = read(tmp_path / "busy.json")
    assert [check.name for check in result.checks] == ["default_vs_best_threads"]
    assert {update.DEFAULT, "run.threads=1"} <= {row["way"] for row in result.rows}
