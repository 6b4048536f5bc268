"""On a cluster's fabric, the model's thread sends the compressed messages with NCCL, in a fixed order."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import trainingkit
from ranks import Context, Pool
from trainingkit.cluster import backends
from trainingkit.cluster.groups import new_group
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.fabric import Request, current_requests
from trainingkit.exchange.queue import OrderedQueue
from trainingkit.sync import build, transport
from trainingkit.trainer.trainer import Trainer

INT4 = "all|int4(block=64)"


class Rounds:
    """Queues rounds of three stages, each of which waits for the previous one's collective and requests its own."""

    def __init__(self, fail_at: tuple[str, int, int] | None = None) -> None:
        self.queue = OrderedQueue("test")
        self.launched: list[tuple[int, int]] = []
        self.errors: list[str | None] = []
        self._fail_at = fail_at
        self._caller = threading.current_thread()

    def put(self, bucket: int, *, is_last: bool = False) -> None:
        pending: list[Request] = []

        def collective(stage: int) -> Callable[..., None]:
            def launch(*_buffers: torch.Tensor) -> None:
                assert threading.current_thread() is self._caller
                self._fail_if(("launch", bucket, stage))
                self.launched.append((bucket, stage))

            return launch

        def run(stage: int) -> None:
            if pending:
                pending.pop().wait()
            self._fail_if(("stage", bucket, stage))
            if (requests := current_requests()) is not None:
                pending.append(Request(collective(stage), torch.zeros(1), torch.zeros(1), Future()))
                requests.extend(pending)

        stages = [lambda stage=stage: run(stage) for stage in range(3)]
        self.queue.put_on_fabric(stages, lambda error: self.errors.append(error and str(error)), is_last=is_last)

    def _fail_if(self, place: tuple[str, int, int]) -> None:
        if place == self._fail_at:
            raise RuntimeError("out of memory")


def test_collectives_are_launched_at_fixed_points_by_the_calling_thread() -> None:
    rounds, counts = Rounds(), []
    for bucket in range(4):
        rounds.put(bucket, is_last=bucket == 3)
        counts.append(len(rounds.launched))
    rounds.queue.close()
    assert rounds.launched == [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0), (2, 1), (3, 0), (3, 1)]
    assert counts == [0, 1, 3, 8] and rounds.errors == [None] * 4


@pytest.mark.parametrize("fail_at", [("stage", 1, 0), ("stage", 1, 1), ("stage", 0, 2), ("launch", 1, 0)])
def test_failure_ends_every_round(fail_at: tuple[str, int, int]) -> None:
    rounds = Rounds(fail_at)
    for bucket in range(4):
        rounds.put(bucket, is_last=bucket == 3)
    rounds.queue.close()
    assert len(rounds.errors) == 4 and all("out of memory" in str(error) for error in rounds.errors[1:])


def test_closing_in_the_middle_of_backward_releases_the_threads() -> None:
    rounds = Rounds()
    rounds.put(0)
    rounds.put(1)
    rounds.queue.close()
    assert rounds.errors == ["The exchange was closed before its last bucket"] * 2


@contextlib.contextmanager
def recording_messages() -> Iterator[set[tuple[str, bool]]]:
    """Record the device of each compressed message, and whether an exchange thread has sent it."""
    seen: set[tuple[str, bool]] = set()

    def recording(owner: Any, name: str) -> Any:
        original = getattr(owner, name)

        def call(*arguments: Any, **options: Any) -> Any:
            if (message := arguments[1]).dtype == torch.uint8:
                seen.add((message.device.type, threading.current_thread().name.startswith("exchange")))
            return original(*arguments, **options)

        return mock.patch.object(owner, name, call)

    with recording(dist, "all_to_all_single"), recording(dist, "all_gather_single"), recording(Communicator, "_swap"):
        yield seen


