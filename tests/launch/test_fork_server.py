"""Workers are forks of a process that has done the imports, and new interpreters wherever a fork would be unsafe."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from ranks import until
from ranks.cli import orphans, run_cli
from support.pretrained import tiny_chat_model, write_chats

WORKER = """
import json, os, pathlib, signal, sys, torch
from trainingkit.cluster.worker_exit import die_with_parent

IMPORTED_BY = os.getpid()

def main(name, fate):
    die_with_parent()
    seen = {"forked": IMPORTED_BY != os.getpid(), "parent": os.getppid(), "leads_session": os.getsid(0) == os.getpid()}
    seen |= {"threads": torch.get_num_threads(), "sum": torch.ones(1 << 20).sum().item()}
    pathlib.Path(f"{name}-{os.environ['RANK']}.json").write_text(json.dumps(seen))
    if fate == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if fate == "raises":
        raise ValueError("the worker's own error")

if __name__ == "__main__":
    main(*sys.argv[1:])
"""
LAUNCHER = """
import json, os, signal, sys, threading, psutil
from trainingkit.launch.workers.fork_server import start_fork_server
from trainingkit.launch.workers.pool import launch

os.environ.pop("OMP_NUM_THREADS", None)
if "thread" in sys.argv:
    threading.Thread(target=threading.Event().wait, daemon=True).start()
others = set(psutil.Process().children())
start_fork_server("some_worker")
if "server dies" in sys.argv:
    (server,) = set(psutil.Process().children()) - others
    server.kill()
crashes = {}
for fate, workers in (("ends", 2), ("killed", 1), ("raises", 1)):
    crashes[fate] = launch(("-m", "some_worker", fate, fate), workers=workers, threads=3, grace_s=5).crashed
print(json.dumps({"pid": os.getpid(), "crashes": crashes}), flush=True)
if "launcher dies" in sys.argv:
    os.kill(os.getpid(), signal.SIGKILL)
"""


def launch_three_times(folder: Path, *options: str, **env: str) -> list[dict[str, Any]]:
    """Launch workers that finish, are killed and raise. Check how each launch ends, and return their reports."""
    (folder / "some_worker.py").write_text(WORKER)
    done = run_cli(options, cwd=folder, env=env, command=(sys.executable, "-c", LAUNCHER))
    assert done.stdout, done.stderr
    launcher = json.loads(done.stdout)
    assert launcher["crashes"] == {"ends": {}, "killed": {"0": "killed by SIGKILL"}, "raises": {"0": "exit code 1"}}
    assert "the worker's own error" in done.stderr
    seen = [json.loads((folder / f"{name}.json").read_text()) for name in ("ends-0", "ends-1", "killed-0", "raises-0")]
    assert {(each["parent"], each["leads_session"], each["sum"]) for each in seen} == {(launcher["pid"], True, 1 << 20)}
    until(lambda: not orphans(done.marker), deadline_s=60, what="the end of all processes")
    return seen


@pytest.mark.parametrize("ending", ["launcher exits", "launcher dies"])
def test_every_launch_forks_its_workers_and_leaves_no_process(tmp_path: Path, ending: str) -> None:
    assert {(each["forked"], each["threads"]) for each in launch_three_times(tmp_path, ending)} == {(True, 3)}


@pytest.mark.parametrize("cause", ["thread", "server dies", "TRAININGKIT_NO_FORK"])
def test_workers_start_without_the_fork_server(tmp_path: Path, cause: str) -> None:
    env = {cause: "1"} if cause.isupper() else {}
    assert not any(each["forked"] for each in launch_three_times(tmp_path, cause, **env))


@pytest.mark.long
def test_a_fine_tune_on_two_workers_imports_each_library_once(tmp_path: Path) -> None:
    model, data = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl")
    arguments = ["train", "finetune", "--model", str(model), "--data", str(data), "--workers", "2"]
    arguments += ["--set", "run.steps=1", "--set", "sync.codec=none", "--set", "run.device=cpu"]
    arguments += ["--set", "eval.answers=0"]  # The launcher would import peft for them, after training.
    done = run_cli(arguments, cwd=tmp_path, env={"PYTHONPROFILEIMPORTTIME": "1"}, fresh=True, deadline_s=280)
    assert done.code == 0, done.stdout
    logs = "".join(path.read_text() for path in tmp_path.glob("runs/*/logs/*"))
    imported = [line.rpartition("|")[2].strip() for line in (done.stderr + logs).splitlines()]
    assert [imported.count(name) for name in ("torch.nn", "transformers.utils", "peft.config")] == [1, 1, 1]
