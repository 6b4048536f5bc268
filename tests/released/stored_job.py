"""Record a stopped `launch` job of two invited hosts with a release, and start it again with any version.

PYTHONPATH=RELEASE/src:tests python tests/released/stored_job.py tests/released/saved-COMMIT/job
"""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import socket
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from stored_runs import DEADLINE_S, expect

from ranks.cli import CliRun, start_cli

SCRIPT = """\
import json
import os
import signal
from pathlib import Path

import torch

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
checkpoint = Path(f"out/rank-{rank}.json")
start, weight = json.loads(checkpoint.read_text()) if checkpoint.exists() else (0, 0.0)
layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.constant_(layer.weight, weight)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
for _ in range(3):
    optimizer.zero_grad()
    (model(torch.ones(1)) - 128 * rank).square().sum().backward()
    optimizer.step()
checkpoint.parent.mkdir(exist_ok=True)
checkpoint.write_text(json.dumps([start + 3, layer.weight.item()]))
print(f"steps {start + 1} to {start + 3} end at {layer.weight.item():.1f}")
if "WAIT_FOR_STOP" in os.environ:
    signal.pause()
torch.distributed.destroy_process_group()
"""
PROJECT_SCRIPT = """\
import json
import os
import signal
from pathlib import Path

import torch

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
target = json.loads(Path("config/targets.json").read_text())[rank]
# Each rank continues from the file of the other host. Rank 0 pads its file, which is then sent only on demand.
checkpoint = Path(f"out/rank-{1 - rank}.json")
start, weight = json.loads(checkpoint.read_text()) if checkpoint.exists() else (0, 0.0)
layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.constant_(layer.weight, weight)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
for _ in range(3):
    optimizer.zero_grad()
    (model(torch.ones(1)) - target).square().sum().backward()
    optimizer.step()
checkpoint.parent.mkdir(exist_ok=True)
padding = " " * 2**20 if rank == 0 else ""
Path(f"out/rank-{rank}.json").write_text(json.dumps([start + 3, layer.weight.item()]) + padding)
torch.distributed.barrier()
print(f"steps {start + 1} to {start + 3} end at {layer.weight.item():.1f}")
if "WAIT_FOR_STOP" in os.environ:
    signal.pause()
torch.distributed.destroy_process_group()
"""
LAUNCH = ["launch", "--invite", "--hosts", "2", "--listen", "127.0.0.1:0"]


class Job(NamedTuple):
    """The argument of `--share`, each host's cache folder, and the text of each file on the first host."""

    shared: str
    cache: str
    files: dict[str, str]


JOBS = {
    "05f5421a": Job("out", "cache", {"fit.py": SCRIPT}),
    "0984cdf8": Job(".", ".cache", {"fit.py": PROJECT_SCRIPT, "config/targets.json": "[0, 128]\n"}),
}


@contextlib.contextmanager
def launched(root: Path, job: Job, **variables: str) -> Iterator[tuple[str, list[CliRun]]]:
    """Start the job on both hosts, and yield its invitation and their commands."""
    with contextlib.ExitStack() as stack:

        def start(host: str, words: list[str]) -> CliRun:
            command = start_cli(
                words, cwd=root / host, env={"XDG_CACHE_HOME": str(root / host / job.cache), **variables}
            )
            stack.callback(command.kill)
            return command

        first = start("host-0", [*LAUNCH, "--share", job.shared, "fit.py"])
        invitation = expect(first, r"trainingkit join (tk\S+) --allow-code")[1]
        yield invitation, [first, start("host-1", ["join", invitation, "--allow-code"])]


def restore(saved: Path, root: Path) -> Path:
    """Copy a recorded job to `root`, under the names that its release would have derived from that path."""
    shutil.copytree(saved, root)
    first = root / "host-0"
    origins = {"fit": (str(first), ["fit.py"]), "launch": (str(first),)}
    for run in list(root.glob("host-*/runs/*")):
        prefix = run.name.partition("-")[0]
        digest = _digest(repr((socket.gethostname(), *origins[prefix])))
        run.rename(run.with_name(f"{prefix}-{digest[:6]}"))
    (invitation,) = first.glob("*cache/trainingkit/invitations/*")
    invitation.rename(invitation.with_name(_digest(str(first / "fit.py"))[:12]))
    return root


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def record(target: Path) -> None:
    """Write both hosts' folders with the TrainingKit that is on the path."""
    job = JOBS[target.parent.name.removeprefix("saved-")]
    with tempfile.TemporaryDirectory(prefix="runs-") as temporary:
        root = Path(temporary)
        (root / "host-1").mkdir()
        (root / "host-0" / job.shared).mkdir(parents=True)
        for name, text in job.files.items():
            path = root / "host-0" / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        with launched(root, job, WAIT_FOR_STOP="1") as (_, commands):
            for command in commands:
                expect(command, "steps 1 to 3")
            (run,) = root.glob("host-0/runs/*")
            (run / "stop").touch()
            assert [command.wait(DEADLINE_S).code for command in commands] == [75, 75]
        omitted = shutil.ignore_patterns("logs", "*.log", "*.lock", "__pycache__")
        shutil.copytree(root, target, symlinks=True, ignore=omitted)
    for index in target.glob("host-*/*cache/trainingkit/runs"):
        shutil.rmtree(index)


if __name__ == "__main__":
    record(Path(sys.argv[1]))
