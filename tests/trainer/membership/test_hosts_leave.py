"""Hosts and workers are killed, and the others continue in the same processes."""

import pytest
import torch

from ranks.cli import run_cli
from support.elastic_runs import (
    BATCH,
    INT4,
    LR,
    changes,
    check_each_sample_once,
    check_replicas,
    expected_seen,
    final_weights,
    global_batches,
    plain_training,
    records_of,
    settings,
    world_sizes,
)
from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.report.rundata import read_run
from trainingkit.report.status import read_status
from trainingkit.trainer.callbacks.recording import TRACKER_ID_FILE


def test_training_continues_like_plain_pytorch_after_the_first_host_is_killed(hosts):
    hosts.train("2:3", strikes={0: "forward:7:SIGKILL"})
    hosts.finish(0, 1, 2)
    hosts.finish(1, 0)
    run = hosts.run(1)
    sizes = check_each_sample_once([run, hosts.run(2)])
    assert sizes == [3] * 6 + [2] * 6
    torch.testing.assert_close(final_weights(run)[1], plain_training(global_batches(run, sizes)))
    before, after = ({s.pid for s in records_of(run, StartRecord) if s.attempt == attempt} for attempt in (1, 2))
    assert after <= before, "no process was restarted"
    assert [(each.event, each.step, each.detail["received_bytes"]) for each in changes(run)] == [("leave", 6, 0)] * 2
    assert "(rank 0) has exited. 2 workers continue after step 6." in hosts.commands[2].stdout()
    report = read_run(hosts.run(2))
    assert read_status(hosts.run(2)).state == "finished" and not report.repeated_steps and not report.warnings
    assert {record.step for rank in report.ranks for record in rank.steps} == set(range(1, 13))
    assert "has exited" in hosts.run(2).report.read_text()


@pytest.mark.long
@pytest.mark.parametrize("codec", ["none", "stream(4, tau=2)|none"])
def test_batch_norm_statistics_outlast_the_first_host(hosts, codec):
    model = "model.ref=elastic_models.py:Normalizing"
    hosts.train("2:3", model, f"sync.codec={codec}", strikes={0: "forward:7:SIGKILL"})
    hosts.finish(0, 1, 2)
    run = hosts.run(1)
    step, weights = check_replicas([run, hosts.run(2)])
    expected = torch.nn.BatchNorm1d(16, affine=False)
    for batch in global_batches(run, world_sizes(run, step)):
        expected(batch.float())
    tolerance = 1e-5 if codec == "none" else 0.15  # In local steps, the lost host takes its own samples with it.
    torch.testing.assert_close(weights["norm.running_mean"], expected.running_mean, rtol=tolerance, atol=0)


@pytest.mark.long
@pytest.mark.parametrize("codec", [INT4, pytest.param("auto", marks=pytest.mark.slow)])
def test_run_survives_kills_during_an_exchange_and_during_the_recovery(hosts, codec):
    strikes = {1: "backward:6:SIGKILL", 0: "merge:1:SIGKILL"}
    hosts.train("1:4", f"sync.codec={codec}", "journal.steps=squeezed", strikes=strikes)
    hosts.finish(0, 2, 3)
    assert check_each_sample_once([hosts.run(2), hosts.run(3)]) == [4] * 5 + [2] * 7


