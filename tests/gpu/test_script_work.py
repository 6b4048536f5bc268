"""A step of `trainingkit train SCRIPT` does no more work on a GPU than a step of the plain script."""

import json
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from ranks.cli import start_cli
from simulated_cuda import trace
from support.gpu_sync_runs import device_of
from trainingkit.integrations.unchanged.batches import MicroBatch
from trainingkit.integrations.unchanged.samples import Samples

DEADLINE_S = 600
pytestmark = [pytest.mark.gpu(1, simulated=True), pytest.mark.timeout(2 * DEADLINE_S)]
SCRIPT = Path(__file__).parents[1] / "support/measured_script.py"
NOTHING_TO_SAVE = ("full-liger", "one-sample")
OTHERS = ("lora", "lora-hub-kernels", "lora-flash", "lora-one-batch", "qlora-long", "qlora-dpo", "qlora-tuned")


def measure(folder, words, **options):
    folder.mkdir()
    shutil.copy(SCRIPT, folder)
    done = start_cli(words, cwd=folder, **options).wait(DEADLINE_S)
    assert done.code == 0, done.stdout + done.stderr
    return json.loads((folder / "work.json").read_text())


@pytest.mark.parametrize("names", [NOTHING_TO_SAVE, pytest.param(OTHERS, marks=pytest.mark.slow)], ids="+".join)
def test_a_step_does_no_more_work_than_the_plain_one(tmp_path, names):
    plain_runs = measure(tmp_path / "plain", names, command=(sys.executable, SCRIPT.name))
    our_runs = measure(tmp_path / "ours", ["train", SCRIPT.name, "--", *names])
    for name in names:
        ours, plain = our_runs[name], plain_runs[name]
        print(name, plain, ours, sep="\n")
        assert ours["loss"] == pytest.approx(plain["loss"], rel=1e-3)
        assert ours["kernels"] >= plain["kernels"]
        assert 0 < ours["operators"] <= 1.05 * plain["operators"]
        assert 0 < ours["traffic"] <= 1.05 * plain["traffic"]
        assert sum(ours["synchronizations"].values()) <= sum(plain["synchronizations"].values()) + 2
        if name == "one-sample":
            assert ours["calls"] <= 1.1 * plain["calls"]


def select_a_share(context):
    tokens = torch.arange(12).view(4, 3)
    batch = {name: tokens.to(device_of(context, "cuda")) for name in ("input_ids", "labels")}
    samples = Samples(SimpleNamespace(model=torch.nn.Linear(1, 1)), MicroBatch(batch, None, 1))
    with trace(operations=False) as traced:
        share = samples.select([3, 1]).inputs
    return share["input_ids"].tolist(), [wait.location for wait in traced.synchronizations]


def test_selecting_a_workers_samples_does_not_wait_for_the_gpu(pool):
    assert pool.run(select_a_share, 1) == [([[9, 10, 11], [3, 4, 5]], [])]
