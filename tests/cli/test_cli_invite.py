"""Invited runs as real processes on loopback. Each host has its own folder and cache."""

import contextlib
import json
import random
import re
import signal
import socket
import ssl

import psutil
import pytest
from cli_runs import losses, saved_step

from ranks import until
from ranks.cli import orphans, run_cli
from support.elastic_runs import ENDLESS, Hosts, check_each_sample_once, settings
from support.ports import reserve_port
from trainingkit.cluster.tunnel.invitation import INVITATION_VARIABLE, Invitation

LOCAL = ("--listen", "127.0.0.1:0")
JOIN_LINE = r"trainingkit (?:join|doctor|launch --join) (tk\S+)\s"
LLAMA = 'model={kind = "llama", layers = 1, hidden = 16, feed_forward = 16, heads = 2, kv_heads = 1}'
RESTARTS = ("membership.on_failure=restart", "snapshot.every=2")
SCRIPT = """
import os, sys, time, torch, trainingkit
assert "tk1" not in repr([sys.argv, sys.orig_argv, dict(os.environ)])
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with trainingkit.attach(model, optimizer, {"run": {"steps": int(sys.argv[2]), "tune": False}}) as kit:
    for batch in kit.batches([torch.full((2, 4), kit.rank + 1.0)] * 100000):
        kit.step(lambda model, batch: model(batch).mean() / 100, batch)
        print(f"{kit.world_size} ranks", flush=True)
        time.sleep(0.02)
print("weights", model.weight.tolist())
"""


class InvitedHosts(Hosts):
    """Hosts that join by invitation, each with its own cache folder."""

    def start(self, host, *words, **options):
        environment = {"XDG_CACHE_HOME": str(self._root / f"cache{host}"), **options.pop("env", {})}
        return super().start(host, *words, env=environment, **options)

    def processes(self):
        return [process for command in self.commands.values() for process in orphans(command.marker)]

    def last_step(self, host):
        return int(re.findall(r"step +(\d+)/", self.commands[host].stdout())[-1])

    def expect_steps(self, host, more=3):
        """Wait until the host has trained `more` further steps."""
        self.expect(host, r"step +\d+/")
        self.expect(host, rf"step +{self.last_step(host) + more}/")


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield InvitedHosts(tmp_path, stack)


def files_with(text, root):
    """Return the files below `root` that hold the invitation's secret, as text or as bytes."""
    raw = Invitation.parse(text, field="INVITE").secret
    forms = (text.rpartition("/")[2].encode(), raw, raw.hex().encode())
    return [path for path in root.rglob("*") if path.is_file() and any(each in path.read_bytes() for each in forms)]


def check_processes(hosts, text, *, port):
    """Check that no process shows the secret, and that only the hub's port listens outside the tunnel's loopback."""
    secret, listeners = text.rpartition("/")[2], set()
    for process in hosts.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            assert secret not in repr([process.cmdline(), process.environ()])
            listeners |= {each.laddr for each in process.net_connections() if each.status == psutil.CONN_LISTEN}
    assert len(listeners) > 4
    wildcard = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
    assert [tuple(each) for each in listeners if not each.ip.startswith("127.")] == [(wildcard, port)]


def check_printed_output(hosts, text):
    """Check that the secret was printed at most once, and the tunnel's addresses never."""
    shown = "".join(command.stdout() + command.stderr() for command in hosts.commands.values())
    assert shown.count(text.rpartition("/")[2]) <= 1
    assert not re.search(r"127\.(?!0\.0\.1\b)\d+\.\d+\.\d+", shown), shown


def send_and_read_reply(connection, request):
    answer = b""
    with connection, contextlib.suppress(ConnectionError, ssl.SSLError):
        connection.sendall(request)
        while block := connection.recv(4096):
            answer += block
    return answer


