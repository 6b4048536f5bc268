"""Hosts whose own name stands for 127.0.1.1, as Debian and Ubuntu install them, train together."""

from __future__ import annotations

import sys

import pytest

from trainingkit_lab.netlab.lab import Lab
from trainingkit_lab.netlab.spec import LabSpec

pytestmark = pytest.mark.long

CODE = """
import os, socket
import torch, torch.distributed as dist
from trainingkit.cluster.groups import new_group
from trainingkit.cluster.rendezvous import join, leave
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.worker_exit import run_and_exit

torch.set_num_threads(1)
assert socket.gethostbyname(socket.gethostname()) == "127.0.1.1"
group = join(find_place(), join_s=30, timeout_s=20).group
for each in (group, new_group([0, 1], 20)):  # the trainer's, and one as `compress` makes it in a script's own job
    x = torch.ones(3)
    dist.all_reduce(x, group=each)
    print(x.tolist(), os.environ.get("GLOO_SOCKET_IFNAME"))
run_and_exit(leave)  # Gloo's threads can abort the interpreter's shutdown while a group is still referenced
"""


@pytest.mark.usefixtures("can_lab")
def test_hosts_communicate_with_a_debian_hosts_file(tmp_path) -> None:
    with Lab(LabSpec(hosts=2, disks=tmp_path)) as lab:
        master = f"MASTER_ADDR={lab.name(0)}"
        command = ["env", "-u", "GLOO_SOCKET_IFNAME", master, sys.executable, "-c", CODE]
        result = lab.launch(command, deadline_s=60)
    assert [end.stdout for end in result.ends] == ["[2.0, 2.0, 2.0] None\n" * 2] * 2
