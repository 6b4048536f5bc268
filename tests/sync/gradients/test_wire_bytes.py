"""Reported bytes match the formula and the kernel's interface counters, and confirm the documented savings."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from ranks.cli import run_cli
from support.system import require_lab

pytestmark = pytest.mark.long

PROGRAM = Path(__file__).with_name("wire_run.py")
INT4, TOPK = "all|int4(block=64)", "topk(density=0.05, chunk=4096)|int4"


@pytest.fixture(scope="module")
def measured(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, Any]]:
    """Run `wire_run` in an isolated network namespace, and return its byte counts by codec."""
    if os.geteuid() != 0:
        pytest.skip("a network namespace needs root")
    require_lab()
    folder = tmp_path_factory.mktemp("wire")
    command = (sys.executable, str(PROGRAM))
    done = run_cli(
        [str(folder / "store")], cwd=folder, deadline_s=110, command=command, env={"GLOO_SOCKET_IFNAME": "lo"}
    )
    assert done.code == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


def test_measured_model_has_the_documented_size(measured: dict[str, dict[str, Any]]) -> None:
    assert 10.6e6 < measured["none"]["parameters"] < 11e6
    assert measured[INT4]["buckets"] > 10, "buckets of about 2 MB"


@pytest.mark.parametrize("codec", [INT4, TOPK])
def test_counted_bytes_match_the_formula(measured: dict[str, dict[str, Any]], codec: str) -> None:
    assert measured[codec]["counted"] == measured[codec]["formula"]


@pytest.mark.parametrize("codec", ["none", INT4, TOPK])
def test_counted_bytes_match_interface_counters(measured: dict[str, dict[str, Any]], codec: str) -> None:
    found = measured[codec]
    assert found["counted"] <= found["interface"] <= 1.05 * found["counted"], found


@pytest.mark.parametrize(("codec", "share"), [(INT4, 7), (TOPK, 20)])
def test_interface_counters_confirm_the_savings_over_ddp(
    measured: dict[str, dict[str, Any]], codec: str, share: int
) -> None:
    assert share * measured[codec]["interface"] <= measured["none"]["interface"]
