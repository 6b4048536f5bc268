"""Scripts under `train SCRIPT`, `join` and `launch`, on hosts that are real processes."""

import contextlib
import json
import shlex
import signal

import pytest

from ranks.cli import run_cli
from support.open_runs import INVITATION
from trainingkit.cluster.network import Address
from trainingkit.cluster.tunnel.tunnel import Tunnel
from trainingkit.launch.hosts.access import FINISHED_LAUNCH

STEPS = 400
LOOP = """
import json, os, pathlib, sys, time
import torch
import trainingkit as tk

HOME = pathlib.Path(os.environ["XDG_CACHE_HOME"]).parent
print("LOADING", sys.argv[1:], flush=True)
while (HOME / "hold").exists():
    time.sleep(0.05)
target = float(pathlib.Path("target.txt").read_text())
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
settings = {"run": {"steps": 400, "tune": False}}
settings |= {"step": {"clip_norm": 0.0}, "sync": {"codec": "none"}, "balance": "off"}
with tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.001), settings) as kit:
    while (HOME / "await").exists() and not kit.awaits_joiner:
        time.sleep(0.05)
    data = torch.ones(4096, 1)
    sampler = torch.utils.data.DistributedSampler(data, kit.world_size, kit.rank)
    for batch in kit.batches(torch.utils.data.DataLoader(data, sampler=sampler)):
        kit.step(lambda model, batch: (model(batch) - target).square().mean(), batch)
        print("STEP", kit.step_number, "ranks", kit.world_size, flush=True)
        time.sleep(float((HOME / "pace").read_text()))
pathlib.Path("weight.txt").write_text(str(model.weight.item()))
"""
PLAIN = """
import signal, sys, torch
sys.modules.pop("trainingkit.trainer.kit", None)  # the zygote has imported it
torch.optim.SGD([torch.zeros(1)]).step()
print("STEP", flush=True)
signal.pause()
"""


def put(open_run, *hosts, script=LOOP):
    for host in hosts:
        open_run.pace(host, 0)
        (open_run.folder(host) / "loop.py").write_text(script)
        (open_run.folder(host) / "target.txt").write_text("3")


def invite(open_run, until="STEP 2 "):
    put(open_run, 0)
    words = ("--invite", *open_run.route, "--share", "target.txt", "--set", "run.folder=runs/job")
    open_run.start(0, "train", "loop.py", *words, "--", "--model", "x")
    open_run.expect(0, until)
    return "join", open_run.hosts.expect(0, INVITATION)[1], "--allow-code"


def hold_joiner(open_run, *words):
    """Start a joining host whose script has not attached yet, and return the file that holds it back."""
    open_run.pace(1, 0)
    (hold := open_run.folder(1) / "hold").touch()
    open_run.start(1, *words)
    open_run.expect(1, "LOADING")
    return hold


def finish(open_run, folders):
    """Let the hosts finish, and compare the weight in each one's folder with gradient descent in closed form."""
    for host in folders:
        open_run.pace(host, 0)
    open_run.hosts.finish(0, *folders)
    for host, folder in folders.items():
        weight = float((open_run.folder(host) / folder / "weight.txt").read_text())
        assert weight == pytest.approx(3 * (1 - 0.998**STEPS), abs=1e-4)


def follow_advice(open_run, host):
    open_run.start(host, *shlex.split(open_run.hosts.expect(host, "next step: trainingkit (.*)")[1]))


@pytest.mark.parametrize("workers", ["1", pytest.param("2", marks=pytest.mark.slow)])
def test_script_on_one_host_stops_and_resumes(open_run, workers):
    put(open_run, 0)
    open_run.start(0, "train", "loop.py", "--workers", workers, "--set", "run.folder=runs/job", "--", "--help", "a b")
    open_run.expect(0, "STEP 2 ")
    open_run.hosts.run(0).stop.touch()
    open_run.hosts.finish(75, 0)
    follow_advice(open_run, 0)
    finish(open_run, {0: "."})
    output = open_run.hosts.commands[0].stdout()
    assert "['--help', 'a b']" in output and "STEP 1 " not in output


