"""Hosts join a run that is training: new ones, restarted ones, and those that were frozen."""

import shutil
import signal
from types import SimpleNamespace

import pytest
import torch

from support.elastic_runs import (
    BATCH,
    ENDLESS,
    INT4,
    LR,
    changes,
    check_catch_up,
    check_each_sample_once,
    check_replicas,
    expected_seen,
    final_weights,
    global_batches,
    records_of,
)
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.core import decisions
from trainingkit.core.records import StepRecord
from trainingkit.sync.auto.levels import LEVEL_KEY
from trainingkit.trainer.checkpoint import backlog
from trainingkit.trainer.membership.regroup import describe_each_host, resized_hosts


def stop(hosts, *running):
    """Wait for three steps after the last join, stop the run with SIGTERM, and check that the hosts exit with 75."""
    hosts.expect(running[-1], r"(?s)has joined\. (?!.*has joined).*(\nstep \d+/.*){3}")
    hosts.commands[running[0]].signal(signal.SIGTERM)
    hosts.finish(75, *running)


def own_join(hosts, host):
    """Return the details of the host's latest join event, from the rank that received the most bytes."""
    return max(changes(hosts.run(host), "join"), key=lambda each: (each.attempt, each.detail["received_bytes"])).detail


@pytest.mark.slow
def test_global_batches_are_unchanged_when_a_host_joins(hosts):
    hosts.train("1:3", *ENDLESS, f"batch.global={2 * BATCH}", "balance=auto", strikes={0: "forward:3:SIGKILL"})
    hosts.expect(1, "has exited")
    hosts.finish(1, 0)
    shutil.rmtree(hosts.run(0).root)
    hosts.join(0, via=2)
    stop(hosts, 1, 2, 0)
    step, weights = check_replicas([hosts.run(host) for host in range(3)])
    expected = expected_seen(global_batches(hosts.run(1), [2] * step))
    torch.testing.assert_close(weights["seen"], expected, rtol=0, atol=LR / (16 * BATCH))


@pytest.mark.long
@pytest.mark.parametrize("codec", [INT4, *(pytest.param(each, marks=pytest.mark.slow) for each in ("none", "auto"))])
def test_a_new_host_joins_through_a_survivor_while_the_others_train(hosts, codec):
    hosts.train("1:3", *ENDLESS, f"sync.codec={codec}", strikes={0: "forward:3:SIGKILL"})
    hosts.expect(1, "has exited")
    hosts.finish(1, 0)  # its launcher still writes the report
    shutil.rmtree(hosts.run(0).root)
    hosts.join(0, via=2)
    stop(hosts, 1, 2, 0)
    sizes = check_each_sample_once([hosts.run(host) for host in range(3)])
    assert sizes[0] == sizes[-1] == 3 and sizes.count(2) > 1
    if codec == INT4:
        check_catch_up(hosts, 0)
        assert " of 2 donors have copied" in "".join(log.read_text() for log in hosts.run(0).root.glob("logs/*.log"))
    elif codec == "none":
        assert own_join(hosts, 0)["received_bytes"] == own_join(hosts, 0)["copied_bytes"]
    assert "trainingkit resume runs/job --hosts 1:3" in hosts.commands[0].stdout()
    assert "Run it on one host only" in hosts.commands[0].stdout()
    assert hosts.commands[2].stdout().count("is preparing to join") == 1
    assert "trainingkit resume" not in "".join(log.read_text() for log in hosts.run(1).root.glob("logs/*.log"))
    assert {each.step for each in records_of(hosts.run(0), StepRecord)} == set(range(1, len(sizes) + 1))


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"strike": "slow_link:1:SIGKILL"}, "too slow to catch up while the run continues"),
        ({}, "receives the training state when it is admitted"),
    ],
    ids=["slow link", "single worker"],
)
def test_joining_host_that_cannot_replay_downloads_the_state_only_once(hosts, options, message):
    hosts.train("1:2", *ENDLESS, f"sync.codec={INT4}", strikes={1: "forward:3:SIGKILL"})
    hosts.finish(1, 1)
    shutil.rmtree(hosts.run(1).root)
    hosts.join(1, via=0, **options)
    stop(hosts, 0, 1)
    assert check_each_sample_once([hosts.run(0), hosts.run(1)])[-1] == 2
    assert message in hosts.commands[1].stdout()
    model_bytes = sum(each.nbytes for each in final_weights(hosts.run(1))[1].values())
    assert 0 < own_join(hosts, 1)["received_bytes"] <= model_bytes