def visit_as_strangers(hosts, text, stack):
    """Check that clients without a valid invitation get no data from the run."""
    address = Invitation.parse(text, field="INVITE").address
    idle = [stack.enter_context(socket.create_connection(address, timeout=100)) for _ in range(500)]
    hello = b'["hello", ["stranger", "0.1.0"]]\n'
    for request in (b"GET / HTTP/1.1\r\n\r\n", hello, b"\0" + random.Random(0).randbytes(5000)):
        answer = send_and_read_reply(socket.create_connection(address, timeout=100), request)
        assert len(answer) <= 7, "at most a TLS alert"
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    assert send_and_read_reply(anonymous.wrap_socket(socket.create_connection(address, timeout=100)), hello) == b""
    for host, wrong in ((8, Invitation(address, bytes(32)).reveal()), (9, text[:-3])):
        hosts.start(host, "join", wrong)
        hosts.finish(2, host)
        assert "Recipe" not in hosts.commands[host].stdout() and not hosts.run(host).root.parent.exists()
    for connection in idle:
        connection.setblocking(False)
        with contextlib.suppress(BlockingIOError, ConnectionError):
            assert connection.recv(100) == b""


@pytest.mark.parametrize("size", [("--hosts", "2"), ("--invite",)], ids=["fixed", "open"])
@pytest.mark.long
def test_shared_data_folder_arrives_without_the_files_that_training_does_not_read(hosts, tmp_path, size):
    (tmp_path / "h0/texts").mkdir(parents=True)
    (tmp_path / "h0/texts/own.txt").write_text("".join(f"line {n} of a text\n" for n in range(2000)))
    (tmp_path / "h0/texts/photo.png").write_bytes(b"\x89PNG of the family")
    # This path names another folder for each host, as on separate disks.
    recipe = settings(LLAMA, "data.path=/proc/self/cwd/texts", "data.skip_unusable=true", "run.steps=1000000")
    hosts.start(0, "train", "job.toml", *recipe, *size, "--share-data", *LOCAL)
    hosts.start(1, "join", hosts.expect(0, JOIN_LINE)[1])
    hosts.expect(1, r"Starting|Waiting to be admitted|step")
    received = (tmp_path / "cache1/trainingkit/shared-data").glob("*/*/texts/*")
    assert [path.name for path in received] == ["own.txt"]


def test_invited_host_without_data_trains_resumes_and_exports_and_uninvited_clients_are_refused(hosts, tmp_path):
    (tmp_path / "h0/private").mkdir(parents=True)
    (tmp_path / "h0/private/own.txt").write_text("".join(f"line {n} of a text\n" for n in range(2000)))
    # This path names another file for each host, as on separate disks.
    recipe = settings(LLAMA, "data.path=/proc/self/cwd/private/own.txt", "run.steps=1000000", "eval.every=0")
    # The loopback address in the invitation keeps the traffic on this machine, although the port is a wildcard.
    port = reserve_port()
    options = ("--hosts", "2", "--invite", "--share-data", "--listen", f":{port}", "--public", "127.0.0.1")
    hosts.start(0, "train", "job.toml", *recipe, *settings("snapshot.every=100000"), *options)
    text = hosts.expect(0, JOIN_LINE)[1]
    hosts.start(1, "join", text)
    hosts.expect_steps(1)
    with contextlib.ExitStack() as stack:
        visit_as_strangers(hosts, text, stack)
        hosts.expect_steps(1)
        check_processes(hosts, text, port=port)
    hosts.start(2, "stop", str(hosts.run(1).root))
    hosts.finish(75, 0, 1)
    hosts.finish(0, 2)
    assert f"after step {saved_step(hosts.run(1).root)}; the state is saved." in hosts.commands[2].stdout()
    check_printed_output(hosts, text)
    assert "trainingkit resume runs/job --hosts 2 --invite --share-data\n" in hosts.commands[0].stdout()
    assert not re.search("join|connect", hosts.commands[0].stdout().partition("step")[2].partition("Stopped")[0])
    kept = files_with(text, tmp_path)
    assert sorted(path.relative_to(tmp_path).parts[0] for path in kept) == ["cache0", "cache1"]
    assert all(path.stat().st_mode & 0o077 == 0 for path in kept)

    steps = saved_step(hosts.run(0).root) + 2
    hosts.start(0, "resume", "runs/job", "--hosts", "2", "--invite", *settings(f"run.steps={steps}"))
    assert hosts.expect(0, JOIN_LINE)[1] == text
    hosts.start(1, "join", env={INVITATION_VARIABLE: text})
    hosts.finish(0, 0, 1)
    assert list(losses(hosts.run(1).root, 1)) == list(range(1, steps + 1))
    hosts.start(1, "export", "runs/job", "model")
    hosts.finish(0, 1)
    assert (tmp_path / "h1/model/model.safetensors").exists() and files_with(text, tmp_path) == []


