"""`compress(model)` on two hosts with simulated GPUs. The choice depends on real time, so these tests are `slow`."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from trainingkit_lab.netlab import Lab, LabSpec

pytestmark = [pytest.mark.gpu(2, simulated=True), pytest.mark.slow, pytest.mark.alone]
SCRIPT = Path(__file__).with_name("gpu_auto_script.py")
PLAIN = "auto: none"
FUSED_KERNELS = {"SIMULATED_CUDA_TRITON": "numba"}
"""Simulated on a CPU, the fallback to torch operations is about as slow as the link, so "auto" stays plain."""


def levels_on(spec: LabSpec, folder: Path) -> list[str]:
    """Run the training script in a lab, and return the compression level of each step."""
    with Lab(spec) as lab:
        lab.launch([sys.executable, str(SCRIPT), str(folder / "levels.json")], env=FUSED_KERNELS, deadline_s=200)
    return json.loads((folder / "levels.json").read_text())


def test_auto_compresses_at_25_mbit(can_lab: None, tmp_path: Path) -> None:
    levels = levels_on(LabSpec(hosts=2, link="25mbit"), tmp_path)
    assert PLAIN not in levels, levels


def test_auto_stays_plain_on_an_unshaped_link(can_lab: None, tmp_path: Path) -> None:
    assert set(levels_on(LabSpec(hosts=2), tmp_path)) == {PLAIN}
