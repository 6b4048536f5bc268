"""A Trainer script with synchronous, hidden and streamed steps: its results, its callbacks and its waits."""

import contextlib
import itertools
import json
import random
import shutil
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from test_unchanged_scripts import RELAY, finish, read_result

from ranks.cli import start_cli
from support.elastic_runs import Hosts
from support.open_runs import INVITATION
from trainingkit.sync.auto.levels import PLAIN, Level, LevelChange, write_change

pytestmark = pytest.mark.usefixtures("preloaded_trainer")
long, slow = pytest.mark.long, pytest.mark.slow
SCRIPT = Path(__file__).parents[1] / "support/linear_script.py"
HIDDEN = "hidden|none"
STREAM = "stream(3)|none"
DELAYED = "stream(4, tau=3)|none"
BOTH = [pytest.param(STREAM, marks=long), pytest.param(HIDDEN, marks=slow)]


def train_words(codec, balance):
    settings = "run.folder=runs/job", f"sync.codec={codec}", f"balance={balance}", "membership.open_grace_s=20"
    return ["train", SCRIPT.name, *(word for setting in settings for word in ("--set", setting))]


def train(folder, codec, balance="[3, 1]", **options):
    shutil.copy(SCRIPT, folder)
    return finish(start_cli([*train_words(codec, balance), "--workers", "2", "--", json.dumps(options)], cwd=folder))


def run_plain(parent, **options):
    folder = parent / "plain"
    folder.mkdir()
    shutil.copy(SCRIPT, folder)
    finish(start_cli([json.dumps(options)], cwd=folder, command=(sys.executable, SCRIPT.name)))
    return folder


def read_traces(folder):
    return [list(map(json.loads, path.read_text().splitlines())) for path in folder.glob("trace-*")]


def select(trace, event, field):
    return {row["step"]: row[field] for row in trace if row["event"] == event}


def read_checkpoints(folder):
    return {path.parent.name: load_file(path) for path in folder.glob("out/checkpoint-*/model.safetensors")}


def assert_plain_result(folder, plain):
    weights, log = read_result(folder)
    plain_weights, plain_log = read_result(plain)
    torch.testing.assert_close(weights, plain_weights)
    torch.testing.assert_close(read_checkpoints(folder), read_checkpoints(plain))
    for entry, expected in zip(log, plain_log, strict=True):
        assert entry.pop("grad_norm", 0) == pytest.approx(expected.pop("grad_norm", 0), rel=0.2)
        assert entry == pytest.approx(expected, rel=1e-4)
    assert_same_callbacks(folder, plain)


def assert_same_callbacks(folder, plain):
    first, second = read_traces(folder)
    events = [[(row["event"], row["step"]) for row in trace] for trace in (first, second, *read_traces(plain))]
    assert events[0] == events[1] == events[2]
    for event in ("optimizer_step", "step_end"):
        assert select(first, event, "weights") == select(second, event, "weights")


@long
@pytest.mark.parametrize("codec", [STREAM, HIDDEN])
def test_workers_do_not_wait_for_each_other_and_save_what_a_callback_has_pruned(tmp_path, codec):
    options = {"prunes": True, "arguments": {"logging_steps": 15}}
    output = train(tmp_path, codec, ahead=[[step, step % 2] for step in (*range(3, 15), *range(16, 23))], **options)

    assert_plain_result(tmp_path, run_plain(tmp_path, **options))
    assert "sees each worker's own gradient" in output and "Warning" not in output


@long
@pytest.mark.parametrize("codec", [DELAYED, HIDDEN])
def test_model_that_a_callback_saves_includes_the_latest_steps(tmp_path, codec):
    train(tmp_path, codec, saved_step=11)

    (plain,) = read_traces(run_plain(tmp_path))
    saved = torch.cat(list(torch.load(tmp_path / "saved.pt").values())).flatten()
    distances = {step: saved.dist(torch.tensor(row)) for step, row in select(plain, "step_end", "weights").items()}
    assert min(distances, key=distances.get) == 11


@long
def test_workers_several_steps_apart_log_every_step_and_divide_an_evaluation_without_merging(tmp_path):
    arguments = {"logging_steps": 1, "load_best_model_at_end": True, "greater_is_better": True}
    options = {"traces": False, "held_out": 35, "arguments": arguments}
    train(tmp_path, DELAYED, far_ahead=[[7, 0], [11, 1], [18, 0]], **options)

    plain = run_plain(tmp_path, **options)
    weights, log = read_result(tmp_path)
    for entry, expected in zip(log, read_result(plain)[1], strict=True):
        for name in ("step", "epoch", "loss", "learning_rate", "train_loss"):
            assert entry.get(name, -1) == pytest.approx(expected.get(name, -1), rel=1e-4)
    saved, plain_saved = read_checkpoints(tmp_path), read_checkpoints(plain)
    torch.testing.assert_close(saved["checkpoint-30"], plain_saved["checkpoint-30"])
    torch.testing.assert_close(dict(weights), saved["checkpoint-15"])
    assert not torch.allclose(weights["first.weight"], plain_saved["checkpoint-15"]["first.weight"], atol=1e-3)
    inputs = torch.stack([row["x"] for row in torch.load(tmp_path / "result.pt")["rows"][:35]])
    best_loss = (inputs @ (weights["first.weight"] - 2 * weights["second.weight"]).T).mean().item()
    assert next(entry["eval_loss"] for entry in log if "eval_loss" in entry) == pytest.approx(best_loss, rel=1e-5)
    assert len(list(tmp_path.glob("evaluated-*"))) == 2


