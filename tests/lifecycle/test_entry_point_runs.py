"""One short, real run of each entry point on two workers. `make test` has them, however long they take."""

import contextlib
import shutil

import pytest
import torch

from support import modes_job
from support.elastic_runs import Hosts, final_weights, settings
from support.modes_job import BATCH, LR, SAMPLES
from support.open_runs import INVITATION

pytestmark = pytest.mark.always

EPOCHS = 4
STEPS = EPOCHS * SAMPLES // BATCH
STREAM = "stream(3)|none"
SCRIPT = "modes_job.py"
RECIPE = f"""
run = {{ steps = {STEPS}, threads = 1, device = "cpu" }}
model = {{ kind = "python", ref = "{SCRIPT}:Net" }}
data = {{ kind = "python", ref = "{SCRIPT}:data" }}
optimizer = {{ kind = "sgd", lr = {LR}, momentum = 0.0, weight_decay = 0.0 }}
schedule = {{ kind = "constant" }}
step = {{ clip_norm = 0.0 }}
precision = {{ compute = "fp32" }}
batch = {{ size = {BATCH // 2} }}
"""
OPTIONS = settings(f"sync.codec={STREAM}", "run.folder=runs/job", "run.tune=false", "balance=off")
LAUNCH = ("launch", "--standalone", "--nproc-per-node=2", "--", SCRIPT)
SCRIPT_COMMANDS = {
    "trainer": ("train", SCRIPT, "--workers", "2", *OPTIONS, "--"),
    "attach": LAUNCH,
    "compress": LAUNCH,
    "launch": LAUNCH,
}


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        for host in (0, 1):
            folder = hosts.run(host).root.parents[1]
            folder.mkdir(exist_ok=True)
            shutil.copy(modes_job.__file__, folder)
            (folder / "modes.toml").write_text(RECIPE)
        yield hosts


def assert_every_update_arrived(first, *others):
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)
    assert (-first["clock"] / LR).tolist() == pytest.approx([STEPS] * len(first["clock"]), abs=0.01)
    assert (-first["seen"] * BATCH / LR).tolist() == pytest.approx([EPOCHS] * SAMPLES, abs=0.01)


def test_recipe_streams_on_two_invited_hosts(hosts):
    hosts.start(0, "train", "modes.toml", "--workers=1", *OPTIONS, "--hosts=2", "--invite", "--listen=127.0.0.1:0")
    hosts.start(1, "join", hosts.expect(0, INVITATION)[1], "--allow-code")
    hosts.finish(0, 0, 1)

    assert "Final synchronization" in hosts.commands[0].stdout()
    assert_every_update_arrived(*(final_weights(hosts.run(host))[1] for host in (0, 1)))


@pytest.mark.parametrize("entry", SCRIPT_COMMANDS)
def test_script_trains_on_two_workers(hosts, tmp_path, entry):
    hosts.start(0, *SCRIPT_COMMANDS[entry], entry, STREAM, str(STEPS), env={"CONTROL": str(tmp_path)})
    hosts.finish(0, 0)

    results = [torch.load(path) for path in tmp_path.glob("weights-*")]
    assert len(results) == (1 if entry == "trainer" else 2)  # One worker of a host finishes a Trainer script.
    assert_every_update_arrived(*results)
