"""Every entry point reports its speed, its link's traffic and its level's cost in quality."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from trainingkit.core.units import parse_bytes
from trainingkit_lab.bench.launcher import DIRECT, HUB, LabLauncher, lab_spec
from trainingkit_lab.netlab import Lab

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("can_lab")]

HEADER = """
import torch, torch.distributed as dist, trainingkit as tk
from torch.distributed.optim import ZeroRedundancyOptimizer

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(160, 160) for _ in range(4)))
"""
DDP = "model = torch.nn.parallel.DistributedDataParallel(model)\n"
ADAM = "optimizer = torch.optim.AdamW(model.parameters())\n"
LOOP = """
for step in range(30):
    optimizer.zero_grad()
    model(torch.randn(8, 160)).square().mean().backward()
    optimizer.step()
"""
SCRIPTS = {
    "launch": f"{DDP}optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW){LOOP}",
    "compress": f"{DDP}{ADAM}sync = tk.compress(model, 'every(2)|none', optimizer=optimizer){LOOP}sync.settle()",
    "attach": f"""{ADAM}
with tk.attach(model, optimizer, config={{"run": {{"steps": 30}}, "sync": {{"codec": "all|bf16"}}}}) as kit:
    for step in range(30):
        kit.step(lambda model, inputs: model(inputs).square().mean(), torch.randn(8, 160))
""",
}


@pytest.mark.parametrize("entry", SCRIPTS)
def test_a_job_that_only_waits_for_its_link_says_so(tmp_path: Path, entry: str) -> None:
    """Each step sends 200 kB for almost no computation. Under `launch`, the script's optimizer sends most of that."""
    route = HUB if entry == "launch" else DIRECT
    with Lab(replace(lab_spec(route, ["3mbit"] * 2), disks=tmp_path / "disks")) as lab:
        job = LabLauncher(lab, tmp_path, entry, route)
        for host in lab.hosts:
            (lab.disk(host).work / "train.py").write_text(f"{HEADER}{SCRIPTS[entry]}\ndist.destroy_process_group()")
        if entry == "launch":
            job.launch_script(["--codec", "lowrank(8)|int4", "train.py"])
        else:
            job.start_ranks(["train.py"], [list, list])
        assert lab.wait(job.processes.values(), 300) == [0, 0], job.output(0)
        carried = lab.counters(0).sent_bytes
    output = " ".join(job.output(0).split())
    assert "so one host would be faster" in output
    assert ("no known cost" in output) == (entry == "attach")
    reported = parse_bytes(re.findall(r"([\d.]+ .B) in all", output)[-1], field="sent")
    least = 0.1 if entry == "compress" else 0.7  # `compress` does not know the last step, so it reports earlier.
    assert least * carried < reported <= 1.01 * carried
