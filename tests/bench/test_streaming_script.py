"""`benchmarks/streaming.py` trains on two ranks, and resumes its result."""

import subprocess
import sys
from pathlib import Path

import pytest

from trainingkit.bench.result import read

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "streaming.py"


@pytest.mark.long
def test_streaming_is_compared_with_a_stored_ddp_run(tmp_path):
    path = tmp_path / "result.json"
    command = [sys.executable, SCRIPT, "--json", path, "--tasks", "field", "--methods", "ddp"]
    subprocess.run(command, check=True)
    assert "[1/1] field, seed 0, stream(8)" in subprocess.check_output([*command, "stream(8)"], text=True)
    result = read(path)
    ddp, streamed = result.rows
    assert streamed["initial"] == ddp["initial"] > 20 * ddp["final"]
    assert streamed["times_fewer_bytes"] == pytest.approx(8 * 32 / 4.25, rel=0.15)
    assert 0 < streamed["largest_drift"] < 0.3
    lost = (streamed["final"] - ddp["final"]) / (ddp["initial"] - ddp["final"])
    assert {check.name: check.value for check in result.checks} == {"median_kept@stream(8)": pytest.approx(1 - lost)}
