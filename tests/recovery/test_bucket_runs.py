"""A run at a URL, from the command line: what reaches the bucket, and what a machine without any files can do."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from ranks import until
from ranks.cli import CliRun
from support.bucket_runs import Machines, assert_same_weights, destroy, finish, first_step
from support.buckets import SECRET, Bucket, Request
from support.elastic_runs import DEADLINE_S, INT4, settings
from support.open_runs import INVITATION
from support.ports import reserve_port
from support.pretrained import tiny_chat_model
from support.promises import saved_step
from trainingkit.core.bucket_state import BucketState

pytestmark = pytest.mark.long
SHARDED = ("parallel.shard=2", "model.hidden=128", "model.feed_forward=256")
SCRIPT = """
import sys, torch, trainingkit as tk
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=2)
settings = {"run": {"folder": sys.argv[1], "steps": int(sys.argv[2])}}
with tk.attach(model, torch.optim.Adam(model.parameters()), settings) as kit:
    print("from", kit.step_number)
    for batch in kit.batches(loader):
        kit.step(lambda model, batch: model(batch).square().mean(), batch)
"""


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as entered:
        yield entered


@pytest.fixture
def machines(tmp_path: Path, bucket: Bucket, stack: contextlib.ExitStack) -> Machines:
    return Machines(tmp_path, bucket, stack)


def downloaded(bucket: Bucket, part: str = "") -> int:
    return sum(request.size for request in bucket.requests if request.method == "GET" and part in request.key)


def hold_after(machines: Machines, machine: Path, step: int, *overrides: str) -> CliRun:
    """Start a job, and return once it waits after `step`, whose snapshot is in the bucket."""
    machines.points(machine).arm("step.begin", step)
    command = machines.start(machine, *machines.train_words(f"snapshot.every={step}", *overrides))
    machines.wait_at("step.begin", [machine], [command])
    until(lambda: step in machines.steps(), deadline_s=DEADLINE_S, what="the upload")
    return command


def test_laptop_uses_a_run_by_its_url(machines: Machines, bucket: Bucket) -> None:
    trainer, laptop = machines.new(), machines.new()
    machines.train(trainer, resume=False)
    assert machines.steps()[-1] == 8 and len(machines.steps()) <= 2
    uploads = [request.key for request in bucket.requests if request.method == "PUT" and "/jobs/" not in request.key]
    assert len(uploads) == len(set(uploads))
    assert not any(SECRET.encode() in path.read_bytes() for path in trainer.rglob("*") if path.is_file())
    assert not any(machines.run_folder(trainer).outbox.rglob("*"))

    bucket.requests.clear()
    [status] = json.loads(machines.call(laptop, "status", machines.url, "--json").stdout)
    assert (status["state"], status["step"], status["safe_step"], status["url"]) == ("finished", 8, 8, machines.url)
    machines.call(laptop, "report", machines.url, "--output", "page.html")
    assert (laptop / "page.html").is_file() and not downloaded(bucket, ".safetensors")
    local = str(machines.run_folder(trainer).root)
    results = [machines.call(laptop, "eval", run, "--json").stdout for run in (machines.url, local)]
    assert json.loads(results[0]) == json.loads(results[1])
    machines.call(laptop, "export", machines.url, f"{bucket.url}/model")
    assert downloaded(bucket, "/model-") and not downloaded(bucket, "/state-")
    machines.call(laptop, "export", local, "expected")
    (laptop / "uploaded").write_bytes(bucket.get("model/model.safetensors"))
    torch.testing.assert_close(load_file(laptop / "uploaded"), load_file(laptop / "expected/model.safetensors"))
    assert "not empty" in machines.call(laptop, "export", machines.url, f"{bucket.url}/model", code=2).stderr

    assert "already holds" in machines.train(machines.new(), resume=False, code=2).stderr
    machines.call(laptop, "resume", machines.url, "--set", "run.steps=10")
    assert first_step(machines.run_folder(laptop)) == 8 and machines.steps() == [8, 10]


def test_newer_copy_wins_and_damage_falls_back(machines: Machines, bucket: Bucket) -> None:
    stale, other = machines.new(), machines.new()
    machines.train(stale, "run.steps=2")
    machines.train(other, "run.steps=4")
    machines.train(stale, "run.steps=6")
    assert first_step(machines.run_folder(stale)) == 4

    bucket.delete(f"{machines.key}/manifests/{max(machines.manifests())}.json")
    machines.train(stale, "run.steps=6")
    assert first_step(machines.run_folder(stale)) == 6 and machines.steps() == [4, 6]

    [key] = bucket.sizes(f"{machines.key}/snapshots/{max(machines.manifests())}/state-")
    bucket.put(key, bucket.get(key)[:-1] + b"?")
    fresh = machines.new()
    machines.train(fresh, "run.steps=6")
    assert first_step(machines.run_folder(fresh)) == 4 and machines.steps() == [4, 6]

    for key in bucket.sizes(f"{machines.key}/snapshots/"):
        bucket.delete(key)
    before = machines.manifests()
    machines.train(machines.new(), "run.steps=6", code=1)
    assert machines.manifests() == before


@pytest.mark.parametrize("status", [403, 500])
def test_unreachable_bucket_is_not_an_empty_one(machines: Machines, bucket: Bucket, status: int) -> None:
    bucket.fault = lambda _: status
    machine = machines.new()
    machines.train(machine, code=1)
    assert not (machine / "runs").exists()


def test_second_job_leaves_the_snapshots_of_the_first(machines: Machines, bucket: Bucket) -> None:
    first = machines.new()
    command = hold_after(machines, first, 2)
    before = {key: bucket.get(key) for key in bucket.sizes(f"{machines.key}/snapshots/")}
    machines.train(machines.new(), "snapshot.keep=1", "optimizer.lr=0.1")
    assert {key: bucket.get(key) for key in before} == before and machines.steps() == [2, 8]
    [seconds] = (name for name, step in machines.manifests().items() if step == 8)
    machines.points(first).release("step.begin")
    finish(command)
    assert seconds in machines.manifests() and machines.steps().count(8) == 2


def test_outage_skips_uploads_and_a_finished_job_fails_clearly(machines: Machines, bucket: Bucket) -> None:
    machine = machines.new()
    run = machines.run_folder(machine)
    overrides = ("run.steps=12", "snapshot.keep=1")
    command = hold_after(machines, machine, 2, *overrides, "sync.timeout_s=2")
    until(lambda: not any(run.outbox.iterdir()), deadline_s=DEADLINE_S, what="the end of the upload")
    bucket.fault = lambda _: 500
    machines.points(machine).arm("end.begin")
    machines.points(machine).release("step.begin")
    machines.wait_at("end.begin", [machine], [command])
    until(lambda: BucketState.read(run).problem, deadline_s=DEADLINE_S, what="the problem")
    assert len(list(run.outbox.iterdir())) == 1
    [status] = json.loads(machines.call(machine, "status", str(run.root), "--json").stdout)
    assert (status["step"], status["safe_step"]) == (12, 2)
    machines.points(machine).release("end.begin")
    ended = finish(command, 1)
    assert "newest safe step" in ended.stdout and "upload is incomplete" in ended.stderr
    bucket.fault = lambda _: None
    machines.train(machine, *overrides, "sync.timeout_s=300")
    assert first_step(run) == 12 and machines.steps() == [12]


def test_slow_upload_outlives_local_retention_and_kept_snapshots_follow(machines: Machines, bucket: Bucket) -> None:
    is_released = threading.Event()

    def hold(request: Request) -> None:
        if "step-00000002" in request.key:
            is_released.wait(DEADLINE_S)

    bucket.fault = hold
    machine = machines.new()
    machines.points(machine).arm("end.begin")
    stable = ("schedule.kind=wsd", "schedule.decay_share=0.5", "schedule.warmup_steps=0", "snapshot.keep_stable=true")
    command = machines.start(machine, *machines.train_words("run.steps=12", "snapshot.keep=1", *stable))
    machines.wait_at("end.begin", [machine], [command])
    assert not (machines.run_folder(machine).snapshots / "step-00000002").exists() and not machines.steps()
    is_released.set()
    until(machines.steps, deadline_s=DEADLINE_S, what="the first upload")
    machines.points(machine).release("end.begin")
    finish(command)
    assert machines.steps() == [6, 12]

    extended = machines.new()
    machines.call(extended, "resume", machines.url, "--set", "run.steps=14")
    assert first_step(machines.run_folder(extended)) == 6 and machines.steps() == [7, 12, 14]


@pytest.mark.parametrize("is_down", [False, True])
def test_preempted_job_uploads_within_its_grace(machines: Machines, bucket: Bucket, is_down: bool) -> None:
    machine = machines.new()
    command = hold_after(machines, machine, 2, f"run.grace_s={2 if is_down else 100}")
    bucket.fault = lambda _: 500 if is_down else None
    command.signal(signal.SIGTERM)
    machines.points(machine).release("step.begin")
    finish(command, 75)
    assert machines.steps() == ([2] if is_down else [2, 3])


def test_each_host_downloads_only_its_shards(machines: Machines, bucket: Bucket) -> None:
    def train(steps: int, *layout: str) -> list[Path]:
        hosts = [machines.new(), machines.new()]
        bucket.requests.clear()
        for command in machines.start_ranks(hosts, 1, *SHARDED, *layout, f"run.steps={steps}", "snapshot.every=100"):
            finish(command)
        return hosts

    hosts = train(2, "snapshot.collect=false")
    own_bytes = [sum(path.stat().st_size for path in machines.run_folder(host).snapshots.glob("*/*")) for host in hosts]
    hosts = train(3)
    assert first_step(machines.run_folder(hosts[0])) == 2
    assert max(own_bytes) < 0.6 * sum(own_bytes) and downloaded(bucket) <= 1.1 * sum(own_bytes)
    print(f"downloaded {downloaded(bucket) / sum(own_bytes):.3f} of the hosts' own bytes")

    train(4, "parallel.shard=1", "parallel.pipeline=2")
    train(5, "parallel.shard=1", "parallel.pipeline=2")
    assert downloaded(bucket) <= 1.1 * sum(own_bytes)
    alone = machines.new()
    machines.train(alone, *SHARDED, "parallel.shard=1", "run.steps=6")
    assert first_step(machines.run_folder(alone)) == 5


def test_more_shards_download_only_the_files_that_overlap(machines: Machines, bucket: Bucket) -> None:
    for command in machines.start_ranks([machines.new()], 2, *SHARDED, "run.steps=2"):
        finish(command)
    total = sum(bucket.sizes(f"{machines.key}/snapshots/{max(machines.manifests())}").values())
    bucket.requests.clear()
    hosts = [machines.new(), machines.new()]
    for command in machines.start_ranks(hosts, 2, *SHARDED, "parallel.shard=4", "run.steps=3"):
        finish(command)
    assert first_step(machines.run_folder(hosts[0])) == 2 and downloaded(bucket, ".safetensors") < 1.1 * total


def join(machines: Machines, first: CliRun, machine: Path, **env: str) -> CliRun:
    until(lambda: "trainingkit join " in first.stdout(), deadline_s=DEADLINE_S, what="the join command")
    address = first.stdout().partition("trainingkit join ")[2].split()[0]
    return machines.start(machine, "join", address, env=env)


HOSTS = ("--trusted-network", "--listen", "127.0.0.1:0", "--hosts")


def test_host_without_credentials_holds_shards(
    machines: Machines, bucket: Bucket, tmp_path: Path, stack: contextlib.ExitStack
) -> None:
    overrides = (*SHARDED, "schedule.kind=constant")
    for steps in (2, 4):
        owner = machines.new()
        first = machines.start(owner, *machines.train_words(*overrides, f"run.steps={steps}"), *HOSTS, "2")
        lender = join(machines, first, machines.new(), AWS_ACCESS_KEY_ID="", AWS_SECRET_ACCESS_KEY="")
        finish(first)
        finish(lender)
    assert first_step(machines.run_folder(owner)) == 2 and machines.steps() == [2, 4]
    assert not any(SECRET.encode() in path.read_bytes() for path in lender.folder.rglob("*") if path.is_file())
    undisturbed = Machines(tmp_path, bucket, stack, "undisturbed")
    undisturbed.train(undisturbed.new(), *overrides, "run.steps=4", "workers=2")
    assert_same_weights(machines, undisturbed)


def test_invited_lender_gets_a_remote_model_from_the_owner(machines: Machines, bucket: Bucket, tmp_path: Path) -> None:
    model = bucket.put_folder("base", tiny_chat_model(tmp_path / "base"))
    words = ["train", "finetune", "--model", model, "--data", "../text.txt", "--output_dir", machines.url, "--resume"]
    words += settings("run.steps=2", "eval.answers=0", "data.seq_len=16", "eval.samples=4")
    listen = ("--listen", f"127.0.0.1:{reserve_port()}")
    owner = machines.start(machines.new(), *words, "--hosts", "2", "--invite", "--share-model", "--share-data", *listen)
    invitation = until(lambda: re.search(INVITATION, owner.stdout()), deadline_s=DEADLINE_S, what="the invitation")[1]
    no_keys = {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}
    finish(machines.start(machines.new(), "join", invitation, "--listen", "none", env=no_keys))
    finish(owner)
    assert machines.steps()[-1] == 2
    machines.call(machines.new(), "chat", machines.url, "hello", "--max-new-tokens", "2")

    alone = machines.new()
    finish(machines.start(alone, *words, "--set", "run.steps=3", "--invite", *listen))
    assert first_step(machines.run_folder(alone)) == 2 and machines.steps()[-1] == 3


def test_journal_starts_anew_on_an_empty_machine(machines: Machines) -> None:
    for steps in (2, 4):
        machine = machines.new()
        machines.train(machine, "workers=2", f"sync.codec={INT4}", "journal.steps=squeezed", f"run.steps={steps}")
    assert first_step(machines.run_folder(machine)) == 2 and machines.steps()[-1] == 4


def test_uploads_continue_without_the_first_host(machines: Machines, bucket: Bucket) -> None:
    hosts = [machines.new(), machines.new()]
    machines.points(hosts[0]).arm("step.begin", 3)
    first = machines.start(hosts[0], *machines.train_words(f"sync.codec={INT4}", "membership.grace_s=4"), *HOSTS, "1:2")
    second = join(machines, first, hosts[1], AWS_ACCESS_KEY_ID="second-host")
    machines.wait_at("step.begin", hosts, [first, second])
    until(machines.steps, deadline_s=DEADLINE_S, what="the first upload")
    assert any(request.key_id == "second-host" and "/rank-1-" in request.key for request in bucket.requests)
    destroy([first], hosts[:1])
    finish(second)
    assert machines.steps()[-1] == 8
    [status] = json.loads(machines.call(machines.new(), "status", machines.url, "--json").stdout)
    assert (status["state"], status["step"]) == ("finished", 8)


def test_an_upload_outlasts_the_loss_of_a_sender(machines: Machines, bucket: Bucket) -> None:
    has_tried = threading.Event()
    is_released = threading.Event()

    def delay_tensors(request: Request) -> int | None:
        is_tensor = request.method == "PUT" and request.key.endswith(".safetensors")
        if is_tensor and request.key_id == "second-host":
            has_tried.set()
            return 403
        return 403 if is_tensor and not is_released.is_set() else None

    bucket.fault = delay_tensors
    hosts = [machines.new(), machines.new()]
    points = machines.points(hosts[0])
    points.arm("step.begin", 3)
    overrides = (f"sync.codec={INT4}", "membership.grace_s=4", "snapshot.keep=100", "run.steps=10000")
    first = machines.start(hosts[0], *machines.train_words(*overrides), *HOSTS, "1:2")
    second = join(machines, first, hosts[1], AWS_ACCESS_KEY_ID="second-host")
    machines.wait_at("step.begin", hosts, [first, second])
    until(has_tried.is_set, deadline_s=DEADLINE_S, what="the second host's upload")
    destroy([second], hosts[1:])
    points.release("step.begin")
    until(lambda: saved_step(machines.run_folder(hosts[0])) > 4, deadline_s=DEADLINE_S, what="a later snapshot")
    is_released.set()
    until(machines.steps, deadline_s=DEADLINE_S, what="the first upload")
    destroy([first], hosts[:1])
    for name, step in machines.manifests().items():
        if step > 2:
            bucket.delete(f"{machines.key}/manifests/{name}.json")
    machine = machines.new()
    machines.train(machine, "run.steps=4")
    assert first_step(machines.run_folder(machine)) == 2


def test_only_host_with_credentials_uploads_before_it_leaves(machines: Machines) -> None:
    owner = machines.new()
    machines.points(owner).arm("step.begin", 3)
    first = machines.start(
        owner, *machines.train_words("snapshot.every=100", "membership.on_signal=leave"), *HOSTS, "1:2"
    )
    lender = join(machines, first, machines.new(), AWS_ACCESS_KEY_ID="", AWS_SECRET_ACCESS_KEY="")
    machines.wait_at("step.begin", [owner], [first, lender])
    os.kill(machines.points(owner).waiting_pid("step.begin"), signal.SIGTERM)
    machines.points(owner).release("step.begin")
    finish(first, 75)
    finish(lender)
    assert machines.steps() == [saved_step(machines.run_folder(owner))] and 3 < machines.steps()[0] < 8


def test_trainer_script_resumes_on_an_empty_machine(machines: Machines) -> None:
    def start(machine: Path, *options: str, **arguments: object) -> CliRun:
        shutil.copy(Path(__file__).parents[1] / "support" / "trainer_script.py", machine)
        return machines.start(machine, "train", *options, "trainer_script.py", "vit", json.dumps(arguments))

    remote = ("--resume", *settings(f"run.folder={machines.url}", "snapshot.every=2"))
    lost, fresh, undisturbed = (machines.new() for _ in range(3))
    machines.points(lost).arm("step.begin", 3)
    command = start(lost, *remote)
    machines.wait_at("step.begin", [lost], [command])
    until(machines.steps, deadline_s=DEADLINE_S, what="the upload")
    destroy([command], [lost])
    assert "took step 1." not in finish(start(fresh, *remote)).stdout
    finish(start(undisturbed))
    weights = [load_file(machine / "out/model.safetensors") for machine in (fresh, undisturbed)]
    torch.testing.assert_close(*weights)
    assert "load_best_model_at_end" in finish(start(machines.new(), *remote, load_best_model_at_end=True), 2).stderr


def test_attached_loop_resumes_on_an_empty_machine(machines: Machines) -> None:
    for start, steps in ((0, 3), (3, 6)):
        machine = machines.new()
        (machine / "loop.py").write_text(SCRIPT)
        assert (
            f"from {start}" in finish(machines.start(machine, "loop.py", machines.url, str(steps), script=True)).stdout
        )
    assert machines.steps() == [3, 6]
