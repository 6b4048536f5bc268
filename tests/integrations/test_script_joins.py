"""A host that joins a Trainer script over a slow link costs little, and is told early if it would not help."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ranks import until
from support.elastic_runs import changes
from trainingkit.core.runfolder import RunFolder
from trainingkit_lab.netlab import Lab, LabSpec

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
COMMAND = str(Path(sys.executable).with_name("trainingkit"))
SCRIPT = """
import os, threading, torch
from transformers import Trainer, TrainerCallback, TrainingArguments

class Steps(TrainerCallback):
    def on_step_end(self, *_, **__):
        print("STEP", flush=True)

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        threading.Event().wait(float(os.environ["PASS_S"]))
        return ((super().forward(x) - labels[:, None]).square().mean(),)

torch.manual_seed(0)
model = Model(8, {parameters} // 8, bias=False)
rows = [dict(x=torch.randn(8), labels=1.0) for _ in range(4096)]
arguments = TrainingArguments(
    "out", per_device_train_batch_size=2, gradient_accumulation_steps={accumulation}, max_steps=100_000,
    use_cpu=True, report_to="none", save_strategy="no", disable_tqdm=True,
)
Trainer(model, arguments, train_dataset=rows, callbacks=[Steps]).train()
"""


class Pair:
    """Two hosts with 2 Mbit/s and a round trip of 150 ms."""

    def __init__(self, lab, folder):
        self.lab = lab
        self.run = RunFolder(lab.disk(0).work / "runs/job")
        self._folder = folder
        self._processes = []

    def train(self, passes_s, *options, parameters, accumulation=2):
        """Start the script on the first host, and join the second one after three steps."""
        (self.lab.disk(0).work / "train.py").write_text(SCRIPT.format(parameters=parameters, accumulation=accumulation))
        self._start(0, passes_s[0], "train", "train.py", "--set", "run.folder=runs/job", *options, "--invite")
        self._start(1, passes_s[1], "join", self.expect(0, r"(tk1://\S+)(.*?STEP){3}")[1], "--allow-code")

    def output(self, host):
        return " ".join((self._folder / f"{host}.log").read_text().split())

    def expect(self, host, pattern):
        def is_decided():
            return re.search(pattern, self.output(host)) or any(each.poll() is not None for each in self._processes)

        until(is_decided, deadline_s=250, what=pattern)
        match = re.search(pattern, self.output(host))
        assert match, [self.output(each)[-3000:] for each in range(len(self._processes))]
        return match

    def _start(self, host, pass_s, *words):
        env = os.environ | {"OMP_NUM_THREADS": "1", "PASS_S": str(pass_s)}
        with (self._folder / f"{host}.log").open("w") as log:
            self._processes.append(self.lab.run(host, [COMMAND, *words], env=env, stdout=log, stderr=subprocess.STDOUT))


@pytest.fixture
def pair(can_lab, tmp_path):
    with Lab(LabSpec(hosts=2, link="2mbit", delay_s=0.075, disks=tmp_path / "disks")) as lab:
        yield Pair(lab, tmp_path)


@pytest.mark.parametrize(
    ("accumulation", "reason"),
    [(2, "its link carries"), pytest.param(1, "gradient_accumulation_steps is only 1", marks=pytest.mark.slow)],
)
def test_a_host_that_would_not_help_is_a_spare_without_interrupting_the_run(pair, accumulation, reason):
    pair.train((0.02, 0.02), parameters=1 << 22, accumulation=accumulation)
    pair.expect(0, "is a spare.*STEP|has joined")
    assert f"This host is a spare, because {reason}" in pair.output(1)
    assert not changes(pair.run) and "Downloading the" not in pair.output(1)


def test_a_single_worker_trains_during_the_download_and_pauses_for_few_bytes(pair):
    parameters = 1 << 18
    pair.train((0.5, 0.5), "--set", "sync.max_every=1", parameters=parameters)  # Streaming would need no pause.
    pair.expect(1, "Downloading the weights while the run continues.*has joined(.*?STEP){8}")
    (run,) = (RunFolder(path.parent) for path in pair.lab.disk(1).work.glob("runs/*/metrics"))
    joins = [each.detail for folder in (pair.run, run) for each in changes(folder, "join")]
    assert len({each["digest"] for each in joins}) == 1
    assert 0 < max(each["copied_bytes"] for each in joins) < 1.5 * parameters


def test_a_slow_first_host_says_that_the_joiner_alone_would_be_faster(pair):
    pair.train((0.45, 0.02), "--set", "sync.codec=none", parameters=512, accumulation=4)
    joiner = pair.expect(0, r"(\S+) \(rank 1\) has joined")[1]
    pair.expect(0, f"Warning: {joiner} alone would be faster")
