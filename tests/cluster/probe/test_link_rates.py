"""The link probe: its rounds, the rates that it derives, and its result on shaped links.

The file is also the program that each simulated host runs.
"""

from __future__ import annotations

import json
import random
import sys
from collections import Counter
from pathlib import Path

import pytest

from trainingkit.cluster import groups, network
from trainingkit.cluster.network import Address
from trainingkit.cluster.probe.links import TARGETS, estimate_rate, find_topology, plan_rounds
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.cluster.tunnel.tunnel import Tunnel
from trainingkit.core.exchange_plan import plan_exchange
from trainingkit.core.topology import Topology
from trainingkit.sync.auto.link_probe import RateProbe
from trainingkit_lab.netlab import Lab, LabSpec

HOSTS, FAST_HOST, DEADLINE_S = 4, 1, 120.0


@pytest.mark.parametrize("seed", range(10))
def test_every_link_is_loaded_in_both_directions_over_direct_connections(seed: int) -> None:
    rng = random.Random(seed)
    reachable = [host == 0 or rng.random() < seed / 9 for host in range(rng.randint(3, 64))]
    rounds = plan_rounds(reachable)
    pairs = [pair for each in rounds for pair in each]
    assert all(one != other and (reachable[one] or reachable[other]) for one, other in pairs)
    assert {one for one, _ in pairs} == {other for _, other in pairs} == set(range(len(reachable)))
    assert max(Counter(one for one, _ in rounds[0]).values()) <= TARGETS


def steady(rate: float, total: int, start_s: float = 0.0) -> list[tuple[float, int]]:
    return [(start_s + sent / rate, 4096) for sent in range(4096, total + 1, 4096)]


def test_a_burst_does_not_flatter_a_slow_link() -> None:
    assert estimate_rate([(0.0, 64 << 10), *steady(125e3, 200_000)]) == pytest.approx(125e3)


@pytest.mark.parametrize("total", [40_000, 100_000, 256_000])
def test_a_slow_link_without_a_burst_is_measured_from_a_short_sample(total: int) -> None:
    assert estimate_rate(steady(35e3, total)) == pytest.approx(35e3, rel=0.01)


def test_a_stall_at_the_start_does_not_flatter_a_slow_link() -> None:
    stalled = [(max(time_s, 4.0), size) for time_s, size in steady(35e3, 200_000)]
    assert estimate_rate(stalled) == pytest.approx(35e3, rel=0.01)


def test_a_slow_peer_does_not_hide_a_fast_link() -> None:
    arrivals = sorted([*steady(1e7, 512 << 10), *steady(1e5, 100_000)])
    assert estimate_rate(arrivals) == pytest.approx(1e7, rel=0.15)


def test_data_that_arrives_at_once_after_a_stall_does_not_flatter_a_link() -> None:
    stalled = [(max(time_s, 0.4) if time_s > 0.1 else time_s, size) for time_s, size in steady(1e6, 512 << 10)]
    assert 0.8e6 < estimate_rate(stalled) <= 1e6


def main(rank: int, hub: str, result: Path) -> None:
    """Join the tunnel, probe it twice, and write both topologies to `result`, and the later rate beside it."""
    invitation, listen = Invitation(Address(hub, 29400), bytes(32)), Address("", 29400) if rank == FAST_HOST else None
    with Tunnel.join(invitation, listen) if rank else Tunnel.host(Address("", 29400), secret=bytes(32)) as tunnel:
        store = network.connect_store(Address(tunnel.state().hub_ip, 29500), timeout_s=DEADLINE_S, serve=rank == 0)
        group = groups.open_default(store, rank, HOSTS, DEADLINE_S, backend="gloo")
        first, rates = find_topology(group, active_agent(), {}, transfer_bytes=0)
        again, _ = find_topology(group, active_agent(), rates, transfer_bytes=0)
        result.write_text(json.dumps([first.to_table(), again.to_table()]))
        result.with_suffix(".rate").write_text(str(RateProbe(group, plan_exchange(first)).measure(0.0)))
        groups.close_groups()


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.usefixtures("can_lab")
@pytest.mark.parametrize("mbit", [1, 5])
def test_probe_finds_the_slow_uplinks_and_the_fast_reachable_host(tmp_path: Path, mbit: int) -> None:
    files = [tmp_path / f"{host}.json" for host in range(HOSTS)]
    down, up = (tuple(f"{mbit * (50 if host == FAST_HOST else home)}mbit" for host in range(HOSTS)) for home in (5, 1))
    with Lab(LabSpec(hosts=HOSTS, links=down, uploads=up, nat=(2, 3), delay_s=0.02)) as lab:
        arguments = [[sys.executable, __file__, str(host), lab.address(0), str(files[host])] for host in lab.hosts]
        assert lab.wait([lab.run(host, arguments[host]) for host in lab.hosts], DEADLINE_S) == [0] * HOSTS
    (topology,) = {Topology.from_table(table) for file in files for table in json.loads(file.read_text())}
    (rate,) = {float(file.with_suffix(".rate").read_text()) for file in files}
    assert rate == pytest.approx(mbit * 1e6 / 8, rel=0.25)
    print(topology)
    assert [host.is_reachable for host in topology.hosts] == [True, True, False, False]
    assert [topology.hosts[host].upload for host in (0, 2, 3)] == pytest.approx([mbit * 125e3] * 3, rel=0.35)
    assert topology.latency_s == pytest.approx(0.02, rel=0.5)
    assert plan_exchange(topology).owners == (FAST_HOST,)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], Path(sys.argv[3]))
