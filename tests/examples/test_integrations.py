"""The examples for other trainers run unmodified under torchrun with the real libraries, and learn."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from ranks.cli import start_cli

pytestmark = pytest.mark.long

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", ["accelerate_loop", "lightning_callback", "transformers_trainer"])
def test_third_party_trainer_reduces_the_loss_with_compress(tmp_path: Path, name: str) -> None:
    launch = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    environment = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    run = start_cli([str(EXAMPLES / f"{name}.py")], cwd=tmp_path, command=launch, env=environment)
    try:
        done = run.wait(280)
    finally:
        run.kill()
    assert done.code == 0, done.stderr
    first, last, sent = re.findall(r"loss ([0-9.]+) -> ([0-9.]+), sent ([0-9]+) bytes", done.stdout)[0]
    assert float(last) < 0.7 * float(first)
    assert int(sent) > 0