@pytest.mark.parametrize("is_open", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("line", "code"), [("1 / 0", 1), ("raise SystemExit(7)", 7)])
def test_script_error_reaches_the_user_and_is_not_retried(open_run, is_open, line, code):
    put(open_run, 0, script=f"print('STARTED')\n{line}")
    open_run.start(0, "train", "loop.py", "--set", "run.restarts=2", *("--invite", *open_run.route) * is_open)
    open_run.hosts.finish(code, 0)
    command = open_run.hosts.commands[0]
    assert command.stdout().count("STARTED") == 1 and "runpy" not in command.stderr()
    assert command.stderr().count('loop.py", line 2') == (code == 1)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("train a.py --model x", "`--model` applies to recipes"),
        ("train a.py --hosts 2", "Use --invite alone"),
        ("train a.py --hosts 2 --share x -- --hosts 3", "`trainingkit train a.py --share x --invite -- --hosts 3`"),
        ("train a.py --invite --hosts=2:4 --trusted-network", "`trainingkit train a.py --invite`"),
        ("join 127.0.0.1 --hosts 2", "run: trainingkit join INVITE"),
        ("train a.py --share x", "needs `--invite`"),
        ("train a.py", "cannot be read"),
        ("train quickstart --share x", "only to a script"),
        ("train quickstart -- x", "Only a .py script"),
        ("launch --hosts 2 --share-data a.py", "no option `--share-data`"),
    ],
)
def test_option_that_does_not_apply_is_refused_by_name(tmp_path, words, message):
    ended = run_cli(words.split(), cwd=tmp_path)
    assert ended.code == 2 and message in ended.stderr and not (tmp_path / "runs").exists()


def test_status_of_a_missing_path_does_not_show_another_folders_run(open_run, tmp_path):
    put(open_run, 0, script="1 / 0")
    open_run.start(0, "train", "loop.py", "--set", "run.folder=runs/job")
    open_run.hosts.finish(1, 0)
    options = {"cwd": tmp_path, "env": {"XDG_CACHE_HOME": str(open_run.folder(0) / "cache")}}
    assert json.loads(run_cli(["status", "job", "--json"], **options).stdout)[0]["state"] == "failed"
    assert run_cli(["status", "runs/job"], **options).code == 2


@pytest.mark.long
def test_received_script_joins_before_the_first_step_and_survives_the_first_host_which_rejoins(open_run):
    put(open_run, 0)
    for name in ("hold", "await"):
        (open_run.folder(0) / name).touch()
    hold = hold_joiner(open_run, *invite(open_run, until="LOADING"))  # Both hosts are loading now.
    (open_run.folder(0) / "hold").unlink()
    open_run.expect(0, "The first step waits")
    (open_run.folder(0) / "await").unlink()
    open_run.pace(1, 0.5)
    hold.unlink()
    open_run.expect(1, r"\['--model', 'x'\].*STEP 1 ranks 2.*STEP 3 ranks 2")
    open_run.kill(0)
    open_run.expect(1, "ranks 1")
    open_run.start(0)
    open_run.expect(0, "Continuing the unfinished run.*ranks 2")
    finish(open_run, {0: ".", 1: "runs/job/work"})
    open_run.expect(1, "outputs are in runs/job/work")


@pytest.mark.slow
def test_stopped_hosts_continue_with_the_printed_commands(open_run):
    join = invite(open_run)
    open_run.start(1, *join)
    open_run.expect(1, "ranks 2")
    open_run.start(2, "stop", str(open_run.hosts.run(1).root))
    open_run.hosts.finish(75, 0, 1)
    assert "one host only" not in open_run.hosts.commands[1].stdout()
    advice = shlex.split(open_run.hosts.expect(1, "next step: trainingkit (.*)")[1])
    open_run.start(1, *join[:2])
    open_run.hosts.finish(2, 1)
    open_run.start(1, *advice)
    open_run.expect(1, "No other host answers.*ranks 1")
    follow_advice(open_run, 0)
    open_run.expect(0, "ranks 2")
    finish(open_run, {0: ".", 1: "runs/job/work"})


@pytest.mark.long
def test_host_that_only_copies_the_result_gets_the_scripts_outputs(open_run):
    hold = hold_joiner(open_run, *invite(open_run))
    finish(open_run, {0: "."})
    hold.unlink()
    finish(open_run, {1: "runs/job/work"})
    assert "STEP" not in open_run.hosts.commands[1].stdout()


@pytest.mark.slow
def test_joiner_without_the_state_never_trains_alone(open_run):
    hold = hold_joiner(open_run, *invite(open_run))
    open_run.kill(0)
    hold.unlink()
    open_run.expect(1, "(for another host to start training.*){2}")
    assert "STEP" not in open_run.hosts.commands[1].stdout()
    open_run.start(0)
    open_run.expect(1, "ranks 2")


