"""A host with several ranks trains like one rank that computes all of their batches."""

from __future__ import annotations

import copy
import math
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from ranks import Context, Pool
from support.gpu_sync_runs import GivenGradients, device_of
from trainingkit.cluster.groups import new_group
from trainingkit.cluster.probe.collectives import measure_growing_all_reduces
from trainingkit.core.exchange_plan import Traffic, plan_exchange
from trainingkit.core.topology import Host, Topology
from trainingkit.sync import transport
from trainingkit.sync.auto import link_probe
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS
from trainingkit.sync.build import build_sync
from trainingkit.sync.build_local import build_local_steps
from trainingkit.sync.gradients.residuals import extract_residuals, sum_pending_error
from trainingkit.sync.gradients.step_ddp import StepDDP, backward, wrap_in_ddp

INT4 = "all|int4(block=64)"
STREAM = f"stream(3)|{INT4}"
SPARSE = str(LOCAL_STEP_LEVELS[2])
STEPS = 9
long = pytest.mark.long


def topology_of(hosts: str, rate: float | None = None) -> Topology:
    """Return the topology for one letter per rank, which names its host."""
    ranks = {name: tuple(rank for rank, host in enumerate(hosts) if host == name) for name in hosts}
    return Topology(tuple(Host(name, own, rate, rate) for name, own in ranks.items()))


def weight_of(step: int, rank: int) -> float:
    return float((step + 2 * rank) % 5)


class Run:
    """Trains on the batches of the ranks in `batches`."""

    def __init__(self, group: Any, device: torch.device, codec: str, batches: tuple[int, ...], **options: Any) -> None:
        self.batches = batches
        self.model = GivenGradients().to(device)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=1e-3, eps=0.1)
        if codec.startswith(("every", "stream")):
            self.sync = build_local_steps(self.model, self.optimizer, codec, group=group, bucket_mb=0.05, **options)
        else:
            ddp = wrap_in_ddp(self.model, group, bucket_mb=0.05, kind=StepDDP)
            self.sync = build_sync(ddp, codec, optimizer=self.optimizer, **options)
        self._start = self._weights()

    def train(self, steps: range) -> None:
        for step in steps:
            self.sync.begin()
            self.optimizer.zero_grad()
            self.sync.weight = sum(weight_of(step, rank) for rank in self.batches)
            with self.sync.micro_batch(last=True):
                backward(self.sync.module, self._loss(step))
            if self.sync.local_steps or self.sync.hidden:
                self.sync.average_in_host()
            if self.sync.hidden:
                self.sync.hidden.end_backward()
            else:
                self.optimizer.step()
            self.sync.commit()

    def finish(self) -> tuple[torch.Tensor, int]:
        """Return the change of the weights, and the bytes sent."""
        self.sync.settle()
        self.sync.close()
        return self._weights() - self._start, self.sync.stats()["sent_bytes"]

    def _loss(self, step: int) -> torch.Tensor:
        """Return the weighted mean loss. Rank 0 never uses the last layer, and a batch without weight is empty."""
        loss = torch.zeros((), requires_grad=True, device=self.model[0].weight.device)
        for rank in self.batches:
            if weight := weight_of(step, rank):
                loss = loss + weight / self.sync.weight * self.sync.module(100 * step + rank, slice(3 if rank else 2))
        return loss

    def _weights(self) -> torch.Tensor:
        return torch.cat([parameter.detach().flatten() for parameter in self.model.parameters()]).cpu()


def by_host(context: Context, hosts: str, codec: str, kind: str = "cpu", **options: Any) -> Run:
    device = device_of(context, kind)
    group = dist.new_group(backend="cpu:gloo,cuda:nccl") if kind == "cuda" else context.group
    return Run(group, device, codec, (context.rank,), topology=topology_of(hosts), host_replicas=True, **options)


def compare_with_one_rank_per_host(context: Context, hosts: str, codec: str, kind: str) -> torch.Tensor:
    run = by_host(context, hosts, codec, kind)
    run.train(range(STEPS))
    change, sent_bytes = run.finish()
    senders = {host.ranks[0]: host.ranks for host in topology_of(hosts).hosts}
    if context.rank not in senders:
        assert sent_bytes == 0
        return change
    oracle = Run(new_group(list(senders), 60), torch.device("cpu"), codec, senders[context.rank])
    oracle.train(range(STEPS))
    expected, expected_bytes = oracle.finish()
    assert sent_bytes == expected_bytes > 0
    assert (change - expected).norm() < 5e-3 * expected.norm()  # Rounding may move single values by one int4 level.
    return change


@pytest.mark.parametrize(
    ("hosts", "codec", "kind"),
    [
        ("aab", STREAM, "cpu"),
        ("abb", INT4, "cpu"),
        pytest.param("aabb", SPARSE, "cpu", marks=long),
        pytest.param("abac", STREAM, "cpu", marks=long),
        pytest.param("abcc", INT4, "cpu", marks=long),
        pytest.param("aaab", f"hidden|{INT4}", "cpu", marks=long),
        pytest.param("aabb", "lowrank(8)|int4", "cpu", marks=long),
        pytest.param("aab", f"every(2)|{INT4}", "cpu", marks=long),
        pytest.param("aab", STREAM, "cuda", marks=pytest.mark.gpu(3)),
        pytest.param("aab", INT4, "cuda", marks=pytest.mark.gpu(3)),
    ],
)
def test_host_has_the_weights_and_the_bytes_of_one_rank(pool: Pool, hosts: str, codec: str, kind: str) -> None:
    first, *others = pool.run(compare_with_one_rank_per_host, len(hosts), hosts, codec, kind, deadline_s=200)
    assert all(torch.equal(first, other) for other in others)