@pytest.mark.long
@pytest.mark.parametrize(
    ("members", "every"), [(1, 1), *(pytest.param(2, every, marks=pytest.mark.slow) for every in (1, 2))]
)
def test_a_join_on_a_slow_link_pauses_the_run_only_for_a_rounded_state(hosts, tmp_path, members, every):
    for step, period in ((0, 1), (2, every)):
        level = {"codec": INT4, "normalise": False, "embeddings": True, "every": period}
        decisions.record(tmp_path / "levels.jsonl", step=step, choice=LEVEL_KEY, value=level, reason="for the test")
    overrides = "sync.codec=auto", f"sync.replay={tmp_path / 'levels.jsonl'}", "optimizer.momentum=0.9"
    hosts.train(f"1:{members + 1}", *ENDLESS, *overrides, "optimizer.lr=0.01", strikes={members: "forward:6:SIGKILL"})
    hosts.finish(1, members)
    shutil.rmtree(hosts.run(members).root)
    hosts.join(members, via=0, strike="slow_link:1:SIGKILL")
    stop(hosts, *range(members + 1))
    _, weights = check_replicas([hosts.run(host) for host in range(members + 1)])
    assert "Downloading the weights while the run continues" in hosts.commands[members].stdout()
    weights_and_momentum = 2 * sum(each.nbytes for each in weights.values())
    assert 0 < own_join(hosts, members)["copied_bytes"] < weights_and_momentum / 6


@pytest.mark.long
def test_suspended_host_is_dropped_and_rejoins_after_sigcont(hosts):
    overrides = (*ENDLESS, f"sync.codec={INT4}", "membership.grace_s=5")
    hosts.train("1:2", *overrides, strikes={1: "forward:3:SIGSTOP"})
    hosts.expect(0, r"Waiting for \S+ \(rank 1\): no heartbeat")
    hosts.expect(0, r"(?s)does not answer and was dropped.*step 4/")
    hosts.signal(1, signal.SIGCONT)
    stop(hosts, 0, 1)
    sizes = check_each_sample_once([hosts.run(0), hosts.run(1)])
    assert sizes[:3] == [2, 2, 1] and sizes[-1] == 2


@pytest.mark.slow
def test_a_restarted_host_loads_its_journal_instead_of_downloading_the_state(hosts):
    overrides = (*ENDLESS, "sync.codec=all|int2", "sync.normalise=true", "journal.steps=squeezed", "journal.fsync_s=0")
    hosts.train("3:3", *overrides, "optimizer.momentum=0.9", strikes={1: "forward:9:SIGKILL"})
    hosts.expect(0, "Only 2 of at least 3 hosts remain. Step 8 is saved.")
    hosts.finish(1, 1)
    hosts.join(1, via=0)
    stop(hosts, 0, 2, 1)
    check_replicas([hosts.run(host) for host in range(3)])
    model_bytes = sum(each.nbytes for each in final_weights(hosts.run(1))[1].values())
    assert own_join(hosts, 1)["received_bytes"] < model_bytes


@pytest.mark.slow
def test_a_returning_host_replays_the_messages_that_it_missed(hosts):
    overrides = (*ENDLESS, "sync.codec=all|int2", "journal.steps=squeezed", "journal.fsync_s=0")
    strikes = {1: "forward:9:SIGKILL", 2: "forward:12:SIGKILL"}
    hosts.train("2:3", *overrides, "optimizer.momentum=0.9", strikes=strikes)
    hosts.expect(0, "Only 1 of at least 2 hosts remain")
    hosts.finish(1, 1)
    hosts.finish(1, 2)
    hosts.join(1, via=0)
    stop(hosts, 0, 1)
    check_replicas([hosts.run(0), hosts.run(1)])
    joined = own_join(hosts, 1)
    assert joined["replayed_steps"] >= 2
    weights_and_momentum = 2 * sum(each.nbytes for each in final_weights(hosts.run(1))[1].values())
    assert joined["received_bytes"] < weights_and_momentum


def test_resized_hosts_lists_only_remaining_hosts_with_a_changed_worker_count():
    def members(*hosts):
        return [SimpleNamespace(host=host, host_id=host) for host in hosts]

    assert resized_hosts(members("a", "a", "b", "c"), members("a", "b", "d")) == ["a"]


def test_hosts_that_join_together_get_a_sentence_each():
    members = [SimpleNamespace(id=rank, host=host, host_id=host) for rank, host in enumerate(["h0", "h1", "h1", "h2"])]
    text = describe_each_host(members[1:], SimpleNamespace(members=members), "has joined")
    assert text == "h1 (ranks 1, 2) has joined. h2 (rank 3) has joined."


@pytest.mark.slow
@pytest.mark.parametrize("every", ["every(3)", "every(4, tau=2, fragments=2, outer_momentum=0.5)", "stream(3)"])
def test_a_host_joins_under_local_steps(hosts, every):
    hosts.train(
        "1:3", *ENDLESS, f"sync.codec={every}|{INT4}", "optimizer.momentum=0.9", strikes={1: "forward:6:SIGKILL"}
    )
    hosts.finish(1, 1)
    hosts.join(1, via=0)
    stop(hosts, 0, 2, 1)
    check_replicas([hosts.run(host) for host in range(3)])


