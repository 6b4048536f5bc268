"""Stores, Gloo groups and the hub's fan-out on three hosts that have separate loopback interfaces.

The file is also the program that each host runs.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import psutil
import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

from trainingkit.cluster import groups, network
from trainingkit.cluster.network import Address
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit.cluster.tunnel.tunnel import Tunnel
from trainingkit.compat.distributed import PrefixStore, master_address
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.timing import WireMeter
from trainingkit_lab.netlab import Lab, LabSpec

DEADLINE_S = 120.0
PORT, STORE_PORT = 29400, 29500
MESSAGE_BYTES = 1_000_000


def uploaded_bytes() -> int:
    return sum(each.bytes_sent for name, each in psutil.net_io_counters(pernic=True).items() if name != "lo")


def run_collectives(rank: int, hub_ip: str) -> dict[str, object]:
    """Run collectives in each kind of process group, and report their results, upload sizes and public ports."""
    store = network.connect_store(Address(hub_ip, STORE_PORT), timeout_s=DEADLINE_S, serve=rank == 0)
    assert master_address(store) == hub_ip
    world = groups.open_default(store, rank, 3, DEADLINE_S, backend="gloo")
    own_group = dist.new_group([1, 2])  # as a script would, between the two hosts that only dial out
    mesh = init_device_mesh("cpu", (3,))
    detached = network.connect_detached_group(PrefixStore("d", store), rank, 3, connect_s=60, timeout_s=DEADLINE_S)
    sums = [torch.tensor([10.0**rank]) for _ in range(4)]
    dist.all_reduce(sums[0], group=world)
    dist.all_reduce(sums[1], group=mesh.get_group())
    detached.allreduce([sums[2]]).wait()
    if rank:
        dist.all_reduce(sums[3], group=own_group)

    meter = WireMeter()
    communicator = Communicator(groups.new_group(range(3), DEADLINE_S), meter)
    sent = torch.randint(256, (MESSAGE_BYTES,), dtype=torch.uint8, generator=torch.Generator().manual_seed(rank))
    plain, fanned_out = torch.zeros(2, 3, MESSAGE_BYTES, dtype=torch.uint8)
    uploads = []
    for start in (
        lambda: dist.all_gather(list(plain), sent, async_op=True),
        lambda: communicator.all_gather(fanned_out, sent),
    ):
        before = uploaded_bytes()
        dist.barrier()
        start().wait()
        dist.barrier()
        uploads.append(round((uploaded_bytes() - before) / MESSAGE_BYTES))
        dist.barrier()
    listeners = [each.laddr for each in psutil.net_connections("tcp") if each.status == psutil.CONN_LISTEN]
    dist.barrier()
    return {
        "sums": [each.item() for each in sums],
        "equal": torch.equal(plain, fanned_out) and len(meter.take()) == 1,
        "uploads": uploads,
        "public_ports": [each.port for each in listeners if not each.ip.startswith("127.")],
    }


def main(rank: int, hub: str, result: Path) -> None:
    """Host the tunnel on rank 0 or join it, run the collectives, and write their report to `result`."""
    invitation = Invitation(Address(hub, PORT), bytes(32))
    with Tunnel.join(invitation) if rank else Tunnel.host(Address("", PORT), secret=invitation.secret) as tunnel:
        result.write_text(json.dumps(run_collectives(rank, tunnel.state().hub_ip)))
        groups.close_groups()


@pytest.mark.long
@pytest.mark.usefixtures("can_lab")
def test_collectives_cross_the_tunnel_and_fan_out_uploads_a_message_once(tmp_path: Path) -> None:
    files = [tmp_path / f"{host}.json" for host in range(3)]
    with Lab(LabSpec(hosts=3)) as lab:
        arguments = [[sys.executable, __file__, str(host), lab.address(0), str(files[host])] for host in lab.hosts]
        processes = [lab.run(host, arguments[host]) for host in lab.hosts]
        assert lab.wait(processes, DEADLINE_S) == [0, 0, 0]
    results = [json.loads(file.read_text()) for file in files]
    assert [each["sums"] for each in results] == [[111, 111, 111, 1], [111, 111, 111, 110], [111, 111, 111, 110]]
    assert [each["equal"] for each in results] == [True] * 3
    assert [each["uploads"] for each in results[1:]] == [[2, 1], [2, 1]]
    assert [each["public_ports"] for each in results] == [[PORT], [], []]


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], Path(sys.argv[3]))