@long
def test_workers_several_steps_apart_serve_a_request_of_the_first_one_once(tmp_path):
    output = train(tmp_path, DELAYED, requests=[[6, 0, "should_log"], [24, 0, "should_training_stop"]])

    assert_plain_result(tmp_path, run_plain(tmp_path, requests=[[9, 0, "should_log"], [25, 0, "should_training_stop"]]))
    assert "served 3 steps later" in output


WRITES = itertools.product(
    ("on_step_end", "on_optimizer_step", "on_step_begin"), ("load", "reset_row", "decay", "prune_by_gradient")
)


@pytest.mark.parametrize(("event", "kind"), [pytest.param(*write, marks=long) for write in WRITES])
def test_what_a_callback_writes_wins_on_all_workers(tmp_path, event, kind):
    first_step = random.Random(event + kind).randrange(1, 14)
    write = [kind, event, first_step]
    output = train(tmp_path, STREAM, write=write)

    first, second = (select(trace, "step_end", "weights") for trace in read_traces(tmp_path))
    weights, _ = read_result(tmp_path)
    plain, _ = read_result(run_plain(tmp_path, write=write))
    if kind == "prune_by_gradient":  # The first worker's own gradients choose the columns.
        torch.testing.assert_close(weights["second.weight"], plain["second.weight"])
        assert (weights["first.weight"].abs() < 1e-3).all(dim=0).sum() >= 3
        return
    assert first == second
    assert output.count("because a callback changes the weights") == (kind == "decay"), "a single write keeps streaming"
    # The first decay starts from the shared weights, which lack up to three steps of about 0.015 each.
    torch.testing.assert_close(weights, plain, rtol=0, atol=0.045 if kind == "decay" else 1e-5)


@long
def test_auto_starts_changes_and_ends_streaming_without_losing_an_update(tmp_path):
    replay = tmp_path / "decisions.jsonl"
    for step, period in ((0, 1), (3, 3), (8, 4), (13, 1), (19, 2)):
        level = Level(PLAIN) if period == 1 else Level("all|fp32", every=period, tau=1, streams=True)
        write_change(replay, LevelChange(step, level, "recorded"))
    shutil.copy(SCRIPT, tmp_path)
    words = [*train_words("auto", "[3, 1]"), "--set", f"sync.replay={replay}", "--workers", "2", "--", "{}"]
    output = finish(start_cli(words, cwd=tmp_path))

    assert_plain_result(tmp_path, run_plain(tmp_path))
    assert "sees each worker's own gradient" in output and "Warning" not in output


@long
def test_a_synchronous_step_waits_twice_and_is_repeated_if_the_batches_differ(tmp_path):
    output = train(tmp_path, "none", "auto", counts_trips=True, other_batch_step=18, requests=[[20, 0, "should_save"]])

    assert_plain_result(tmp_path, run_plain(tmp_path, requests=[[20, 0, "should_save"]]))
    assert "different batches" in output
    for trace in read_traces(tmp_path):
        trips = select(trace, "step_end", "trips")
        assert [trips[step + 1] - trips[step] for step in range(2, 14)] == [2] * 12


@pytest.mark.parametrize("codec", BOTH)
def test_requests_of_single_workers_while_one_has_no_samples(tmp_path, codec):
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    served = [[3, 0, "should_save"], [17, 0, "should_evaluate"], [26, 0, "should_training_stop"]]
    others = [[6, 1, "should_training_stop"], [8, 1, "should_save"], [12, None, "should_save"]]
    output = train(tmp_path, codec, "[1, 100]", requests=served + others, arguments=best)

    one_step_later = [[step + 1, rank, name] for step, rank, name in served]
    assert_plain_result(tmp_path, run_plain(tmp_path, requests=one_step_later + others, arguments=best))
    assert "served one step later" in output


@pytest.mark.parametrize("codec", BOTH)
def test_one_worker_skips_a_step_on_a_batch_of_its_own(tmp_path, codec):
    output = train(tmp_path, codec, nan_step=7, prunes=True)

    plain = run_plain(tmp_path, prunes=True)
    assert "step 7 was divided among the workers, although their batches or hooks differed" in output
    assert_same_callbacks(tmp_path, plain)
    # One step changes a weight by about 0.01.
    torch.testing.assert_close(read_result(tmp_path)[0], read_result(plain)[0], rtol=0, atol=5e-3)


