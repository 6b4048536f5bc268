"""The installed wheel fine-tunes a real chat model on two hosts behind NAT, with separate disks and a 10 Mbit/s link.

Only the first host has a mapped port and the data, and neither runs as root. Run it with `make acceptance`. It needs a
package index, the Hugging Face Hub, nft, and root to build the lab.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ranks import until
from support.promises import check_workers_computed
from support.system import require_program
from trainingkit.core.hub import METADATA_FILES, WEIGHT_FILES, resolve
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import parse_bytes
from trainingkit_lab.netlab import Lab, LabSpec, PortMapping

pytestmark = [pytest.mark.slow, pytest.mark.hub, pytest.mark.timeout(1500)]

ROOT = Path(__file__).parents[2]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS, STOP_AFTER, KILL_AFTER = 20, 4, 10
SHORT_RUN = (f"run.steps={STEPS}", "batch.size=2", "optimizer.lr=0.002", "eval.samples=8", "run.log_every=1")
AUTO_LIMITS = ("sync.max_ratio=8", "sync.max_every=1")
"""On a fast CPU, "auto" would otherwise go beyond 4 bits for so small a batch, and the byte counts would vary."""
PROBE_BYTES = 2_500_000
"""What "auto" may send to measure the link: one second of traffic in each direction."""
DEADLINE_S = 600
USER, PUBLIC_PORT = "nobody", 40123
CLEAR_TEXT = "this request is not encrypted"
SEND_CLEAR_TEXT = f"""
import contextlib, os, socket, sys
assert os.getuid() != 0
with socket.create_connection((sys.argv[1], {PUBLIC_PORT})) as connection, contextlib.suppress(ConnectionError):
    connection.sendall(b"GET /{CLEAR_TEXT}")
    connection.recv(100)
"""
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith("PYTHON") and name not in ("HF_HOME", "HF_HUB_CACHE", "XDG_CACHE_HOME")
}


@pytest.fixture
def installed(request):
    """Give the installed wheel to `USER`, so that Python and Numba can cache compiled code. Return `bin/`."""
    require_program("nft")
    if os.geteuid() != 0:
        pytest.skip("running the hosts as another user needs root")
    folder = request.getfixturevalue("wheel_bin")
    # PyTorch's files are hard links into the environment that runs the tests, so they keep their owner.
    unshared = ["(", "-type", "d", "-o", "-links", "1", ")"]
    subprocess.run(["find", folder.parent, *unshared, "-exec", "chown", "-h", USER, "{}", "+"], check=True)
    return folder


class Command:
    """A command that runs on one host, with its output in a file."""

    def __init__(self, lab, host, log, *words):
        self.log = log
        print(f"\nhost {host}$ {Path(words[0]).name}", *words[1:])
        # The two hosts share this machine's cores.
        environment = ENVIRONMENT | {"OMP_WAIT_POLICY": "passive"}
        with open(log, "wb") as output:
            options = {"env": environment, "user": USER, "visible": [words[0].parents[1]]}
            self.process = lab.run(host, list(map(str, words)), stdout=output, stderr=output, **options)

    def expect(self, pattern):
        """Wait until the output matches `pattern`, and return the match."""
        until(
            lambda: re.search(pattern, self.log.read_text()) or self.process.poll() is not None,
            deadline_s=DEADLINE_S,
            what=f"{pattern!r} in {self.log}",
        )
        match = re.search(pattern, self.log.read_text())
        assert match, self.log.read_text()
        return match

    def finish(self, code):
        """Wait for the command, check that it exits with `code` and no traceback, and return its output."""
        found = self.process.wait(DEADLINE_S)
        output = self.log.read_text()
        print(f"--- {self.log.stem}\n{output}")
        assert found == code and "Traceback" not in output
        return output


def read_metric_records(run, kind):
    rows = map(json.loads, (run / "metrics/rank-0.jsonl").read_text().splitlines())
    return [row for row in rows if row["kind"] == kind]


def check_capture(capture, hub, texts, *, gradient_bytes):
    """Check that the capture saw the run's traffic and clear text, but none of `texts`."""
    assert CLEAR_TEXT.encode() in capture
    assert sum(len(stream.data) for stream in capture.streams) > gradient_bytes
    assert all((hub, PUBLIC_PORT) in (stream.source, stream.destination) for stream in capture.streams)
    assert [text for text in texts if text.encode() in capture] == []