@pytest.mark.long
@pytest.mark.parametrize("accumulate", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_backward_pass_is_abandoned_after_a_peer_dies(hosts, accumulate):
    strikes = {0: "late:7:SIGKILL", 1: "forward:7:SIGKILL"}
    hosts.train("1:2", f"sync.codec={INT4}", f"step.accumulate={accumulate}", strikes=strikes)
    hosts.finish(0, 0)
    assert [(each.event, each.step) for each in changes(hosts.run(0))] == [("leave", 6 // accumulate)]
    if accumulate == 1:
        assert check_each_sample_once([hosts.run(0)]) == [2] * 6 + [1] * 6


@pytest.mark.long
@pytest.mark.parametrize("codec", [INT4, pytest.param("none", marks=pytest.mark.slow)])
def test_surviving_host_one_step_behind_receives_the_newer_state(hosts, codec):
    strikes = {0: "last_bucket:7:SIGKILL", 2: "forward:8:SIGKILL"}
    hosts.train("2:3", f"sync.codec={codec}", f"sync.normalise={str(codec == INT4).lower()}", strikes=strikes)
    hosts.finish(0, 0, 1)
    assert check_each_sample_once([hosts.run(0), hosts.run(1)]) == [3] * 7 + [2] * 5
    ahead, behind = sorted((each.detail for each in changes(hosts.run(0))), key=lambda each: each["received_bytes"])
    model_bytes = sum(each.nbytes for each in final_weights(hosts.run(0))[1].values())
    assert ahead["received_bytes"] == 0
    if codec == INT4:
        assert behind["replayed_steps"] == 1 and behind["received_bytes"] < model_bytes


@pytest.mark.long
@pytest.mark.parametrize("span", ["2:3", pytest.param("1:2", marks=pytest.mark.slow)])
def test_local_steps_lose_only_the_unsynchronized_work_of_the_dead_host(hosts, span):
    ranks = int(span[-1])
    hosts.train(span, f"sync.codec=every(4)|{INT4}", "snapshot.every=0", strikes={0: "forward:7:SIGKILL"})
    survivors = range(1, ranks)
    hosts.finish(0, *survivors)
    _, weights = check_replicas([hosts.run(host) for host in survivors])
    batches = global_batches(hosts.run(1), world_sizes(hosts.run(1), 12))
    (resumed_after,) = {each.step for each in changes(hosts.run(1))}
    assert resumed_after >= 6
    kept = [batch[BATCH:] if 4 <= step < resumed_after else batch for step, batch in enumerate(batches)]
    torch.testing.assert_close(weights["seen"], expected_seen(kept), rtol=0, atol=LR / (BATCH * ranks) / 8)


@pytest.mark.long
def test_a_step_whose_round_is_interrupted_records_its_own_learning_rate(hosts):
    warmup = 'schedule={kind = "constant", warmup_steps = 10}'
    hosts.train("1:2", f"sync.codec=every(4)|{INT4}", warmup, strikes={1: "update:8:SIGKILL"})
    hosts.finish(0, 0)
    rates = {each.step: each.lr for each in records_of(hosts.run(0), StepRecord)}
    assert rates == pytest.approx({step: LR * min(1, step / 10) for step in range(1, 13)})


@pytest.mark.long
def test_killed_local_workers_are_replaced_only_below_the_minimum_worker_count(hosts):
    strike = "forward:3:SIGKILL:0,update:6:SIGKILL:2"
    hosts.start(0, "train", "job.toml", "--workers", "2:3", *settings(f"sync.codec={INT4}"), strike=strike)
    hosts.finish(0, 0)
    output = hosts.commands[0].stdout()
    assert "Starting replacement 1 of at most 1" in output and "Only 1 of at least 2 workers remain" in output
    assert "step 12/12" in output, "another worker takes over the console"
    assert check_each_sample_once([hosts.run(0)]) == [3] * 2 + [2] * 10


@pytest.mark.slow
def test_run_killed_after_a_membership_change_resumes_from_the_journal(hosts):
    overrides = (f"sync.codec={INT4}", "journal.steps=squeezed", "snapshot.every=100", "journal.fsync_s=0")
    strikes = {0: "forward:4:SIGKILL", 1: "forward:40:SIGSTOP", 2: "forward:40:SIGSTOP"}
    hosts.train("1:3", *overrides, "run.steps=50", "model.args.pause_s=0.05", strikes=strikes)
    hosts.expect(1, "step 38/")
    hosts.commands[1].kill()
    hosts.commands[2].kill()
    hosts.start(1, "resume", "runs/job", "--hosts", "1:2", "--trusted-network", "--listen", "127.0.0.1:0")
    hosts.start(2, "join", hosts.expect(1, r"trainingkit join (\S+)\n")[1], "--allow-code")
    hosts.finish(0, 1, 2)
    assert "replayed from the journal" in hosts.commands[1].stdout()
    assert check_each_sample_once([hosts.run(1), hosts.run(2)]) == [3] * 3 + [2] * 47


@pytest.mark.long
def test_global_batches_are_unchanged_when_a_host_is_killed(hosts):
    hosts.train("2:3", f"batch.global={2 * BATCH}", "balance=auto", strikes={0: "forward:7:SIGKILL"})
    hosts.finish(0, 1, 2)
    assert world_sizes(hosts.run(1), 12) == [3] * 6 + [2] * 6
    _, weights = check_replicas([hosts.run(1), hosts.run(2)])
    torch.testing.assert_close(weights, plain_training(global_batches(hosts.run(1), [2] * 12)))


@pytest.mark.slow
def test_old_runtime_is_freed_before_training_continues_without_a_host(hosts):
    strikes = {0: "census:1:SIGKILL", 1: "backward:3:SIGKILL", 2: "update:5:SIGTERM"}
    hosts.train("1:3", f"sync.codec={INT4}", "membership.on_signal=leave", strikes=strikes)
    hosts.finish(0, 0)
    counts = [int(each) for each in (hosts.run(0).root.parents[1] / "census.txt").read_text().split()]
    sizes = check_each_sample_once([hosts.run(0)])
    assert set(sizes) == {1, 2, 3} and counts == [int(size > 1) for size in sizes]


@pytest.mark.slow
def test_epochs_are_counted_in_samples(hosts):
    hosts.train("1:2", "run.epochs=0.01", strikes={0: "forward:4:SIGKILL"})
    hosts.finish(0, 1)
    samples = BATCH * sum(check_each_sample_once([hosts.run(1)]))
    wanted = 0.01 * records_of(hosts.run(1), StartRecord)[0].data["train_samples"]
    assert wanted - 1 <= samples < wanted + BATCH + 1


@pytest.mark.slow
def test_the_new_first_host_takes_over_the_tracker(hosts):
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    tracker = settings("trackers=tensorboard")
    hosts.start(
        0,
        "train",
        "job.toml",
        "--hosts",
        "1:2",
        "--trusted-network",
        "--listen",
        "127.0.0.1:0",
        *tracker,
        strike="forward:5:SIGKILL",
    )
    hosts.start(1, "join", hosts.expect(0, r"trainingkit join (\S+)\n")[1], "--allow-code", *tracker)
    hosts.finish(0, 1)
    events = accumulator.EventAccumulator(str(hosts.run(1).root / "tensorboard")).Reload()
    assert [each.step for each in events.Scalars("train/loss")] == list(range(5, 13))
    assert len({(hosts.run(host).root / TRACKER_ID_FILE).read_text() for host in (0, 1)}) == 1


@pytest.mark.slow
def test_the_survivors_roll_back_after_loss_spikes(hosts):
    spikes = ",".join(f"spike:{count}:SIGUSR1" for count in (42, 43, 44))
    strikes = {0: "forward:3:SIGKILL", 1: spikes, 2: spikes}
    hosts.train("2:3", "step.spikes=undo", "step.rollbacks=1", "run.steps=46", strikes=strikes)
    hosts.finish(0, 1, 2)
    assert "the run rolls back to step" in hosts.commands[1].stdout()
    assert check_replicas([hosts.run(1), hosts.run(2)])[0] == 46


@pytest.mark.slow
def test_sharded_run_restarts_on_a_valid_mesh_after_losing_a_host(hosts):
    layout = "parallel.shard=2", "membership.on_failure=restart"
    hosts.train("2:4", *layout, "snapshot.every=2", strikes={1: "forward:8:SIGSTOP"})
    hosts.expect(0, "step 7/")
    hosts.commands[1].kill()
    hosts.finish(0, 0, 3)
    hosts.finish(75, 2)
    last_words = hosts.commands[2].stdout().partition("no place for this host")[2]
    status = run_cli(["status", str(hosts.run(2).root)], cwd=hosts.run(2).root).stdout
    for text in (last_words, status, read_status(hosts.run(2)).message):
        assert "continues on the other hosts" in text
        assert "trainingkit resume" not in text
    output = hosts.commands[0].stdout()
    assert "the others restart from the newest snapshot" in output and "2 of 4 workers continue" in output
    assert read_status(hosts.run(0)).state == "finished"


@pytest.mark.slow
def test_launcher_exits_even_if_a_dropped_worker_stays_suspended(hosts):
    overrides = settings("membership.grace_s=4", "run.grace_s=5")
    hosts.start(0, "train", "job.toml", "--workers", "2:3", *overrides, strike="forward:3:SIGSTOP:2")
    hosts.finish(0, 0)
    assert check_each_sample_once([hosts.run(0)]) == [3] * 2 + [2] * 10