@pytest.mark.parametrize(
    ("codec", "killed", "step"),
    [
        pytest.param(STREAM, 0, 32, marks=long),
        pytest.param(DELAYED, 0, 32, marks=long),
        pytest.param(HIDDEN, 0, 32, marks=slow),
        pytest.param(STREAM, 2, 30, marks=slow),
        pytest.param(STREAM, 2, 35, marks=slow),
        pytest.param(HIDDEN, 1, 29, marks=slow),
    ],
)
def test_two_hosts_join_and_one_is_killed_while_another_lags(tmp_path, codec, killed, step):
    check_kill_while_a_host_lags(tmp_path, codec, killed, step)


@long
def test_hosts_keep_merging_for_a_writing_callback_after_joins_and_a_kill(tmp_path):
    # The first write after the join discards one unmerged step.
    check_kill_while_a_host_lags(tmp_path, STREAM, 0, 30, lost_steps=1, write=["decay", "on_step_end", 1])


@long
def test_a_host_logs_the_learning_rate_of_a_step_that_only_another_host_has_taken(tmp_path):
    check_kill_while_a_host_lags(tmp_path, DELAYED, 0, 33, leader_step=35)


@long
def test_a_host_logs_the_gradient_norm_of_a_synchronous_step_that_only_another_host_has_applied(tmp_path):
    check_kill_while_a_host_lags(tmp_path, "none", 0, 35, leader_step=35, loses_exchange=True)

    _, log = read_result(tmp_path / "h1")
    _, plain_log = read_result(tmp_path / "plain")
    expected = [entry.get("grad_norm", 0) for entry in plain_log]
    assert any(expected)
    assert [entry.get("grad_norm", 0) for entry in log] == pytest.approx(expected, rel=1e-4)


def check_kill_while_a_host_lags(tmp_path, codec, killed, step, lost_steps=0, **options):
    options |= {"prunes": True, "arguments": {"max_steps": 45}}
    survivors = sorted({0, 1, 2} - {killed})
    folders = [tmp_path / f"h{host}" for host in range(3)]
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        hosts.start(RELAY, "relay", "--listen", "127.0.0.1:0")
        invitation = hosts.expect(RELAY, INVITATION)[1]
        first = *train_words(codec, "off"), "--invite", invitation, "--", json.dumps(options)
        for host, folder in enumerate(folders):
            folder.mkdir()
            shutil.copy(SCRIPT, folder)
            (folder / "hold").touch()
            env = {"CONTROL": str(folder), "XDG_CACHE_HOME": str(folder / "cache")}
            env |= {"KILLED_STEP": str(step)} if host == killed else {}
            env |= {"LAGGING_STEP": str(step)} if host == survivors[0] else {}
            hosts.start(host, *(("join", invitation, "--allow-code") if host else first), env=env)
            hosts.expect(0, "took step")
        for host in (1, 2):
            hosts.expect(host, "took step")
        for folder in folders:
            (folder / "hold").unlink()
        hosts.finish(0, *survivors)

    plain_weights, plain_log = read_result(run_plain(tmp_path, **options))
    torch.testing.assert_close(*(read_result(folders[host])[0] for host in survivors), rtol=0, atol=0)
    for host in survivors:
        weights, log = read_result(folders[host])
        torch.testing.assert_close(weights, plain_weights, rtol=0, atol=0.01 + 0.015 * lost_steps)
        assert [entry.get("learning_rate") for entry in log] == [entry.get("learning_rate") for entry in plain_log]
        assert [entry["loss"] for entry in log[:3]] == pytest.approx([entry["loss"] for entry in plain_log[:3]])
        (trace,) = read_traces(folders[host])
        steps = [row["step"] for row in trace if row["event"] == "step_end"]
        assert steps == list(range(steps[0], 46))


@slow
@pytest.mark.parametrize("codec", [STREAM, HIDDEN])
def test_a_host_with_two_workers_is_one_replica(tmp_path, codec):
    options = {"prunes": True, "arguments": {"max_steps": 45}}
    folders = [tmp_path / f"h{host}" for host in range(2)]
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        route = "--invite", "--listen", "127.0.0.1:0"
        words = *train_words(codec, "off"), "--workers", "2", *route, "--", json.dumps(options)
        for host, folder in enumerate(folders):
            folder.mkdir()
            shutil.copy(SCRIPT, folder)
            (folder / "hold").touch()
            hosts.start(host, *words, env={"CONTROL": str(folder), "XDG_CACHE_HOME": str(folder / "cache")})
            hosts.expect(host, "took step")
            words = "join", hosts.expect(0, INVITATION)[1], "--allow-code", "--workers", "1"
        for folder in folders:
            (folder / "hold").unlink()
        hosts.finish(0, 0, 1)

    assert "send one message" in hosts.run(0).decisions.read_text()
    plain_weights, _ = read_result(run_plain(tmp_path, **options))
    torch.testing.assert_close(read_result(folders[0])[0], plain_weights, rtol=0, atol=0.01)
    torch.testing.assert_close(read_result(folders[0])[0], read_result(folders[1])[0], rtol=0, atol=0)
