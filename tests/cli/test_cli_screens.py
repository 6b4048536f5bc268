"""The default screens: what they show, what goes only to output.log, and whether the commands on them work."""

import contextlib
import os
import re
import shlex
import sys
import termios

import pytest
from cli_runs import START_S, losses, recipe

from ranks import failpoints, until
from ranks.cli import run_cli, start_cli
from ranks.faults import Fault
from support.elastic_runs import DEADLINE_S, ENDLESS, Hosts, settings
from support.pretrained import tiny_chat_model, write_chats
from support.terminal import render
from trainingkit.core.answers import Answers
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.console_tee import DETAIL_MARK, DetailSplitter

MAX_WORDS = 200
CODEC = re.compile(r"\w\|\w|\w\(\w+=|\b(stream|every)\(\d")
ON_TERMINAL = """
import os, socket, sys
from trainingkit.cli import main

socket.gethostname = lambda: os.path.basename(os.getcwd())  # Workers on one machine would not measure their link.
terminal = os.open(os.environ["TERMINAL"], os.O_RDWR | os.O_NOCTTY)
os.dup2(terminal, 1)
os.dup2(terminal, 2)
sys.stdout, sys.stderr = (open(descriptor, "w", 1, closefd=False) for descriptor in (1, 2))
main()
"""
TRAINER_SCRIPT = """
import transformers as hf

config = hf.LlamaConfig(vocab_size=12, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
rows = [{"input_ids": [2, 3, 4, 5], "labels": [2, 3, 4, 5]}] * 8
arguments = hf.TrainingArguments("out", max_steps=4, learning_rate=0.01, report_to="none", use_cpu=True)
hf.Trainer(hf.LlamaForCausalLM(config), arguments, train_dataset=rows).train()
"""
DDP_SCRIPT = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(1 + dist.get_rank())
for step in range(8):
    optimizer.zero_grad()
    model(torch.randn(64, 256)).square().mean().backward()
    optimizer.step()
