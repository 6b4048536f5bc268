"""Hosts that get a signal hand over and exit, and the others continue with every sample that was trained on."""

import os
import shlex
import signal
import sys
from pathlib import Path

import pytest

from support.elastic_runs import ENDLESS, INT4, check_each_sample_once, final_weights, settings
from support.ports import reserve_port
from trainingkit.trainer.state.control import STOP_FILE_REASON, StopRequest

LEAVES = "membership.on_signal=leave"
INVITE = ("--invite", "--listen", "127.0.0.1:0")
JOIN_LINE = r"trainingkit (?:join|launch --join) (tk\S+)\s"
THREE_STEPS = r".*(\nstep +\d+/.*){3}"
ELASTIC_SCRIPT = str(Path(__file__).parents[2] / "support" / "elastic_script.py")
SCRIPT = """
import itertools, os, signal, sys, torch, trainingkit
model, mode = torch.nn.Linear(4, 1), sys.argv[1]
run = {"steps": 8, "tune": False, "folder": "runs/job"}
config = {"run": run, "membership": {"min_hosts": 1, "on_signal": "leave"}}
with trainingkit.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), config) as kit:
    batches = [torch.ones(2, 4)] * 100
    source = batches if mode == "own loop" else kit.batches(batches)
    if mode == "two steps per batch":
        source = (batch for batch in source for _ in range(2))
    elif mode == "short passes":
        source = (batch for _ in range(3) for batch in itertools.islice(kit.batches(batches), 3))
    for batch in source:
        if kit.step_number == 2 and mode == "drop":
            print("refusals:", [kit.loop.drop_host(rank, "it is slow") for rank in range(2)])
        elif kit.step_number == 2 and kit.rank == 1:
            os.kill(os.getpid(), signal.SIGTERM)
        kit.step(lambda model, batch: model(batch).mean(), batch)
        if kit.finished:
            break
print(f"ended after step {kit.step_number}")
sys.exit(kit.exit_code)
"""
SLOW_SCRIPT = """
import sys, time, torch, trainingkit
from torch.utils.data import DataLoader, DistributedSampler
from trainingkit.device.clocks import HostClock
model, offset_s = torch.nn.Linear(4, 1), [0.0]
HostClock.now = HostClock.mark = lambda self, again=None: time.perf_counter() + offset_s[0]
def loss_fn(model, batch):
    offset_s[0] += len(batch) * (1000 if kit.rank == 1 else 10)
    return model(batch).mean()
config = {"run": {"steps": 50, "tune": False, "folder": "runs/job"}, "balance": "auto"}
config["membership"] = {"min_hosts": 1, "drop_slow": sys.argv[1] == "drop"}
with trainingkit.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), config) as kit:
    data = torch.ones(1000, 4)
    for batch in kit.batches(DataLoader(data, 4, sampler=DistributedSampler(data, kit.world_size, kit.rank))):
        kit.step(loss_fn, batch)
print(f"ended after step {kit.step_number}")
sys.exit(kit.exit_code)
"""


def invite(hosts, count, *overrides, strikes=None):
    """Start a run with `--invite` and join the other hosts. Each stores the invitation in its own cache."""
    listen = ("--listen", f"127.0.0.1:{reserve_port()}")  # A hub that returns needs the same port again.
    words = ("train", "job.toml", *settings(*overrides), "--hosts", str(count), "--invite", *listen)
    for host in range(count):
        cache = {"XDG_CACHE_HOME": str(hosts.run(host).root.parents[1] / "cache")}
        hosts.start(host, *words, env=cache, strike=(strikes or {}).get(host, ""))
        words = ("join", hosts.expect(0, JOIN_LINE)[1], "--allow-code")


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        (["SIGTERM"], ("SIGTERM", True)),
        (["SIGTERM", "SIGTERM"], ("SIGTERM", True)),
        (["SIGINT", "SIGUSR1"], ("SIGUSR1", False)),
        (["SIGUSR1", "SIGTERM"], ("SIGTERM", False)),
        (["SIGTERM", "file"], (STOP_FILE_REASON, False)),
    ],
)
def test_stop_request_takes_precedence_over_a_leave_request(tmp_path, requests, expected):
    stop = StopRequest()
    stop.leaves_on_signal = True
    stop.install(tmp_path / "stop")
    try:
        for name in requests:
            (tmp_path / "stop").touch() if name == "file" else signal.raise_signal(signal.Signals[name])
        assert stop.poll() and (stop.requested, stop.leaves) == expected
    finally:
        stop.restore()


