"""Mishaps that must not need a person: a reset download, a missing model, a restart and a full disk."""

import contextlib
import re
import shlex
import signal
import sys

import pytest
from cli_runs import saved_step

from support.elastic_runs import ENDLESS, RECIPE, Hosts, settings
from support.ports import reserve_port
from support.pretrained import tiny_chat_model, write_chats
from support.process_state import wait_until_stopped
from support.system import small_file_system

JOIN_LINE = r"trainingkit join (\S+)\s"
LOCAL = ("--listen", "127.0.0.1:0")
INTERRUPTING_HOST = """
import sys
from trainingkit.cli import main
from trainingkit.launch.sharing.frozen_files import FrozenFiles

def read_half(self, path, offset=0):
    data = b"".join(read(self, path, offset))
    if len(data) < 10_000 or offset or sys._getframe(1).f_code.co_name != "_answer":
        yield data
        return
    yield data[: len(data) // 2]
    raise ConnectionResetError

read, FrozenFiles.read = FrozenFiles.read, read_half
main(sys.argv[1:])
"""
"""The command line, on a host whose connection breaks in the middle of each large file that it shares."""


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Hosts(tmp_path, stack)


@pytest.mark.long
def test_host_downloads_model_and_data_despite_a_connection_reset_and_resumes_alone(hosts, tmp_path):
    tiny_chat_model(tmp_path / "h0/base")
    write_chats(tmp_path / "h0/chats.jsonl", 48)
    (script := tmp_path / "interrupting.py").write_text(INTERRUPTING_HOST)
    # These paths name other files for each host, as on separate disks.
    inputs = ("--model", "/proc/self/cwd/base", "--data", "/proc/self/cwd/chats.jsonl", "--share-data", "--share-model")
    recipe = settings("run.folder=runs/job", "run.steps=100000", "run.log_every=1", "sync.codec=none", "eval.answers=0")
    words = ("train", "finetune", *inputs, *recipe, "--hosts", "2", "--invite", *LOCAL)
    hosts.start(0, str(script), *words, command=(sys.executable,))
    hosts.start(1, "join", hosts.expect(0, JOIN_LINE)[1], env={"XDG_CACHE_HOME": str(tmp_path / "cache")})
    hosts.expect(1, r"(?s)shared model was interrupted\. Retrying in .*step +2/")
    hosts.commands[0].signal(signal.SIGUSR1)
    hosts.finish(75, 0, 1)
    assert "--invite --share-data --share-model\n" in hosts.commands[0].stdout()
    alone, steps = hosts.expect(1, r"or alone: +trainingkit (.*)")[1], saved_step(hosts.run(1).root) + 1
    hosts.start(1, *shlex.split(alone), *settings(f"run.steps={steps}"))
    hosts.finish(0, 1)
    assert saved_step(hosts.run(1).root) == steps


@pytest.mark.long
def test_repeated_train_and_join_commands_resume_unless_the_new_flag_is_given(hosts, tmp_path):
    (recipe := tmp_path / "dated.toml").write_text(RECIPE.replace(', folder = "runs/job"', ""))
    options = ("--invite", "--listen", f"127.0.0.1:{reserve_port()}")
    train = ("train", str(recipe), *settings(*ENDLESS, "snapshot.every=2"), *options)
    hosts.start(0, *train)
    join = ("join", hosts.expect(0, JOIN_LINE)[1], "--allow-code")
    hosts.start(1, *join)
    reached = int(hosts.expect(1, r"(?s)step +(\d+)/(.*?step +\d+/){6}")[1])
    for host in (0, 1):
        hosts.commands[host].kill()
    for host, words in enumerate((train, join)):
        hosts.start(host, *words)
        assert int(hosts.expect(host, r"(?s)Continuing the unfinished run runs/job-.*?step +(\d+)/")[1]) > reached
        assert len(list(tmp_path.glob(f"h{host}/runs/*"))) == 1
    assert hosts.expect(0, JOIN_LINE)[1] == join[1]
    hosts.start(0, *train[:-2], *LOCAL, "--new")
    assert hosts.expect(0, JOIN_LINE)[1].rpartition("/")[2] not in join[1]
    assert hosts.expect(0, r"step +(\d+)/")[1] == "1" and len(list(tmp_path.glob("h0/runs/*"))) == 2


@pytest.mark.parametrize(
    ("options", "full", "steps"),
    [
        pytest.param(("--invite",), 0, 14, marks=pytest.mark.long, id="elastic"),
        pytest.param(
            ("--trusted-network",), 1, 12, marks=pytest.mark.long, id="fixed, last snapshot in the background"
        ),
    ],
)
def test_with_one_full_disk_the_other_host_saves_and_both_print_the_snapshot_location(
    hosts, tmp_path, options, full, steps
):
    (tmp_path / f"h{full}").mkdir()
    with small_file_system(tmp_path / f"h{full}/runs", "16m") as disk:
        special = {full: {"env": {"TMPDIR": str(disk)}, "strike": "update:3:SIGSTOP"}, 1 - full: {}}
        words = ("train", "job.toml", *settings(f"run.steps={steps}"), "--hosts", "2", *options, *LOCAL)
        hosts.start(0, *words, **special[0])
        hosts.start(1, "join", hosts.expect(0, JOIN_LINE)[1], "--allow-code", **special[1])
        worker = wait_until_stopped(hosts.commands[full])
        with pytest.raises(OSError, match="No space"):
            (disk / "filler").write_bytes(bytes(1 << 24))
        worker.resume()
        hosts.finish(0, 1 - full)
        hosts.finish(1, full)
    result, error = hosts.run(1 - full).root, hosts.commands[full].stderr()
    assert saved_step(result) == steps
    hosts.expect(1 - full, rf"Step {steps} is saved on \S+ in {re.escape(str(result))}")
    assert f"in {result}, but not on this host" in error and "the disk is full" in error, error
    assert "train again" not in error and "trainingkit resume" not in error