def resume_midway(context: Context, hosts: str, codec: str) -> None:
    whole = by_host(context, hosts, codec)
    resumed = by_host(context, hosts, codec)
    whole.train(range(4))
    for part in ("model", "optimizer", "sync"):
        getattr(resumed, part).load_state_dict(copy.deepcopy(getattr(whole, part).state_dict()))
    for run in (whole, resumed):
        run.train(range(4, STEPS))
    assert torch.equal(whole.finish()[0], resumed.finish()[0])


@pytest.mark.long_variants
@pytest.mark.parametrize(("hosts", "codec"), [("aab", STREAM), ("aabc", INT4), ("aabc", SPARSE)])
def test_resume_is_exact(pool: Pool, hosts: str, codec: str) -> None:
    pool.run(resume_midway, len(hosts), hosts, codec)


def load_state_of_ranks(context: Context, codec: str, islands: Any) -> tuple[Any, Any, list[torch.Tensor]]:
    old = by_host(context, "aabb", codec, islands=islands)
    new = by_host(context, "aabb", codec)
    assert new.sync.has_neighbors and not old.sync.has_neighbors
    old.train(range(4))
    for part in ("model", "optimizer", "sync"):
        getattr(new, part).load_state_dict(copy.deepcopy(getattr(old, part).state_dict()))
    assert new.optimizer.state[new.model[2].weight]["step"] > 0  # Rank 0 has it from its neighbor.
    states = [run.sync.state_dict() for run in (old, new)]
    before, after = (extract_residuals(state.get("update", state)) for state in states)
    new.train(range(4, STEPS))
    weights = [parameter.detach().clone() for parameter in new.model.parameters()]
    old.finish()
    new.finish()
    return before, after, weights


@long
@pytest.mark.parametrize(("codec", "islands"), [(STREAM, [[0, 1], [2, 3]]), (STREAM, "off"), (INT4, "off")])
def test_state_of_separate_ranks_keeps_its_residuals(pool: Pool, codec: str, islands: Any) -> None:
    before, after, weights = zip(*pool.run(load_state_of_ranks, 4, codec, islands), strict=True)
    torch.testing.assert_close(sum_pending_error(after[::2]), sum_pending_error(before), rtol=1e-4, atol=1e-7)
    torch.testing.assert_close(weights[::2], weights[1::2], rtol=0, atol=0)


def probe_link(context: Context, hosts: str) -> tuple[Link | None, set[int]]:
    with (
        mock.patch.object(link_probe, "host_key", lambda: hosts[context.rank]),
        mock.patch.object(link_probe, "measure_growing_all_reduces", wraps=measure_growing_all_reduces) as measure,
    ):
        sync = by_host(context, hosts, "auto").sync
    sync.close()
    assert sync.policy is not None
    return sync.policy.measured_link, {call.args[0].size() for call in measure.call_args_list}


def test_only_the_first_ranks_probe_the_link(pool: Pool) -> None:
    links, group_sizes = zip(*pool.run(probe_link, 3, "aab"), strict=True)
    assert group_sizes == ({2}, set(), {2})
    assert len(set(links)) == 1 and links[0].bytes_per_s > 0


def find_islands(context: Context, hosts: str) -> str:
    with mock.patch.multiple(transport, host_key=lambda: hosts[context.rank], probe_islands=None):
        setup = transport.set_up_exchange(context.group, "hosts", timeout_s=60, meter=None, host_replicas=True)
    return f"{setup.exchange} {setup.islands}"


@pytest.mark.parametrize(("hosts", "expected"), [("aabc", "sharded 0,1 + 2 + 3"), ("abcd", "sharded 0,1,2,3")])
def test_setting_hosts_needs_no_invitation_and_no_probe(pool: Pool, hosts: str, expected: str) -> None:
    assert pool.run(find_islands, 4, hosts) == [expected] * 4


def average_scaled_gradients(context: Context) -> list[float]:
    run = by_host(context, "aaab", STREAM)
    weight, scale, gradient = [(1, 4, 8.0), (3, 16, 4.0), (0, 2, math.nan), (1, 1, 7.0)][context.rank]
    bias = run.model[0].bias
    bias.grad = torch.full_like(bias, scale * gradient)
    run.sync.weight = weight
    run.sync.average_in_host(scale)
    run.finish()
    assert run.model[0].weight.grad is None
    return (bias.grad / scale).unique().tolist()


def test_mean_allows_unequal_loss_scales_and_ignores_an_idle_rank(pool: Pool) -> None:
    assert pool.run(average_scaled_gradients, 4) == [[5.0], [5.0], [5.0], [7.0]]


@pytest.mark.parametrize("low_rank", [False, True])
@pytest.mark.parametrize("hosts", ["aab", "aabb", "abbbcc"])
def test_stored_plan_has_the_traffic_of_one_rank_per_host(hosts: str, low_rank: bool) -> None:
    plan = plan_exchange(topology_of(hosts, 1e6), by_host=True, low_rank=low_rank)
    stored = Traffic.from_table(Traffic(plan, 10**6).to_table()).on(plan.topology)
    expected = plan_exchange(Topology.flat(len(set(hosts)), 1e6), low_rank=low_rank)
    assert stored.plan.link_loads == expected.link_loads
    assert stored.exchange_s == expected.seconds(10**6)