def test_finetune_stop_resume_kill_rejoin_and_export_from_the_second_host(installed, tmp_path):
    cached_model = resolve(MODEL, field="model", files=(*METADATA_FILES, *WEIGHT_FILES)).path.parents[1]
    mapping = PortMapping(host=0, public=PUBLIC_PORT, private=29400)
    spec = LabSpec(hosts=2, link="10mbit", disks=tmp_path / "disks", nat=(0, 1), ports=(mapping,))
    with Lab(spec) as lab, contextlib.ExitStack() as capturing:
        capture = capturing.enter_context(lab.capture(1))

        def trainingkit(host, name, *words):
            """Start the installed command on a host, with its output in `name`.log."""
            return Command(lab, host, tmp_path / f"{name}.log", installed / "trainingkit", *words)

        def start_both(name, hosts, *words):
            """Start a command on host 0, and let host 1 join with the invitation that it prints."""
            first = trainingkit(0, name, *words, "--hosts", hosts, "--invite", "--share-data")
            return first, trainingkit(1, f"{name}-join", "join", first.expect(r"trainingkit join (\S+)\s")[1])

        def link_bytes():
            """Return the total bytes that both hosts have sent so far."""
            return sum(lab.counters(host).sent_bytes for host in range(2))

        # Lab hosts cannot reach the Hub, so each starts with the model in its own cache.
        for disk in map(lab.disk, range(2)):
            shutil.copytree(cached_model, disk.home / ".cache/huggingface/hub" / cached_model.name)
        chats = lab.disk(0).work / "chats.jsonl"
        subprocess.run([sys.executable, ROOT / "examples/make_chats.py", chats], check=True)
        said = {turn["content"] for line in chats.read_text().splitlines() for turn in json.loads(line)["messages"]}

        overrides = [word for setting in (*SHORT_RUN, *AUTO_LIMITS) for word in ("--set", setting)]
        train = ("train", "finetune", "--model", MODEL, "--data", "chats.jsonl", *overrides)
        first, second = start_both("train", "2", *train, "--public", f"{lab.address(0)}:{PUBLIC_PORT}")
        invitation = first.expect(r"trainingkit join (\S+)\s")[1]
        first.expect(r"Training [\d,]+ of")
        before_training = link_bytes()
        Command(lab, 1, tmp_path / "clear.log", installed / "python", "-c", SEND_CLEAR_TEXT, lab.address(0)).finish(0)
        first.expect(rf"step +{STOP_AFTER}/")
        (first_run,) = (lab.disk(0).work / "runs").iterdir()
        run = Path("runs", first_run.name)
        assert "the state is saved" in trainingkit(1, "stop", "stop", run).finish(0)
        first.finish(75)
        second.finish(75)

        # With a MIN of 1 the first host would finish this short run before the second is back.
        first, second = start_both("resume", "2:2", "resume", run)
        first.expect(rf"step +{KILL_AFTER}/")
        second.process.kill()
        first.expect(r"h1 \(rank 1\) has exited")
        second = trainingkit(1, "rejoin", "join", invitation)
        assert "h1 (rank 1) has joined" in first.finish(0)
        catch_up_bytes = parse_bytes(re.search(r"received (.*) to catch up", second.finish(0))[1], field="received")
        capturing.close()

        lab.erase_disk(0)
        trainingkit(1, "export", "export", run, "my-model", "--merge").finish(0)
        work = lab.disk(1).work
        shutil.copy(ROOT / "examples/ask.py", work)
        question = ("ask.py", "Where can I find spoons?", "my-model")
        answer = Command(lab, 1, tmp_path / "ask.log", installed / "python", *question).finish(0)

        steps = read_metric_records(work / run, "step")
        losses = [row["metrics"]["loss"] for row in read_metric_records(work / run, "eval")]
        gradient_bytes = 2 * sum(row["wire_bytes"] for row in steps)
        print(
            f"Link: {before_training:,} bytes before step 1, {link_bytes():,} in all, {gradient_bytes:,} of gradients"
        )
        print(f"Validation loss: {losses[0]:.3f} before, {losses[-1]:.3f} after")
        assert before_training < 1_000_000 + PROBE_BYTES
        # Apart from TCP's overhead only gradients and the catch-up cross the link, also while saving and resuming.
        assert link_bytes() < 1.2 * (gradient_bytes + catch_up_bytes) + 2_000_000
        assert catch_up_bytes < gradient_bytes
        assert [row["step"] for row in steps] == list(range(1, STEPS + 1))
        assert check_workers_computed(RunFolder(work / run)) >= 2
        assert losses[-1] < losses[0] / 2
        assert "Ahoy" in answer
        assert not (work / "chats.jsonl").exists()
        secret = invitation.rpartition("/")[2]
        recipe = (MODEL, "chats.jsonl", "optimizer", "log_every", run.name)
        data = (*sorted(said)[::25], "Fair winds", "assistant")
        check_capture(capture, lab.address(0), (*recipe, *data, secret), gradient_bytes=gradient_bytes)
        assert not any(secret.encode() in path.read_bytes() for path in work.rglob("*") if path.is_file())
