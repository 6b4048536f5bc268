"""The installed wheel follows docs/guides/pretrain.md on two hosts with separate folders and caches."""

import random
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from support.ports import reserve_port
from support.wheel_commands import finish, wait_for_invitation

pytestmark = [pytest.mark.slow, pytest.mark.hub, pytest.mark.timeout(1500)]

ROOT = Path(__file__).parents[2]
TUTORIAL = (ROOT / "docs/guides/pretrain.md").read_text()


def parse_last_bits_per_byte(output):
    return float(re.findall(r"bits per byte ([\d.]+)", output)[-1])


def test_pretrain_on_two_hosts_extend_export_finetune_and_chat(start_installed, tmp_path):
    shortened = TUTORIAL.replace("--tokens 1M", "--tokens 25k").replace("--tokens 2M", "--tokens 50k")
    # The tutorial on phases covers these two sections.
    shortened = re.sub(r"(?s)## (Start a new phase|Evaluate)\n.*?(?=\n## )", "", shortened)
    lines = re.findall(r"(?m)^trainingkit .*", shortened.replace("RUN", "runs/base"))
    train, join, extend, export, finetune, chat = map(shlex.split, lines)
    first, second = tmp_path / "first", tmp_path / "second"
    (first / "corpus").mkdir(parents=True)
    second.mkdir()
    pick = random.Random(0).randrange
    (first / "corpus/a.txt").write_text("".join(f"The parcel {pick(99)} is on shelf {pick(9)}.\n" for _ in range(5000)))
    subprocess.run([sys.executable, ROOT / "examples/make_chats.py", second / "chats.jsonl"], check=True)

    def train_on_both_hosts(*words):
        process, log = start_installed(first, *words, "--listen", f"127.0.0.1:{reserve_port()}")
        assert "bits per byte" in finish(*start_installed(second, *join[:-1], wait_for_invitation(process, log)))
        return finish(process, log)

    # This path leads to each process's own folder, so the second host cannot read the first one's corpus.
    train[train.index("corpus/")] = "/proc/self/cwd/corpus"
    shorter = train_on_both_hosts(*train, "--set", "run.folder=runs/base")
    assert list(second.glob("cache/trainingkit/shared-data/**/a.txt"))
    longer = train_on_both_hosts(*extend, "--hosts", "2", "--invite", "--share-data")
    assert "before its decay phase" in longer and list(second.glob("runs/base/aside/*/snapshots/step-*"))
    assert parse_last_bits_per_byte(longer) < parse_last_bits_per_byte(shorter)

    finish(*start_installed(second, *export))
    assert "shelf" in finish(
        *start_installed(second, "python", "-c", re.findall(r"(?s)```python\n(.*?)```", TUTORIAL)[0])
    )
    losses = re.findall(
        r"validation loss ([\d.]+)", finish(*start_installed(second, *finetune, "--set", "run.steps=6"))
    )
    assert float(losses[-1]) < float(losses[0])
    assert finish(*start_installed(second, *chat, "--max-new-tokens", "20")).strip()
