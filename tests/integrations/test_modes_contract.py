"""Every entry point trains, saves and resumes in every mode, and a host can join where the entry point allows that."""

import contextlib
import inspect
import re

import pytest
import torch

from ranks import until
from support import modes_job
from support.elastic_runs import DEADLINE_S, Hosts, final_weights, settings
from support.modes_job import BATCH, LR, SAMPLES
from support.ports import reserve_port
from trainingkit.core.runfolder import RunFolder

STEPS = 320
SCRIPT = "modes_job.py"
MODES = {"synchronous": "all|int8", "hidden": "hidden|all|int8", "local": "stream(3)|all|int8"}
ENTRIES = ("recipe", "attach", "trainer", "compress", "launch")
LONG_CASES = {("recipe", "local"), ("trainer", "local"), ("launch", "local"), ("launch", "hidden")}
RECIPE = f"""
workers = 1
run = {{ steps = {STEPS}, threads = 1, device = "cpu" }}
model = {{ kind = "python", ref = "{SCRIPT}:Net" }}
data = {{ kind = "python", ref = "{SCRIPT}:data" }}
optimizer = {{ kind = "sgd", lr = {LR}, momentum = 0.0, weight_decay = 0.0 }}
schedule = {{ kind = "constant" }}
step = {{ clip_norm = 0.0 }}
precision = {{ compute = "fp32" }}
batch = {{ size = {BATCH}, global = {BATCH} }}
"""


class Job(Hosts):
    def folder(self, host):
        return super().run(host).root.parents[1]

    def run(self, host):
        """Return the host's only run folder, which `launch` names itself."""
        return next(map(RunFolder, self.folder(host).glob("runs/modes_job-*")), super().run(host))

    def begin(self, host, *words, is_slow=False):
        folder = self.folder(host)
        folder.mkdir(exist_ok=True)
        (folder / SCRIPT).write_text(inspect.getsource(modes_job))
        (folder / "modes.toml").write_text(RECIPE)
        (folder / "passes").write_text("")
        for path in folder.glob("weights-*"):
            path.unlink()
        if is_slow:
            (folder / "slow").touch()
        self.start(host, *words, env={"CONTROL": str(folder), "XDG_CACHE_HOME": str(folder / "cache")})

    def wait_for_passes(self, host, world_sizes):
        def has_computed():
            return world_sizes in (self.folder(host) / "passes").read_text()

        process = self.commands[host].process
        until(lambda: has_computed() or process.poll() is not None, deadline_s=DEADLINE_S, what="passes")
        assert has_computed(), self.output()

    def script_weights(self):
        return [torch.load(path) for path in self.folder(0).parent.glob("*/weights-*")]


def join_stop_and_resume(job, entry, codec):
    """Let a second host join, stop the run, and do both again until it finishes. Return all final weights."""
    invite = ("--invite", "--listen", f"127.0.0.1:{reserve_port()}")
    options = (*settings(f"sync.codec={codec}", "run.folder=runs/job", "run.tune=false", "balance=off"), *invite)
    arguments = (entry, codec, str(STEPS))
    command = {
        "recipe": ("train", "modes.toml", *options),
        "trainer": ("train", SCRIPT, *options, "--", *arguments),
        "attach": ("launch", *invite, SCRIPT, *arguments),
    }[entry]
    for is_resumed in (False, True):
        job.begin(0, *command, is_slow=True)
        invitation = job.expect(0, r"(tk\d://\S+)\s")[1]
        job.wait_for_passes(0, "111")
        join = ("launch", "--join", invitation, SCRIPT, *arguments)
        job.begin(1, *(join if entry == "attach" else ("join", invitation, "--allow-code")), is_slow=True)
        for host in (1, 0):
            job.wait_for_passes(host, "22222")
        if not is_resumed:
            job.run(0).stop.touch()
            job.finish(75, 0, 1)
    for host in (0, 1):
        (job.folder(host) / "slow").unlink()
    job.finish(0, 0, 1)
    assert re.search(r"Continuing after step \d", job.commands[0].stdout())
    return [*job.script_weights(), *(final_weights(job.run(host))[1] for host in (0, 1))]


def save_and_resume(job, entry, codec):
    """Train half of the steps, and then the rest from the script's own checkpoint. Return each rank's weights."""
    options = ("--codec", codec) if entry == "launch" else ()
    for steps in (STEPS // 2, STEPS):
        job.begin(0, "launch", "--standalone", "--nproc-per-node=2", *options, "--", SCRIPT, entry, codec, str(steps))
        job.finish(0, 0)
    return job.script_weights()


@pytest.mark.parametrize(
    ("entry", "mode"),
    [
        pytest.param(entry, mode, marks=pytest.mark.long if (entry, mode) in LONG_CASES else pytest.mark.slow)
        for entry in ENTRIES
        for mode in MODES
    ],
)
@pytest.mark.usefixtures("preloaded_trainer")
def test_all_ranks_end_with_one_model_that_has_every_update(tmp_path, entry, mode):
    with contextlib.ExitStack() as stack:
        job = Job(tmp_path, stack)
        run = save_and_resume if entry in ("compress", "launch") else join_stop_and_resume
        weights, *others = run(job, entry, MODES[mode])

    assert others
    for other in others:
        torch.testing.assert_close(other, weights, rtol=0, atol=0)
    behind = STEPS + weights["clock"].mean().item() / LR
    assert abs(behind) < 0.1
    uses = -weights["seen"] * BATCH / LR
    # Under `launch`, the first rank's samples stand in for the other's in the last local steps of each run.
    tolerance = 2.5 if (entry, mode) == ("launch", "local") else 0.5
    assert (uses - STEPS * BATCH / SAMPLES).abs().max() < tolerance
    model = modes_job.Net()
    model.load_state_dict(weights)
    assert model.error(torch.stack([row["x"] for row in modes_job.data()[0]])) < 0.02  # It starts at 1.3.