@pytest.mark.slow
def test_a_host_leaves_and_returns_while_owners_reply_densely(hosts):
    codec = "stream(4, tau=3, keep=0.5, reply=1, scale_mean=true)|topk(0.125, chunk=32)|int2"
    hosts.train("1:3", *ENDLESS, f"sync.codec={codec}", strikes={1: "forward:6:SIGKILL"})
    hosts.finish(1, 1)
    hosts.join(1, via=0)
    stop(hosts, 0, 2, 1)
    check_replicas([hosts.run(host) for host in range(3)])


@pytest.mark.slow
def test_joining_host_catches_up_under_automatically_selected_local_steps(hosts, tmp_path):
    levels = [{"codec": INT4, "normalise": False, "embeddings": True, "every": every} for every in (1, 2)]
    for step, level in zip((0, 2), levels, strict=True):
        decisions.record(tmp_path / "levels.jsonl", step=step, choice=LEVEL_KEY, value=level, reason="for the test")
    overrides = "sync.codec=auto", f"sync.replay={tmp_path / 'levels.jsonl'}"
    hosts.train("1:3", *ENDLESS, *overrides, strikes={1: "forward:6:SIGKILL"})
    hosts.finish(1, 1)
    hosts.join(1, via=0)
    stop(hosts, 0, 2, 1)
    check_replicas([hosts.run(host) for host in range(3)])
    check_catch_up(hosts, 1)


@pytest.mark.slow
def test_a_host_adopts_the_loss_scale_of_members_without_bf16(hosts):
    strikes = {0: "t4:1:SIGKILL", 1: "t4:1:SIGKILL,forward:2:SIGKILL"}
    hosts.train("1:2", *ENDLESS, "precision.compute=auto", f"sync.codec={INT4}", strikes=strikes)
    hosts.finish(1, 1)
    hosts.join(2, via=0)
    stop(hosts, 0, 2)
    check_each_sample_once([hosts.run(0), hosts.run(2)])


@pytest.mark.slow
def test_a_host_without_bf16_says_that_it_joins_in_fp32(hosts):
    hosts.train("1:2", *ENDLESS, "precision.compute=auto", strikes={1: "forward:2:SIGKILL"})
    hosts.finish(1, 1)
    hosts.join(2, via=0, strike="t4:1:SIGKILL")
    stop(hosts, 0, 2)
    assert [hosts.commands[host].stdout().count("This host computes in fp32") for host in (0, 2)] == [0, 1]


@pytest.mark.slow
def test_run_survives_joining_hosts_that_crash_or_have_mismatched_settings(hosts):
    hosts.train("1:2", *ENDLESS, strikes={1: "forward:2:SIGKILL"})
    hosts.finish(1, 1)
    hosts.join(2, "--set", "optimizer.lr=0.5", via=0)
    hosts.finish(2, 2)
    assert "differ in optimizer.lr" in hosts.commands[2].stderr()
    hosts.join(3, via=0, strike="merge:1:SIGKILL")
    hosts.finish(1, 3)
    hosts.join(4, via=0)
    stop(hosts, 0, 4)
    check_each_sample_once([hosts.run(0), hosts.run(4)])


@pytest.mark.slow
def test_a_host_whose_launcher_is_killed_leaves_and_rejoins(hosts):
    hosts.train("2:2", *ENDLESS, f"sync.codec={INT4}")
    hosts.expect(0, "step 3/")
    hosts.commands[1].signal(signal.SIGKILL)
    hosts.expect(0, r"\(rank 1\) has exited")
    hosts.join(1, via=0)
    hosts.expect(1, r"received .* to catch up")
    stop(hosts, 0, 1)
    check_replicas([hosts.run(0), hosts.run(1)])


@pytest.mark.slow
def test_a_host_with_an_int8_base_rejoins(hosts, tmp_path):
    base, data = tiny_chat_model(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl")
    overrides = ("run.steps=100000", "run.log_every=1", "run.threads=1", "run.folder=runs/job", "precision.frozen=int8")
    hosts.train("1:2", *overrides, words=("train", "finetune", "--model", str(base), "--data", str(data)))
    hosts.expect(0, "(?s)Frozen weights use int8.*step 3/")
    hosts.commands[1].signal(signal.SIGKILL)
    hosts.expect(0, r"\(rank 1\) has exited")
    hosts.join(1, via=0)
    hosts.expect(1, r"received .* to catch up")
    stop(hosts, 0, 1)
    check_replicas([hosts.run(0), hosts.run(1)])


def test_catch_up_backlog_reports_recent_bytes_per_second(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(backlog, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    entries = backlog.Backlog(10**6)
    assert entries.bytes_per_s() == 0
    for step in range(1, 21):
        clock.now_s = 2.0 * step
        entry = {"blobs": {"bucket": torch.zeros(1000 if step < 10 else 300, dtype=torch.uint8)}}
        entries._append_entry((step - 1, None), entry, latest=(step, None))
    assert entries.bytes_per_s() == pytest.approx(150)
    clock.now_s += 1000
    assert entries.bytes_per_s() < 3, "a run that has stopped adds nothing"