@pytest.mark.parametrize(
    ("span", "overrides"),
    [
        pytest.param("2", (), marks=pytest.mark.long),
        pytest.param("1:2", (), marks=pytest.mark.slow),
        pytest.param("2", RESTARTS, marks=pytest.mark.slow),
    ],
)
def test_killed_inviting_host_resumes_and_the_surviving_host_rejoins(hosts, span, overrides):
    listen = ("--listen", f"127.0.0.1:{reserve_port()}")  # The hub needs the same port again.
    hosts.start(0, "train", "job.toml", *settings(*ENDLESS, *overrides), "--hosts", span, "--invite", *listen)
    text = hosts.expect(0, JOIN_LINE)[1]
    hosts.start(1, "join", text, "--allow-code")
    hosts.expect_steps(1, 6)
    hosts.commands[0].kill()
    hosts.expect(1, "--invite")
    if not overrides:
        assert int(hosts.expect(1, r"Step (\d+) is saved on this host")[1]) == saved_step(hosts.run(1).root)
    else:
        hosts.expect(1, "Waiting up to")
        assert hosts.run(1).is_in_use(), "`status` and `stop` must find the waiting command"
    reached = hosts.last_step(1)
    hosts.start(0, "resume", "runs/job", "--hosts", span, "--invite")
    hosts.expect_steps(0, 6)
    assert int(hosts.expect(0, r"step +(\d+)/")[1]) > (2 if overrides else reached)
    hosts.commands[0].signal(signal.SIGUSR1)
    hosts.finish(75, 0, 1)
    assert saved_step(hosts.run(0).root) == saved_step(hosts.run(1).root) > reached
    check_printed_output(hosts, text)


@pytest.mark.long
def test_stop_ends_the_wait_for_a_lost_hub(hosts, tmp_path):
    hosts.start(0, "train", "job.toml", *settings(*ENDLESS, *RESTARTS), "--hosts", "2", "--invite", *LOCAL)
    hosts.start(1, "join", hosts.expect(0, JOIN_LINE)[1], "--allow-code")
    hosts.expect_steps(1, 6)
    hosts.commands[0].kill()
    hosts.expect(1, "Waiting up to")
    assert run_cli(["stop", "runs/job"], cwd=tmp_path / "h1").code == 0
    hosts.finish(75, 1)
    hosts.expect(1, "trainingkit resume")
    assert not hosts.run(1).stop.exists()


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["hub", "first host behind a relay"])
def test_surviving_host_saves_and_reconnects_after_the_first_host_hangs_and_resumes(hosts, lost):
    words = ("train", "job.toml", *settings(*ENDLESS, "snapshot.every=100000", "membership.grace_s=8"), "--hosts", "2")
    if lost == "hub":
        hosts.start(0, *words, "--invite", *LOCAL)
        text = hosts.expect(0, JOIN_LINE)[1]
    else:
        hosts.start(5, "relay", *LOCAL)
        hosts.start(0, *words, "--invite", text := hosts.expect(5, JOIN_LINE)[1])
    hosts.start(1, "join", text, "--allow-code")
    hosts.expect_steps(1, 6)
    hosts.signal(0, signal.SIGSTOP)
    saved = int(hosts.expect(1, r"Step (\d+) is saved on this host")[1])
    hosts.expect(1, "trainingkit resume RUN --hosts N --invite")
    hosts.commands[0].kill()
    hosts.start(0, "resume", "runs/job", "--hosts", "2", "--invite")
    assert int(hosts.expect(0, r"step +(\d+)/")[1]) == saved + 1
    hosts.commands[0].signal(signal.SIGUSR1)
    hosts.finish(75, 0, 1)
    assert saved_step(hosts.run(0).root) == saved_step(hosts.run(1).root) > saved


