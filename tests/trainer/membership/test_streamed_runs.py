"""Open runs that stream: what a join sends, which weights a snapshot gives, and what a stop keeps.

The parameter `seen` tallies the samples, so it shows whose progress a model contains.
"""

import json

import pytest
import torch

from support.elastic_models import Counting
from support.elastic_runs import changes, check_replicas, expected_seen, global_batches, plain_training, records_of
from support.open_runs import TWO_STEPS
from support.promises import read_weights
from trainingkit.core.logging import LOG
from trainingkit.core.records import EvalRecord, EventRecord
from trainingkit.recovery.layout import newest_good, published_path
from trainingkit.recovery.manifest import PER_RANK, read_index
from trainingkit.recovery.writing import rank_file
from trainingkit.sync.auto.levels import all_levels
from trainingkit.trainer.checkpoint.rank_state import find_newest_weights
from trainingkit.trainer.trained.load import evaluate_run, load_trained

pytestmark = pytest.mark.long
DELAYED = "sync.codec=stream(4, tau=3)|none"


def stop(open_run):
    """Stop both hosts, and return the step and the weights that they have saved."""
    open_run.start(3, "stop", str(open_run.hosts.run(0).root))
    open_run.hosts.finish(75, 0, 1)
    return check_replicas([open_run.hosts.run(host) for host in (0, 1)])


def test_each_host_has_the_progress_of_both_after_a_stop(open_run):
    open_run.invite(DELAYED, grace_s=60)
    open_run.join(1)
    step, weights = stop(open_run)

    expected = expected_seen(global_batches(open_run.hosts.run(0), [3] * step))
    torch.testing.assert_close(weights["seen"], expected)


def test_a_joiner_that_will_stream_receives_only_the_progress(open_run):
    settings = "sync.codec=auto", "balance=auto", "optimizer.momentum=0.5", "model.args.link_bytes_per_s=2e4"
    open_run.invite(*settings, "run.steps=5000", grace_s=60)
    open_run.expect(0, r"step +6/")
    open_run.join(1)
    _, weights = stop(open_run)

    assert "Downloading only the progress" in open_run.hosts.commands[1].stdout()
    joined = max(changes(open_run.hosts.run(1), "join"), key=lambda event: event.detail["received_bytes"])
    levels = [event for event in records_of(open_run.hosts.run(0), EventRecord) if event.event == "rung"]
    assert min(event.step for event in levels) >= joined.step >= 6
    assert joined.detail["copied_bytes"] == 0
    assert joined.detail["received_bytes"] < 2 * sum(parameter.numel() for parameter in Counting().parameters())
    before_join = expected_seen(global_batches(open_run.hosts.run(0), [3] * 6))
    assert (weights["seen"] < before_join / 2)[before_join < 0].all()


def test_hosts_with_different_texts_stop_streaming(hosts):
    for host, letters in enumerate(("abcdefgh", "stuvwxyz")):
        folder = hosts.run(host).root.parents[1]
        folder.mkdir()
        (folder / "own.txt").write_text("".join(f"0{letter}1{letter}" for letter in letters) * 2000)
    settings = "data.per_host=true", "data.path=own.txt", "run.steps=100", "snapshot.every=0", "eval.every=0"
    hosts.train("2", DELAYED, *settings)
    hosts.finish(0, 0, 1)

    assert hosts.commands[0].stdout().count("every step now waits for its exchange") == 1
    check_replicas([hosts.run(host) for host in (0, 1)])


def test_a_sparse_level_survives_a_kill_and_the_return_of_the_host(open_run):
    sparse = next(level for level in all_levels() if level.keep and level.density < 1)
    open_run.invite(f"sync.codec={sparse}", "run.steps=150")
    open_run.join(1)
    open_run.expect(1, 2 * TWO_STEPS)
    open_run.kill(1)
    open_run.expect(0, f"1 worker continues{TWO_STEPS}")
    open_run.join(1)
    for host in (0, 1):
        open_run.pace(host, 0)
    open_run.hosts.finish(0, 0, 1)

    step, weights = check_replicas([open_run.hosts.run(host) for host in (0, 1)])
    batches = global_batches(open_run.hosts.run(0), [3] * step)

    def loss_of(state):
        model = Counting().requires_grad_(False)
        model.load_state_dict(dict(state) | {"seen": model.seen})
        return model(torch.cat(batches), torch.cat(batches))["loss"]

    assert step == 150 and loss_of(weights) < loss_of(plain_training(batches[:75]))


def relabel_as_released(snapshot):
    """Remove the key that the snapshots of version 0.7 lack."""
    state = json.loads((snapshot / rank_file(0)).read_text())
    del state["obstacles"]
    (snapshot / rank_file(0)).write_text(json.dumps(state))


@pytest.mark.parametrize("keeps_best", [False, True])
def test_a_snapshot_gives_the_evaluated_weights(hosts, monkeypatch, keeps_best):
    hosts.train("2", DELAYED, "snapshot.every=5", "snapshot.keep=5", f"snapshot.keep_best={json.dumps(keeps_best)}")
    hosts.finish(0, 0, 1)
    run = hosts.run(0)
    monkeypatch.chdir(run.root.parents[1])
    published_path(run.snapshots, 12).rename(run.root / "last")  # That step has merged the weights.

    first_own_samples = expected_seen(batch[:2] for batch in global_batches(run, [2] * 10)) < 0
    shared = read_weights(published_path(run.snapshots, 10))["seen"]
    assert torch.equal(load_trained(run.root).model.state_dict()["seen"], shared)
    assert not (shared[first_own_samples] < 0).all(), "an evaluation must not wait for a merge"
    best = evaluate_run(run.root, best=keeps_best, samples=4)
    reported = {record.step: record.metrics["loss"] for record in records_of(run, EvalRecord)}
    assert best["step"] == 10 and best["metrics"]["loss"] == pytest.approx(reported[10], rel=1e-5)


def test_damaged_rank_files_give_other_weights_and_a_note(hosts, monkeypatch):
    hosts.train("2", DELAYED)
    hosts.finish(0, 0, 1)
    run = hosts.run(0)
    monkeypatch.chdir(run.root.parents[1])
    notes = []
    monkeypatch.setattr(LOG, "warning", lambda text, *values: notes.append(text % values))
    snapshot, _ = newest_good(run.snapshots)
    assert snapshot
    index = read_index(snapshot.path)
    assert index
    state = snapshot.path / rank_file(0)
    assert find_newest_weights(snapshot) == "model/" and not notes
    relabel_as_released(snapshot.path)
    assert find_newest_weights(snapshot) == "rank-0/sync/local/"

    def remove_tensors():
        for name in index.files(PER_RANK):
            (snapshot.path / name).unlink(missing_ok=True)

    for damage in (remove_tensors, lambda: state.write_text("{"), state.unlink):
        damage()
        assert find_newest_weights(snapshot) == "model/"
        # Damage that precedes the verification rules out the whole snapshot.
        assert load_trained(run.root).step == 8 and "step 12 is damaged" in notes.pop()
