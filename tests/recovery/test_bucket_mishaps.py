"""Two replicas of two shards train from and into SeaweedFS, while their machines vanish and the server fails."""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from botocore.exceptions import ClientError, ReadTimeoutError

from ranks import until
from ranks.cli import CliRun
from support.bucket_runs import TEXT, UPLOAD_FAILPOINTS, Machines, assert_same_weights, destroy, finish, first_step
from support.buckets import Bucket, Request, new_bucket
from support.elastic_runs import DEADLINE_S, INT4
from support.seaweed import seaweed
from trainingkit.core.bucket_state import BucketState

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
FAILPOINTS = (*UPLOAD_FAILPOINTS, "snapshot.written", "snapshot.published")
STEPS = 16
LAYOUT = ("parallel.shard=2", f"sync.codec={INT4}", f"run.steps={STEPS}", "snapshot.keep=1")


def store_data(bucket: Bucket) -> bool:
    with contextlib.suppress(ClientError, ReadTimeoutError):
        return bool(bucket.put("text.txt", TEXT))
    return False


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    with (
        seaweed(tmp_path_factory.mktemp("server")) as app,
        new_bucket(app) as bucket,
        contextlib.ExitStack() as stack,
    ):
        until(lambda: store_data(bucket), deadline_s=DEADLINE_S, what="the bucket's first volume")
        machines = Machines(tmp_path_factory.mktemp("undisturbed"), bucket, stack, "undisturbed")
        for command in start(machines, [machines.new(), machines.new()]):
            finish(command)
        yield machines


@pytest.fixture
def machines(undisturbed: Machines, tmp_path: Path) -> Iterator[Machines]:
    with contextlib.ExitStack() as stack:
        yield Machines(tmp_path, undisturbed.bucket, stack, tmp_path.name)
    undisturbed.bucket.fault = lambda _: None


def start(machines: Machines, hosts: list[Path], device: str = "cpu") -> list[CliRun]:
    overrides = *LAYOUT, f"data.path={machines.bucket.url}/text.txt", f"run.device={device}"
    return machines.start_ranks(hosts, 2, *overrides)


def lose_all_machines(machines: Machines, failpoint: str, device: str = "cpu") -> None:
    """Continue the run on new machines, and destroy them at a failpoint of their first snapshot."""
    safe_step = max(machines.steps(), default=0)
    hosts = [machines.new(), machines.new()]
    for host in hosts:
        machines.points(host).arm(failpoint, safe_step + 1)
        machines.points(host).arm("step.begin", safe_step + 3)  # The run must not end while a thread is held.
    commands = start(machines, hosts, device)
    machines.wait_at(failpoint, hosts, commands)
    assert first_step(machines.run_folder(hosts[0])) == safe_step
    destroy(commands, hosts)
    if failpoint != "upload.file":  # That file may have been the last one.
        is_committed = failpoint in ("upload.published", "upload.pruning", "upload.pruned")
        assert max(machines.steps(), default=0) == safe_step + 2 * is_committed


def finish_run(machines: Machines, device: str = "cpu") -> None:
    safe_step = max(machines.steps())
    hosts = [machines.new(), machines.new()]
    for command in start(machines, hosts, device):
        finish(command)
    assert first_step(machines.run_folder(hosts[0])) == safe_step and machines.steps()[-1] == STEPS


def test_run_survives_the_loss_of_all_machines_at_each_failpoint(machines: Machines, undisturbed: Machines) -> None:
    for failpoint in FAILPOINTS:
        lose_all_machines(machines, failpoint)
    finish_run(machines)
    assert_same_weights(machines, undisturbed)


@pytest.mark.slow
@pytest.mark.gpu(4, simulated=True)
def test_run_on_gpus_survives_the_loss_of_all_machines_at_each_failpoint(machines: Machines, tmp_path: Path) -> None:
    for failpoint in FAILPOINTS:
        lose_all_machines(machines, failpoint, "cuda")
    finish_run(machines, "cuda")
    with contextlib.ExitStack() as stack:  # A GPU rounds differently, so the CPU's run is no reference.
        reference = Machines(tmp_path, machines.bucket, stack, "undisturbed-gpus")
        for command in start(reference, [reference.new(), reference.new()], "cuda"):
            finish(command)
    assert_same_weights(machines, reference)


def test_run_survives_errors_throttling_and_an_outage(
    machines: Machines, undisturbed: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = machines.bucket
    monkeypatch.delenv("AWS_MAX_ATTEMPTS")  # Users have the client's usual retries.
    refused: set[tuple[str, str]] = set()
    statuses = itertools.cycle([500, 503])
    rng = random.Random(0)

    def misbehave(request: Request) -> int | None:
        """Refuse a third of the objects' requests once."""
        if request[:2] in refused or rng.random() > 1 / 3:
            return None
        refused.add(request[:2])
        return next(statuses)

    bucket.fault = misbehave
    lose_all_machines(machines, "upload.pruning")

    hosts = [machines.new(), machines.new()]
    machines.points(hosts[0]).arm("step.begin", 3)
    commands = start(machines, hosts)
    machines.wait_at("step.begin", hosts, commands)
    bucket.fault = lambda _: 500
    machines.points(hosts[0]).arm("end.begin")
    machines.points(hosts[0]).release("step.begin")
    machines.wait_at("end.begin", hosts, commands)
    run = machines.run_folder(hosts[0])
    until(lambda: BucketState.read(run).problem, deadline_s=DEADLINE_S, what="the problem")
    assert BucketState.read(run).safe_step == 2 and len(list(run.outbox.iterdir())) == 1
    destroy(commands, hosts)

    bucket.fault = misbehave
    finish_run(machines)
    assert len(refused) > 2
    assert_same_weights(machines, undisturbed)