print("The script's own line.")
"""


@pytest.fixture
def stack(tmp_path, monkeypatch):
    """Select the default screens and an empty cache, and yield an `ExitStack` that closes after the test."""
    monkeypatch.delenv("TRAININGKIT_VERBOSE")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with contextlib.ExitStack() as stack:
        yield stack


class Terminal:
    """A command that runs on a pseudo-terminal."""

    def __init__(self, stack, folder, *words, env=()):
        reader, writer = os.openpty()
        stack.callback(os.close, writer)
        termios.tcsetwinsize(writer, (40, 200))
        os.set_blocking(reader, False)
        self._file = stack.enter_context(os.fdopen(reader, "rb", buffering=0))
        self._output = b""
        environment = {"TERMINAL": os.ttyname(writer), "TERM": "xterm", **dict(env)}
        self.command = start_cli(words, cwd=folder, env=environment, command=(sys.executable, "-c", ON_TERMINAL))
        stack.callback(self.command.kill)

    def output(self):
        """Return everything that was written, including each frame of the progress bar."""
        while data := self._file.read():
            self._output += data
        return self._output.decode(errors="replace")

    def screen(self):
        return render(self.output())

    def has_exited(self):
        self.output()  # The terminal's buffer is small.
        return self.command.process.poll() is not None

    def expect(self, pattern):
        until(lambda: self.has_exited() or re.search(pattern, self.screen()), deadline_s=DEADLINE_S, what=pattern)
        match = re.search(pattern, self.screen())
        assert match, self.screen()
        return match


def run_printed(text, name, cwd, *more):
    """Run the `trainingkit NAME` command that `text` contains, and return its output."""
    printed = re.search(rf"trainingkit ({name} .*)", text)
    assert printed, text
    ended = run_cli([*shlex.split(printed[1]), *more], cwd=cwd)
    assert ended.code == 0, ended.stdout + ended.stderr
    return ended.stdout


def test_details_are_separated_wherever_a_read_ends():
    data = b"one\n\x1b[2K" + DETAIL_MARK + b"hidden\n" + DETAIL_MARK + b"too\ntwo \x1b_other"
    for size in range(1, len(data) + 1):
        splitter = DetailSplitter()
        parts = [part for start in range(0, len(data), size) for part in splitter.feed(data[start : start + size])]
        assert [text for text, is_detail in parts if is_detail] == [b"hidden\n", b"too\n"]
        assert b"".join(text for text, is_detail in parts if not is_detail) == b"one\n\x1b[2Ktwo \x1b_other"


@pytest.mark.parametrize("options", [(), pytest.param(("--verbose", "--workers=2"), marks=pytest.mark.long)])
def test_details_reach_the_log_and_only_a_verbose_screen(stack, tmp_path, options):
    words = ["train", str(recipe(tmp_path, steps=3, workers=1)), "--set=batch.global=4000", "--set=batch.size=1000"]
    ended = run_cli([*words, "--set=data.seq_len=4", "--set=run.steps=1", *options], cwd=tmp_path)
    assert ended.code == 0, ended.stderr
    log = (tmp_path / "run/output.log").read_text()
    for detail in ("Step 1 ran with:\n  Device: CPU", "The run folder is run."):
        assert detail in log
        assert (detail in ended.stdout) == bool(options)
    for line in (r"^step 1/1  loss ", r"^step 1  validation loss ", r"so a step repeats some", r"^Finished 1 step in "):
        assert re.search(line, ended.stdout, re.MULTILINE), ended.stdout
        assert re.search(line, log, re.MULTILINE)
    assert "\x1b" not in log + ended.stdout


@pytest.mark.long
def test_an_invited_finetune_is_brief_on_both_machines_and_its_commands_work(stack, tmp_path):
    home, away = tmp_path / "owner", tmp_path / "lender"
    away.mkdir()
    tiny_chat_model(home / "base", hidden_size=128, intermediate_size=256)
    write_chats(home / "chats.jsonl", 200)
    points = failpoints.Failpoints(tmp_path / "points")
    points.slow_down()  # The run must not end before the lender has trained.
    points.arm("step.begin", 1)
    lender_points = failpoints.Failpoints(tmp_path / "lender points")
    lender_points.arm("worker.loaded")
    words = ["train", "finetune", "--model=base", "--data=chats.jsonl", "--invite", "--share-data", "--share-model"]
    owner = Terminal(stack, home, *words, "--listen=127.0.0.1:0", env={failpoints.VARIABLE: str(points.folder)})
    invitation = owner.expect(r"join (tk1://\S+)\n")[1]
    variables = {"XDG_CACHE_HOME": str(away / "cache"), failpoints.VARIABLE: str(lender_points.folder)}
    lender = Terminal(stack, away, "join", invitation, env=variables)

    def reach(host_points, name):
        until(
            lambda: owner.has_exited() | lender.has_exited() or host_points.waiting_pid(name),
            deadline_s=DEADLINE_S,
            what=name,
        )
        assert host_points.waiting_pid(name), owner.screen() + lender.screen()

    reach(points, "step.begin")
    reach(lender_points, "worker.loaded")
    lender_points.release("worker.loaded")
    points.arm("step.begin", 34)
    points.release("step.begin")
    reach(points, "step.begin")
    owner.expect(r"Step 34 of \d+ .* left +loss [\d.]+ -> [\d.]+\n  validation loss [\d.]+\n  owner \d+%, lender \d+%")
    points.slow.unlink()
    points.release("step.begin")
    until(lambda: owner.has_exited() & lender.has_exited(), deadline_s=DEADLINE_S, what="the end")

    for terminal, folder in ((owner, home), (lender, away)):
        screen = terminal.screen()
        assert terminal.command.process.poll() == 0, screen
        assert len(screen.split()) <= MAX_WORDS, screen
        assert not CODEC.search(screen.partition("Question:")[0]), screen  # An untrained model may answer anything.
        assert re.search(r"(?s)Finished \d+ steps.*\nThe validation loss (fell|stayed)", screen), screen
        assert "Step 3" not in screen, "the last screen replaces the bar"
        (root,) = folder.glob("runs/*/")
        run = RunFolder(root)
        assert f"  Question: {Answers.read(run.answers).rows[0].prompt}\n  Before: " in screen
        assert "\n  After: " in screen
        log = run.output.read_text()
        # The line on speed always names the quality. Whether a speed was measured in so few steps depends on the CPU.
        assert all(each in log for each in ("task:     sft", "ran with:", "Compression ", "Quality: ", "tokens/s")), log
        assert invitation.rpartition("/")[2] not in log
        assert "trainingkit stop" not in run.report.read_text()

    assert 0 < int(re.search(r"This machine did (\d+)% of the work in \d+ steps", lender.screen())[1]) < 100
    assert "export" not in lender.screen()
    assert "This machine did" not in owner.screen()
    run_printed(owner.screen(), "export", home)
    assert (home / "my-model/config.json").is_file()
    run_printed(owner.screen(), "chat", home, "Hello", "--max-new-tokens=2")
    assert (home / re.search(r"Page: (\S+)", owner.screen())[1]).is_file()
    clean = Terminal(stack, away, *shlex.split(re.search(r"trainingkit (clean .*)", lender.screen())[1]), env=variables)
    until(clean.has_exited, deadline_s=DEADLINE_S, what="the end of `clean`")
    assert clean.command.process.poll() == 0, clean.screen()
    assert not list(away.glob("runs/*/"))


@pytest.mark.long
def test_warnings_about_the_data_stay_on_the_screen(stack, tmp_path):
    tiny_chat_model(tmp_path / "base")
    write_chats(tmp_path / "chats.jsonl")
    words = ["train", "finetune", "--model=base", "--data=chats.jsonl", "--set=run.steps=1", "--set=eval.answers=0"]
    ended = run_cli([*words, "--set=lora.rank=0", "--set=optimizer.lr=0.05", "--set=data.max_rows=20"], cwd=tmp_path)
    assert ended.code == 0, ended.stderr
    assert "at most the first 20 rows" in ended.stdout
    assert "A rate this high usually damages pretrained weights" in ended.stdout
    assert "task:" not in ended.stdout


@pytest.mark.long
def test_the_command_printed_after_a_failure_completes_the_run(stack, tmp_path):
    path = recipe(tmp_path, pause_s=0.1, steps=8, every=2)
    failed = run_cli(["train", str(path)], cwd=tmp_path, faults=[Fault(rank=1, step=7, kind="kill")])
    assert failed.code == 1 and "Rank 1 died" in failed.stderr
    assert re.search(r"trainingkit resume .*", failed.stderr)[0] in run_cli(["status", "run"], cwd=tmp_path).stdout
    finished = run_printed(failed.stderr, "resume", tmp_path)
    assert max(losses(tmp_path / "run")) == 8
    assert "loss" in run_printed(finished, "eval", tmp_path)


@pytest.mark.long
def test_status_offers_leave_to_a_lender_and_keeps_listing_it_for_the_owner(stack, tmp_path):
    hosts = Hosts(tmp_path, stack)
    hosts.start(0, "train", "job.toml", "--invite", "--listen", "127.0.0.1:0", *settings(*ENDLESS))
    hosts.start(1, "join", hosts.expect(0, r"join (tk1://\S+)\s")[1], "--allow-code")
    hosts.expect(1, r"(?s)(\nstep \d+/.*){3}")

    def status(host):
        return run_cli(["status", "runs/job"], cwd=tmp_path / f"h{host}").stdout

    assert re.findall(r"trainingkit (\w+)", status(0)) == ["stop"]
    shown = status(1)
    assert re.findall(r"trainingkit (\w+)", shown) == ["leave", "stop"]
    assert "uses:" not in shown
    run_printed(shown, "leave", tmp_path / "h1")
    hosts.finish(75, 1)
    pattern = r"(?s)It is at step \d+ of 100000, with about .* left\..* left after step \d+\..* missing +0%"
    until(lambda: re.search(pattern, status(0)), deadline_s=START_S, what="the missing host", every_s=0.5)


@pytest.mark.long
def test_a_trainer_script_ends_with_the_same_summary(stack, tmp_path):
    (tmp_path / "plain.py").write_text(TRAINER_SCRIPT)
    ended = run_cli(["train", "plain.py"], cwd=tmp_path, deadline_s=2 * DEADLINE_S)
    assert ended.code == 0, ended.stderr
    summary = re.search(r"Finished 4 steps in .*\nThe training loss fell from .*", ended.stdout)
    assert summary, ended.stdout
    assert "is not used" not in ended.stdout
    (root,) = tmp_path.glob("runs/*/")
    shown = run_cli(["status", str(root)], cwd=tmp_path).stdout
    assert all(line in shown for line in summary[0].splitlines())
    assert "trainingkit export" not in shown + RunFolder(root).report.read_text()


@pytest.mark.long
def test_launch_keeps_details_out_of_the_scripts_output(stack, tmp_path):
    hosts = Hosts(tmp_path, stack)
    (tmp_path / "h0").mkdir()
    (tmp_path / "h0/ddp.py").write_text(DDP_SCRIPT)
    hosts.start(0, "launch", "--hosts", "2", "--invite", "--listen", "127.0.0.1:0", "ddp.py")
    hosts.start(1, "join", hosts.expect(0, r"join (tk1://\S+)\s")[1], "--allow-code")
    hosts.finish(0, 0, 1)
    for host in (0, 1):
        screen = hosts.commands[host].stdout()
        assert re.search(r"(?s)The script's own line\..*\[trainingkit\] Finished 8 steps", screen), screen
        assert "Compression" not in screen and not CODEC.search(screen), screen
        (log,) = tmp_path.glob(f"h{host}/runs/*/output.log")
        assert "After 8 steps on this host:" in log.read_text()
    assert "so a step has 2 times the samples" in hosts.commands[0].stdout()
    assert "Finished 8 steps" in run_cli(["status", str(log.parent)], cwd=tmp_path).stdout