@pytest.mark.slow
def test_surviving_host_rejoins_after_the_inviting_host_resumed_alone(hosts):
    overrides = settings(*ENDLESS, "snapshot.every=2", "membership.start_s=5")
    hosts.start(0, "train", "job.toml", *overrides, "--hosts", "1:2", "--invite", *LOCAL)
    hosts.start(1, "join", hosts.expect(0, JOIN_LINE)[1], "--allow-code")
    hosts.expect_steps(1, 6)
    hosts.signal(0, signal.SIGSTOP)
    hosts.commands[0].kill()
    hosts.expect(1, "Lost the connection")
    hosts.signal(1, signal.SIGSTOP)
    hosts.start(0, "resume", "runs/job", "--hosts", "1:2", "--invite")
    hosts.expect_steps(0)
    hosts.signal(1, signal.SIGCONT)
    between = hosts.expect(1, r"(?s)Lost the connection(.*)The run is already training")[1]
    assert "started again while this host was cut off" in between and not re.search(r"step +\d+/", between)
    hosts.expect(0, "has joined")


@pytest.mark.slow
def test_first_host_reconnects_through_the_relay_and_joins_the_restarted_run(hosts):
    hosts.start(5, "relay", *LOCAL)
    text, overrides = hosts.expect(5, JOIN_LINE)[1], settings(*ENDLESS, "snapshot.every=2", "membership.start_s=5")
    hosts.start(0, "train", "job.toml", *overrides, "--hosts", "1:2", "--invite", text)
    hosts.start(1, "join", text, "--allow-code")
    hosts.expect_steps(1, 6)
    hosts.signal(0, signal.SIGSTOP)
    hosts.expect(1, "no heartbeat")
    hosts.commands[1].kill()
    hosts.start(1, "resume", "runs/job", "--hosts", "1:2", "--invite")
    hosts.expect_steps(1)
    hosts.signal(0, signal.SIGCONT)
    hosts.expect(0, "started again while this host was cut off")
    hosts.expect(1, "has joined")


@pytest.mark.slow
def test_relayed_run_survives_first_host_and_relay_failures_without_leaking_the_secret(hosts, tmp_path):
    relay = ("relay", "--listen", f"127.0.0.1:{reserve_port()}")
    hosts.start(5, *relay)
    text = hosts.expect(5, JOIN_LINE)[1]
    trackers = 'trackers=[{kind = "wandb", mode = "offline"}, {kind = "mlflow"}]'
    words = ("train", "job.toml", *settings(*ENDLESS), "--hosts", "1:2", "--invite", text)
    hosts.start(0, *words)
    # This host takes over rank 0 and the trackers. In a new interpreter, its workers are forks of this command line.
    environment = {INVITATION_VARIABLE: text, "COPY": text}
    hosts.start(1, "join", text, "--allow-code", *settings(trackers), env=environment, fresh=True)
    hosts.expect_steps(0)
    for process in hosts.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            assert text not in repr([process.cmdline(), process.environ()])
    hosts.commands[5].kill()
    hosts.expect(1, "(?i)relay")
    hosts.start(5, *relay)
    assert hosts.expect(5, JOIN_LINE)[1] == text
    hosts.expect_steps(1)
    hosts.commands[0].kill()
    hosts.expect(1, "has exited")
    hosts.expect_steps(1)
    hosts.start(0, "resume", "runs/job", "--hosts", "1:2", "--invite")
    hosts.expect(1, "has joined")
    hosts.expect_steps(0)
    until((tmp_path / "h1/mlflow.db").exists, deadline_s=120, what="MLflow, which starts in the background")
    hosts.commands[1].signal(signal.SIGUSR1)
    hosts.finish(75, 0, 1)
    assert set(check_each_sample_once([hosts.run(1), hosts.run(0)])) == {1, 2}
    hosts.commands[5].signal(signal.SIGTERM)
    hosts.finish(0, 5)
    check_printed_output(hosts, text)
    assert list(tmp_path.glob("h1/runs/job/wandb/*/*.wandb")) and (tmp_path / "h1/mlflow.db").exists()
    assert {path.parent.name for path in files_with(text, tmp_path)} == {"invitations"}


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
def test_non_elastic_run_reconnects_when_its_relay_returns(hosts, tmp_path, number):
    file = str(tmp_path / "team.invite")
    relay = ("relay", "--listen", f"127.0.0.1:{reserve_port()}", "--invite-file", file)
    hosts.start(5, *relay)
    hosts.expect(5, "trainingkit join team.invite")
    # On one machine Gloo bypasses the relay, so the workers end only after the launchers' grace period.
    overrides = settings(*ENDLESS, *RESTARTS, "run.grace_s=3")
    hosts.start(0, "train", "job.toml", *overrides, "--hosts", "2", "--invite-file", file)
    hosts.start(1, "join", file, "--allow-code")
    hosts.expect_steps(0, 6)
    hosts.signal(5, number)
    for host in (0, 1):
        hosts.expect(host, "continues by itself if `trainingkit relay`")
    hosts.start(5, *relay)
    assert int(hosts.expect(0, r"(?s)continues by itself.*?\nstep +(\d+)/")[1]) > 2