class FinalWeights(trainingkit.Callback):
    """Keeps the bytes of this rank's weights after the latest step."""

    weights = b""

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        shards = (getattr(each, "to_local", each.detach)() for each in kit.model.parameters())
        self.weights = b"".join(each.detach().cpu().numpy().tobytes() for each in shards)


def train(context: Context, hosts: str, settings: list[str], on_fabric: bool) -> tuple[bytes, set[tuple[str, bool]]]:
    """Train with several buckets. `hosts` has one letter per rank, which names that rank's host."""
    tiny, final = Path(__file__).parents[1] / "trainer" / "tiny.toml", FinalWeights()
    common = [f"run.folder={context.tmp / 'run'}", "run.steps=2", "run.tune=false", "run.log_every=0", "balance=off"]
    common += ["precision.compute=fp32", "run.device=cuda", "run.fused_kernels=off", f"sync.codec={INT4}"]
    common += ["model.hidden=64", "sync.bucket_mb=0.03"]
    with (
        mock.patch.multiple(backends, host_key=lambda: hosts[context.rank], FAST_BPS=0.0, LOCAL_ROUND_TRIP_S=60.0),
        mock.patch.object(transport, "host_key", lambda: hosts[context.rank]),
        mock.patch.object(build, "can_use_fabric", transport.can_use_fabric if on_fabric else lambda *_: False),
        recording_messages() as seen,
    ):
        Trainer(tiny, [*common, *settings], callbacks=[final]).fit()
    return final.weights, seen


@pytest.mark.gpu(4, simulated=True)
@pytest.mark.parametrize(
    ("hosts", "settings"),
    [
        ("abc", []),
        ("aabb", ["sync.islands=[[0, 1], [2, 3]]"]),
        ("aabb", ["parallel.shard=2"]),
        ("aab", ["sync.islands=hosts"]),
        ("ab", ["sync.residuals=host"]),
    ],
    ids=["sharded", "islands", "fsdp", "host-replicas", "cpu-codec"],
)
def test_fabric_gives_the_weights_of_gloo(pool: Pool, hosts: str, settings: list[str]) -> None:
    fabric, gloo = (pool.run(train, len(hosts), hosts, settings, each, deadline_s=200) for each in (True, False))
    assert fabric[0][0] and [weights for weights, _ in fabric] == [weights for weights, _ in gloo]
    assert ("cuda", False) in fabric[0][1] and not any(from_exchange_thread for _, from_exchange_thread in fabric[0][1])
    assert ("cpu", True) in gloo[0][1]


def compress_script(context: Context, has_rdma: bool) -> tuple[list[float], set[tuple[str, bool]]]:
    torch.manual_seed(0)
    group = new_group(dist.get_process_group_ranks(context.group), 60.0, backend="nccl")
    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(3))).cuda()
    ddp = nn.parallel.DistributedDataParallel(model, process_group=group, bucket_cap_mb=0.01)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    host = backends.HostSoftware(f"host {context.rank}", "2.13", "NCCL", has_rdma)
    with mock.patch.object(backends.HostSoftware, "of_this_host", lambda _device: host):
        sync = trainingkit.compress(ddp, INT4)
    with contextlib.closing(sync), recording_messages() as seen:
        for step in range(4):
            optimizer.zero_grad()
            ddp(torch.full((2, 64), 1.0 + context.rank + step).cuda()).square().mean().backward()
            optimizer.step()
    dist.destroy_process_group(group)
    return next(model.parameters()).flatten().tolist(), seen


@pytest.mark.gpu(2, simulated=True)
def test_script_uses_its_nccl_group_only_between_hosts_with_rdma(pool: Pool) -> None:
    (fabric, on_gpu), _ = pool.run(compress_script, 2, True, deadline_s=200)
    (gloo, on_host), _ = pool.run(compress_script, 2, False, deadline_s=200)
    assert fabric == gloo and on_gpu == {("cuda", False)} and on_host == {("cpu", True)}