@pytest.mark.slow
def test_joiner_that_misses_the_end_does_not_wait_for_the_finished_host(open_run):
    hold = hold_joiner(open_run, *invite(open_run))
    launcher = open_run.hosts.commands[1].process
    launcher.send_signal(signal.SIGSTOP)
    open_run.pace(0, 0)
    open_run.expect(0, "to copy the result")
    open_run.hosts.commands[0].signal(signal.SIGTERM)
    finish(open_run, {0: "."})
    launcher.send_signal(signal.SIGCONT)
    hold.unlink()
    open_run.hosts.finish(1, 1)
    assert "finished before this host could join" in open_run.hosts.commands[1].stderr()


@pytest.mark.slow
@pytest.mark.parametrize("has_finished", [True, False])
def test_joiner_without_an_offer_retries_unless_the_hub_has_finished(open_run, has_finished):
    with contextlib.closing(Tunnel.host(Address("127.0.0.1", 0))) as hub:
        hub.claim(FINISHED_LAUNCH if has_finished else "")
        open_run.start(1, "join", hub.invitation.reveal())
        open_run.expect(1, "Waiting for the first host")
    if has_finished:
        open_run.hosts.finish(1, 1)
        assert "finished before this host could join" in open_run.hosts.commands[1].stderr()
    else:
        open_run.expect(1, "Retrying in")


@pytest.mark.long
def test_first_host_shows_why_a_joiner_has_crashed(open_run):
    open_run.start(1, *invite(open_run))
    open_run.expect(1, "ranks 2")
    open_run.pace(1, "hf_" + "aB3" * 12)
    open_run.expect(0, r"has failed.* File \S+loop.py.*\| ValueError: could not convert string to float: '\*+'")
    finish(open_run, {0: "."})
    assert "aB3" not in open_run.hosts.commands[0].stdout()


@pytest.mark.slow
def test_ctrl_c_before_the_script_trains_is_not_a_failure(open_run):
    hold_joiner(open_run, *invite(open_run))
    open_run.hosts.commands[1].interrupt()
    open_run.hosts.finish(75, 1)


@pytest.mark.slow
def test_launch_with_only_an_invitation_is_an_open_run(open_run):
    put(open_run, 0, 1)
    open_run.start(0, "launch", "--invite", *open_run.route, "loop.py")
    open_run.expect(0, "STEP 2 ")
    open_run.start(1, *shlex.split(open_run.hosts.expect(0, "trainingkit (launch --join .*)")[1]))
    open_run.expect(1, "ranks 2.*ranks 2")
    open_run.kill(0)
    finish(open_run, {1: "."})


@pytest.mark.slow
def test_open_run_of_launch_gets_a_new_invitation_from_resume(open_run):
    put(open_run, 0)
    open_run.start(0, "launch", "--invite", *open_run.route, "loop.py")
    earlier = open_run.hosts.expect(0, r"--join (tk\S+)")[1]
    open_run.expect(0, "STEP 2 ")
    open_run.hosts.commands[0].interrupt()
    open_run.hosts.finish(75, 0)
    open_run.start(0, "resume", "--new-invitation")
    assert open_run.hosts.expect(0, r"--join (tk\S+)")[1] != earlier
    finish(open_run, {0: "."})


@pytest.mark.slow
@pytest.mark.parametrize("span", ["", "--hosts 2", "--hosts 1:2 --start-wait 0s"])
def test_launch_says_when_a_script_cannot_admit_hosts(open_run, span):
    group = "import torch; torch.distributed.init_process_group('gloo')" if span == "--hosts 2" else ""
    put(open_run, 0, 1, 2, script=group + PLAIN)
    open_run.start(0, "launch", *span.split(), "--invite", *open_run.route, "loop.py")
    join, refused = shlex.split(open_run.hosts.expect(0, "trainingkit ((launch --)?join .*)")[1]), 2 if span else 0
    if span == "--hosts 2":
        open_run.start(1, *join)
    if span:
        open_run.hosts.expect(0, "STEP")
        open_run.start(2, *join)
    open_run.hosts.finish(2, refused)
    assert "trainingkit train SCRIPT" in open_run.hosts.commands[refused].stderr()


def test_script_arguments_without_a_separator_get_advice(tmp_path):
    done = run_cli(["train", "script.py", "--epochz", "2"], cwd=tmp_path)

    assert done.code == 2 and "arguments after `--`" in done.stderr
