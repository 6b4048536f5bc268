"""The kernel's peak memory counter is read and reset."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from ranks.cli import run_cli
from trainingkit.cluster.peak_memory import CLEAR_REFS

BLOCK_BYTES = 128 << 20
PROGRAM = f"""
import mmap, torch
from trainingkit.cluster.peak_memory import peak_bytes, process_bytes, reset_peak

cpu = torch.device("cpu")
reset_peak(cpu)
before = process_bytes()["VmRSS"]
mmap.mmap(-1, {BLOCK_BYTES}, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()
print(peak_bytes(cpu) - before)
reset_peak(cpu)
print(peak_bytes(cpu) - before)
"""


@pytest.mark.skipif(not CLEAR_REFS.exists(), reason="this kernel cannot reset the peak")
def test_the_peak_includes_freed_memory_until_it_is_reset(tmp_path: Path) -> None:
    """A new process maps the block itself, so neither earlier tests nor malloc affect the result."""
    done = run_cli(["-c", PROGRAM], cwd=tmp_path, command=(sys.executable,))
    assert [round(int(line) / BLOCK_BYTES) for line in done.stdout.split()] == [1, 0], done.stderr
