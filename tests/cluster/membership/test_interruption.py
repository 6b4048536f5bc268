"""A worker finds a stalled NCCL collective as long as it has communicators that it has not aborted."""

import pytest
import torch
import torch.distributed as dist

from ranks import Context, Pool, until
from simulated_cuda.library import native
from trainingkit.cluster import groups, nccl
from trainingkit.cluster.backends import WITH_NCCL
from trainingkit.cluster.membership.interruption import Interruption
from trainingkit.compat.distributed import set_group_timeout
from trainingkit.core.background import in_background
from trainingkit.device import set_current_device

DEADLINE_S = 60


def stall_after_another_replica_has_given_up(context: Context) -> str:
    device = torch.device("cuda", context.rank)
    set_current_device(device)
    nccl.keep_survivors_alive()
    group = groups.new_replica_group([0, 1], DEADLINE_S, backend=WITH_NCCL)
    interruption = Interruption(device, DEADLINE_S)
    interruption.interrupt_other_replicas()
    interruption.wait(DEADLINE_S)

    set_group_timeout(group, 0.1)
    native().break_links(False)
    values = torch.ones(1, device=device)
    stalled = in_background(lambda: dist.all_reduce(values, group=group), name="stalled")
    until(lambda: nccl.find_failure(device), deadline_s=DEADLINE_S, what="the watchdog's timeout")
    stall = interruption.find_stall(is_split=True)

    interruption.interrupt_own_replica(cuts_sockets=False)
    stalled.result(DEADLINE_S)
    assert not interruption.find_stall(is_split=True)
    return stall


@pytest.mark.gpu(2, simulated=True)
def test_dead_link_inside_a_replica_is_found_after_another_replica_has_given_up(pool: Pool) -> None:
    try:
        stalls = pool.run(stall_after_another_replica_has_given_up, 2)
    finally:
        pool.close()  # The workers keep the settings and the state of an elastic run.
    assert stalls == ["a collective has exceeded sync.timeout_s"] * 2
