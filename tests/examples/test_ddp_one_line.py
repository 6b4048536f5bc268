"""The DDP example learns under torchrun with and without `compress`, and compression saves bytes."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from ranks.cli import start_cli

EXAMPLE = Path(__file__).parents[2] / "examples" / "ddp_one_line.py"
PARAMETERS = 256 * 128 + 2 * 6 * (128 * 128 + 128) + 129 * 256  # The embedding, two GRU layers and the head.


def torchrun(folder: Path, *options: str) -> tuple[list[float], list[int]]:
    """Run the example on two ranks. Return its losses, and the bytes per step that it prints."""
    command = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", str(EXAMPLE))
    run = start_cli(options, cwd=folder, command=command, env={"OMP_NUM_THREADS": "1"})
    try:
        done = run.wait(100)
    finally:
        run.kill()
    assert done.code == 0, done.stderr
    losses = [float(found) for found in re.findall(r"loss ([0-9.]+)", done.stdout)]
    return losses, [int(found) for found in re.findall(r"(\d+) bytes per step", done.stdout)]


@pytest.mark.long
def test_ddp_example_learns_and_compression_saves_bytes(tmp_path: Path):
    losses, (plain,) = torchrun(tmp_path, "--steps", "30")
    assert plain == 4 * PARAMETERS
    assert losses[-1] < losses[0] - 1.5
    squeezed, (same, fewer) = torchrun(tmp_path, "--steps", "30", "--compress")
    assert same == plain
    assert fewer < plain / 3
    assert abs(squeezed[-1] - losses[-1]) < 0.05
