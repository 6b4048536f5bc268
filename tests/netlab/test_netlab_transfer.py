"""A transfer outlasts its process group's timeout on a slow link, also for a rank that only waits."""

import sys

import pytest

from trainingkit_lab.netlab import Lab, LabSpec

SCRIPT = """
import datetime, random
import torch.distributed as dist
from trainingkit.cluster.transfer import send_bytes
from trainingkit.cluster.worker_exit import run_and_exit

dist.init_process_group("gloo")
group = dist.new_group(timeout=datetime.timedelta(seconds=10))
data = random.Random(0).randbytes(4_000_000)  # 16 s at 2 Mbit/s
received = send_bytes(data if group.rank() == 0 else None, group, receivers=[1])
print(received == data)
run_and_exit(dist.destroy_process_group)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("can_lab")
def test_a_transfer_that_makes_progress_does_not_time_out():
    with Lab(LabSpec(hosts=3, link="2mbit")) as lab:
        result = lab.launch([sys.executable, "-c", SCRIPT], deadline_s=100)
    assert [end.stdout.splitlines()[-2:] for end in result.ends] == [
        ["Transferring data: 4 MB of 4 MB", has_data] for has_data in ("True", "True", "False")
    ]