@pytest.mark.long
def test_either_of_two_invited_hosts_leaves_and_returns(hosts):
    invite(hosts, 2, *ENDLESS, f"sync.codec={INT4}")
    hosts.expect(1, "step +3/")
    hosts.commands[1].signal(signal.SIGTERM)
    hosts.finish(75, 1)
    left = int(hosts.expect(1, r"This host left the run after step (\d+)\.")[1])
    assert final_weights(hosts.run(1))[0] == left
    hosts.expect(0, rf"(?s)\(rank 1\) leaves after step {left} because of SIGTERM\. The run continues{THREE_STEPS}")
    hosts.start(1, *shlex.split(hosts.expect(1, r"to return: trainingkit (.*)")[1]))
    hosts.expect(1, rf"(?s)has joined{THREE_STEPS}")

    hosts.commands[0].interrupt()
    hosts.finish(75, 0)
    assert "A second signal exits immediately" in hosts.commands[0].stdout()
    hosts.expect(1, rf"(?s)No host can join until the inviting one resumes.*1 worker continues{THREE_STEPS}")
    back = shlex.split(hosts.expect(0, r"to return: trainingkit (resume .*)")[1])
    hosts.start(0, *back, env={"XDG_CACHE_HOME": str(hosts.run(0).root.parents[1] / "cache")})
    hosts.expect(0, rf"(?s)has joined{THREE_STEPS}")

    hosts.start(2, "stop", str(hosts.run(0).root))
    hosts.finish(75, 0, 1)
    hosts.finish(0, 2)
    sizes = check_each_sample_once([hosts.run(1), hosts.run(0)])
    assert sizes[left - 1 : left + 1] == [2, 1] and sizes[-1] == 2
    assert f"after step {len(sizes)}; the state is saved" in hosts.commands[2].stdout()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "count"), [(f"hidden|{INT4}", 3), (f"hidden|{INT4}", 2), (f"every(4)|{INT4}", 3), ("every(4, tau=2)", 2)]
)
def test_rank_0_leaves_without_losing_pending_updates(hosts, codec, count):
    hosts.train(f"1:{count}", LEAVES, f"sync.codec={codec}", strikes={0: "forward:5:SIGTERM"})
    hosts.finish(75, 0)
    hosts.finish(0, *range(1, count))
    sizes = check_each_sample_once([hosts.run(host) for host in range(1, count)])
    assert sizes == [count] * 6 + [count - 1] * 6, "such steps learn of a request one step late"
    assert check_each_sample_once([hosts.run(0)]) == [count] * 6


@pytest.mark.slow
@pytest.mark.parametrize(("steps", "saved"), [((3, 3, 3), [3, 3, 3]), ((3, 5, 6), [3, 5, 6])], ids=["at once", "apart"])
def test_signal_to_all_hosts_saves_a_snapshot(hosts, steps, saved):
    strikes = {host: f"forward:{step}:SIGTERM" for host, step in enumerate(steps)}
    hosts.train("1:3", LEAVES, "snapshot.every=100", strikes=strikes)
    hosts.finish(75, 0, 1, 2)
    assert [final_weights(hosts.run(host))[0] for host in range(3)] == saved
    hosts.train("1:3", words=("resume", "runs/job"))
    hosts.finish(0, 0, 1, 2)
    assert int(hosts.expect(0, r"step +(\d+)/")[1]) == max(saved) + 1
    assert len(check_each_sample_once([hosts.run(host) for host in range(3)])) == 12


@pytest.mark.slow
def test_remaining_hosts_save_and_wait_interruptibly_below_the_minimum_host_count(hosts):
    hosts.train("3:3", LEAVES, strikes={2: "forward:3:SIGTERM"})
    hosts.finish(75, 2)
    hosts.expect(2, "Only 2 of at least 3 hosts remain, so they save and wait")
    hosts.expect(1, "Step 3 is saved. Waiting")
    hosts.commands[0].signal(signal.SIGTERM)
    hosts.finish(75, 0)
    hosts.expect(1, "Only 1 of at least 3 hosts remain. Step 3 is saved.")
    hosts.commands[1].interrupt()
    hosts.finish(75, 1)
    assert check_each_sample_once([hosts.run(1)]) == [3] * 3


