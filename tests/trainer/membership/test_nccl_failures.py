"""Elastic runs on simulated GPUs survive failures that NCCL does not report, and still train like one process."""

import pytest

from parallel.replica_runs import update_error, write_recipe
from support import nccl_faults
from support.elastic_runs import changes
from support.split_runs import ROUNDING_ERROR, SAMPLES

STEPS = 6
SETTINGS = {
    "model.ref": f"{nccl_faults.__file__}:tied",
    "run.steps": STEPS,
    "run.folder": "runs/job",
    "run.device": "cuda",
    "batch.global": SAMPLES,
    "balance": "off",
}
SHORT_TIMEOUT = {"sync.timeout_s": 10}


@pytest.mark.gpu(4, simulated=True)
@pytest.mark.parametrize(
    ("fault", "workers", "settings", "remaining"),
    [
        ("dead_link", "1:2", SHORT_TIMEOUT, 2),
        ("blocked_call", "1:2", SHORT_TIMEOUT, 2),
        ("garbage", "1:2", {}, 2),
        ("second_death", "1:3", {}, 1),
        ("death", "2:4", {"parallel.shard": 2}, 2),
    ],
    ids=["dead_link", "blocked_call", "garbage", "second_death", "split"],
)
def test_survivors_apply_every_update_once(hosts, tmp_path, fault, workers, settings, remaining):
    recipe = write_recipe(tmp_path, SETTINGS | settings)
    hosts.start(0, "train", recipe, "--workers", workers, env={nccl_faults.VARIABLE: fault})
    hosts.finish(0, 0, allows_idle=True)
    assert min(each.detail["world_size"] for each in changes(hosts.run(0))) == remaining
    assert update_error(hosts.run(0).root, SAMPLES, STEPS) < ROUNDING_ERROR
