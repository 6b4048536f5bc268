"""The installed wheel follows docs/tutorials/pretrain.md on two hosts with separate folders and caches."""

import os
import random
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from ranks import until
from support.ports import reserve_port

pytestmark = [pytest.mark.slow, pytest.mark.hub, pytest.mark.timeout(1500)]

ROOT = Path(__file__).parents[2]
TUTORIAL = (ROOT / "docs/tutorials/pretrain.md").read_text()
DEADLINE_S = 300


@pytest.fixture
def start(wheel_bin, tmp_path):
    """Yield a function that starts a command in a host's folder, and returns the process and its log."""
    processes = []

    def start_command(host, program, *words):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        environment |= {"XDG_CACHE_HOME": str(host / "cache"), "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
        log = tmp_path / f"{len(processes)}.log"
        with open(log, "wb") as output:
            command = [wheel_bin / program, *words]
            processes.append(subprocess.Popen(command, cwd=host, env=environment, stdout=output, stderr=output))
        return processes[-1], log

    yield start_command
    for process in processes:
        process.terminate()
        process.wait(DEADLINE_S)


def finish(process, log):
    """Wait for the process, check that it succeeded, and return its output."""
    code, output = process.wait(DEADLINE_S), log.read_text()
    print(output)
    assert code == 0 and "Traceback" not in output
    return output


def parse_last_bits_per_byte(output):
    return float(re.findall(r"bits per byte ([\d.]+)", output)[-1])


def test_pretrain_on_two_hosts_extend_export_finetune_and_chat(start, tmp_path):
    shortened = TUTORIAL.replace("--tokens 1M", "--tokens 25k").replace("--tokens 2M", "--tokens 50k")
    lines = re.findall(r"(?m)^trainingkit .*", shortened.replace("RUN", "runs/base"))
    train, join, extend, export, finetune, chat = map(shlex.split, lines)
    first, second = tmp_path / "first", tmp_path / "second"
    (first / "corpus").mkdir(parents=True)
    second.mkdir()
    pick = random.Random(0).randrange
    (first / "corpus/a.txt").write_text("".join(f"The parcel {pick(99)} is on shelf {pick(9)}.\n" for _ in range(5000)))
    subprocess.run([sys.executable, ROOT / "examples/make_chats.py", second / "chats.jsonl"], check=True)

    def train_on_both_hosts(*words):
        process, log = start(first, *words, "--listen", f"127.0.0.1:{reserve_port()}")

        def find_invitations():
            return re.findall(r"trainingkit join (\S+)\s", log.read_text())

        until(lambda: find_invitations() or process.poll() is not None, deadline_s=DEADLINE_S, what="the invitation")
        assert find_invitations(), log.read_text()
        assert "bits per byte" in finish(*start(second, *join[:-1], find_invitations()[0]))
        return finish(process, log)

    # This path leads to each process's own folder, so the second host cannot read the first one's corpus.
    train[train.index("corpus/")] = "/proc/self/cwd/corpus"
    shorter = train_on_both_hosts(*train, "--set", "run.folder=runs/base")
    assert list(second.glob("cache/trainingkit/shared-data/**/a.txt"))
    longer = train_on_both_hosts(*extend, "--hosts", "2", "--invite", "--share-data")
    assert "before its decay phase" in longer and list(second.glob("runs/base/aside/*/snapshots/step-*"))
    assert parse_last_bits_per_byte(longer) < parse_last_bits_per_byte(shorter)

    finish(*start(second, *export))
    assert "shelf" in finish(*start(second, "python", "-c", re.findall(r"(?s)```python\n(.*?)```", TUTORIAL)[0]))
    losses = re.findall(r"validation loss ([\d.]+)", finish(*start(second, *finetune, "--set", "run.steps=6")))
    assert float(losses[-1]) < float(losses[0])
    assert finish(*start(second, *chat, "--max-new-tokens", "20")).strip()