@pytest.mark.slow
def test_all_hosts_save_and_stop_when_the_tunnel_hub_leaves(hosts):
    invite(hosts, 3, strikes={0: "forward:3:SIGTERM"})
    hosts.finish(75, 0, 1, 2)
    assert all("trainingkit relay" in command.stdout() for command in hosts.commands.values())
    assert check_each_sample_once([hosts.run(host) for host in range(3)]) == [3] * 3


@pytest.mark.slow
def test_a_second_signal_ends_a_host_whose_step_hangs(hosts):
    invite(hosts, 2, *ENDLESS, "run.grace_s=1000")
    hosts.expect(1, "step +3/")
    hosts.signal(0, signal.SIGSTOP)
    leaver = hosts.commands[1]
    leaver.signal(signal.SIGTERM)
    hosts.expect(1, "(?s)A second signal exits immediately.*no heartbeat")
    leaver.signal(signal.SIGTERM)
    hosts.finish(130, 1)
    assert "Stopped at once by a second SIGTERM" in leaver.stderr() and "To return" in leaver.stdout()


@pytest.mark.slow
def test_a_launched_script_leaves_in_mid_epoch_and_still_evaluates(hosts):
    words = (ELASTIC_SCRIPT, "2", "0")
    hosts.start(0, "launch", "--hosts", "1:2", *INVITE, *words)
    hosts.start(1, "launch", "--join", hosts.expect(0, JOIN_LINE)[1], *words, strike="forward:4:SIGTERM")
    hosts.finish(75, 1)
    hosts.finish(0, 0)
    assert "left the run after step 4. To return" in hosts.commands[1].stdout()
    assert final_weights(hosts.run(0))[0] == 4 + 16 + 24


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "code", "text"), [("drop", 75, "Dropping "), ("keep", 0, "membership.drop_slow = true")]
)
def test_straggler_host_is_reported_or_dropped(hosts, tmp_path, mode, code, text):
    (script := tmp_path / "script.py").write_text(SLOW_SCRIPT)
    hosts.start(0, "launch", "--hosts", "1:2", *INVITE, str(script), mode)
    hosts.start(1, "launch", "--join", hosts.expect(0, JOIN_LINE)[1], str(script), mode)
    hosts.finish(code, 1)
    hosts.finish(0, 0)
    output = hosts.commands[0].stdout()
    assert text in output and "even with as few samples as possible" in output and "ended after step 50" in output


@pytest.mark.slow
def test_any_host_except_the_tunnel_hub_can_be_dropped(hosts, tmp_path):
    (script := tmp_path / "script.py").write_text(SCRIPT)
    hosts.start(0, "launch", "--hosts", "1:2", *INVITE, str(script), "drop")
    hosts.start(1, "launch", "--join", hosts.expect(0, JOIN_LINE)[1], str(script), "drop")
    hosts.finish(75, 1)
    hosts.finish(0, 0)
    assert "refusals: ['the other hosts connect through it', None]" in hosts.commands[0].stdout()
    assert "because it is slow" in hosts.commands[1].stdout() and "ended after step 3" in hosts.commands[1].stdout()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "codes", "steps"),
    [
        ("batches", (0, 75), (8, 3)),
        ("short passes", (0, 75), (8, 3)),
        ("two steps per batch", (0, 75), (8, 4)),
        ("own loop", (75, 75), (4, 4)),
    ],
)
def test_leave_request_without_a_launcher_removes_the_rank_or_stops_the_run(hosts, tmp_path, mode, codes, steps):
    (script := tmp_path / "script.py").write_text(SCRIPT)
    job = {"WORLD_SIZE": "2", "LOCAL_RANK": "0", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port())}
    for rank in range(2):
        hosts.start(rank, mode, command=(sys.executable, os.fspath(script)), env=job | {"RANK": str(rank)})
    for rank in range(2):
        hosts.finish(codes[rank], rank)
        assert final_weights(hosts.run(rank))[0] == steps[rank]