def launch_script(hosts, tmp_path, span, steps):
    """Launch a user script on two hosts, and return the arguments with which the second one joined."""
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    words = (str(script), "--steps", str(steps))
    hosts.start(0, "launch", "--hosts", span, "--invite", *LOCAL, *words)
    join = ("launch", "--join", hosts.expect(0, JOIN_LINE)[1], *words)
    hosts.start(1, *join)
    return join


@pytest.mark.long
def test_invitation_is_not_exposed_to_the_launched_script(hosts, tmp_path):
    join = launch_script(hosts, tmp_path, "2", 5)
    hosts.finish(0, 0, 1)
    first, second = (hosts.expect(host, r"(?s)2 ranks.*weights (.*?)\n")[1] for host in (0, 1))
    assert first == second and files_with(join[2], tmp_path) == []
    check_printed_output(hosts, join[2])


@pytest.mark.slow
def test_a_script_continues_without_a_host_that_later_rejoins(hosts, tmp_path):
    join = launch_script(hosts, tmp_path, "1:2", 100000)
    hosts.expect(1, "2 ranks")
    hosts.commands[1].kill()
    hosts.expect(0, "1 ranks")
    hosts.start(1, *join)
    hosts.expect(1, "2 ranks")
    hosts.commands[0].signal(signal.SIGUSR1)
    hosts.finish(0, 0, 1)
    assert hosts.expect(0, "weights (.*)")[1] == hosts.expect(1, "weights (.*)")[1]


@pytest.mark.long
def test_doctor_checks_the_hosts_through_the_tunnel(hosts):
    hosts.start(0, "doctor", "--hosts", "2", "--invite", "--quick", *LOCAL)
    text = hosts.expect(0, JOIN_LINE)[1]
    hosts.start(1, "join", text)
    hosts.finish(2, 1)
    assert "trainingkit doctor INVITE" in hosts.commands[1].stderr()
    hosts.start(1, "doctor", text)
    hosts.finish(0, 0, 1)
    assert all("2 of 2 connections" in command.stdout() for command in hosts.commands.values())
    check_printed_output(hosts, text)


@pytest.mark.long
def test_four_hosts_train_through_a_root_survive_a_loss_and_appear_in_status(hosts, command):
    recipe = settings(*ENDLESS, "balance=auto", "batch.global=8")
    hosts.start(0, "train", "job.toml", *recipe, "--hosts", "4", "--invite", "--listen", "127.0.0.1:0")
    text = hosts.expect(0, JOIN_LINE)[1]
    for host in (1, 2, 3):
        hosts.start(host, "join", text, "--allow-code")

    def shares(count):
        def read():
            (status,) = json.loads(command("status", "--json", str(hosts.run(1).root)).stdout)
            return len(status["host_shares"]) == count and status["diagnosis"] and status["host_shares"]

        hosts.expect_steps(1)
        return until(read, deadline_s=120, what=f"the shares of {count} hosts", every_s=0.5)

    found = shares(4)
    assert [each["role"] for each in found] == ["hub", "member", "member", "member"]
    assert sum(each["share"] for each in found) == pytest.approx(1.0)
    hosts.commands[2].kill()
    hosts.expect(1, "3 workers continue")
    assert sum(each["share"] for each in shares(3)) == pytest.approx(1.0)
    hosts.run(0).stop.touch()
    hosts.finish(75, 0, 1, 3)
