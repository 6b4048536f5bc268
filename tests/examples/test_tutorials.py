"""Run the commands and programs of the README and the tutorials as written, offline and with a tiny model.

The output that a page shows must be on the real screen, apart from numbers, names and generated text.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from ranks import until
from ranks.cli import run_cli, start_cli
from support.ports import reserve_port
from support.pretrained import tiny_chat_model, write_chats
from support.tutorials import Step, read_blocks, read_steps
from trainingkit.core.logging import VERBOSE_VARIABLE
from trainingkit.core.units import parse_bytes

ROOT = Path(__file__).parents[2]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROGRAMS = {"python": (sys.executable,), "torchrun": (sys.executable, "-m", "torch.distributed.run")}
DEADLINE_S = 280
FURTHER_STEPS = 10
OWN_FOLDER = "/proc/self/cwd"
"""A path below it leads to each process's own folder, so a joining host cannot read the first one's file."""
ENDLESS = ("--set", "run.steps=100000")
"""A short run would finish before the joiner arrives."""
EQUAL_SHARES = ("--set", "balance=[1]", "--set", "snapshot.every=20")
"""With adaptive shares, the timing of so small a model may make the joiner a spare. `status` takes fixed shares from
the other host's records, which arrive with a snapshot."""


def read_code_blocks(page, language, section=None):
    return [block for _, block in read_blocks(page, language, section)]


def read_commands(page, section=None):
    return [step.words for step in read_steps(page, section) if step.words]


def cache_of(folder):
    return folder.with_suffix(".cache")


@contextlib.contextmanager
def start_command(words, folder):
    program = {} if words[0] == "trainingkit" else {"command": PROGRAMS[words[0]]}
    environment = {"OMP_NUM_THREADS": "1"}
    if cache_of(folder).is_dir():
        # The cache lists a machine's runs, and a command without RUN must find only this host's.
        environment["XDG_CACHE_HOME"] = str(cache_of(folder))
    process = start_cli(words[1:], cwd=folder, env=environment, **program)
    try:
        yield process
    finally:
        process.kill()


def wait_for_success(process):
    end = process.wait(DEADLINE_S)
    assert end.code == 0, end.stdout + end.stderr
    return end.stdout


def run(words, folder):
    with start_command(words, folder) as process:
        return wait_for_success(process)


def follow(step, folder, *extra, **placeholders):
    """Run a step to its end, check the output that the page shows for it, and return the real one."""
    with start_command([*fill_placeholders(step.words, **placeholders), *extra], folder) as process:
        wait_for_success(process)
        check_screen(step, process)
        return process.stdout()


def check_screen(step, process):
    """Check what a command has printed so far. Its notes on stderr come first, as they do in these commands."""
    step.check(f"{process.stderr()}\n{process.stdout()}")


def listen_on_loopback():
    return "--listen", f"127.0.0.1:{reserve_port()}"


def wait_for_invitation(process):
    return wait_for_output(process, r"trainingkit join (\S+)\s")


def wait_for_output(process, pattern):
    """Wait until a running command prints the pattern, and return its group."""
    until(
        lambda: re.search(pattern, process.stdout()) or process.process.poll() is not None,
        deadline_s=DEADLINE_S,
        what=pattern,
    )
    match = re.search(pattern, process.stdout())
    assert match, process.stderr()
    return match[1]


def fill_placeholders(words, **placeholders):
    return [placeholders.get(word, word) for word in words]


def with_private_data(words):
    return fill_placeholders(words, **{"chats.jsonl": f"{OWN_FOLDER}/chats.jsonl"})


@contextlib.contextmanager
def train_together(train, join, machines):
    """Start an endless run on two hosts, and check their first screens. Yield both processes and the run folder."""
    words = [*with_private_data(train.words), *listen_on_loopback(), *ENDLESS, *EQUAL_SHARES]
    with start_command(words, machines[0]) as owner:
        invitation = wait_for_invitation(owner)
        with start_command(fill_placeholders(join.words, INVITE=invitation), machines[1]) as joiner:
            wait_for_output(joiner, r"step (\d+)/")
            check_screen(train, owner)
            check_screen(join, joiner)
            yield [owner, joiner], wait_for_output(joiner, r"trainingkit watch (\S+)\s")


def finish_together(resume, folder, machines):
    """Resume a stopped run on both hosts for a few more steps, and return the first one's finished process."""
    last = json.loads(run(["trainingkit", "status", folder, "--json"], machines[0]))[0]["step"] + FURTHER_STEPS
    # With --hosts, the first host cannot finish before the second one is back.
    with start_command(
        [*resume, "--hosts", "2", "--invite", "--share-data", "--steps", str(last)], machines[0]
    ) as owner:
        run(["trainingkit", "join", wait_for_invitation(owner)], machines[1])
        wait_for_success(owner)
        return owner


def check_exit_codes(processes, code):
    assert [process.wait(DEADLINE_S).code for process in processes] == [code] * len(processes)


@pytest.fixture(autouse=True)
def default_screen(monkeypatch):
    monkeypatch.delenv(VERBOSE_VARIABLE, raising=False)


@pytest.fixture
def machines(tmp_path):
    """Return two project folders. Each has a tiny model under the Hub model's name, which prevents a download."""
    folders = [tmp_path / "first", tmp_path / "second"]
    for folder in folders:
        tiny_chat_model(folder / MODEL)
        cache_of(folder).mkdir()
        (folder / "examples").symlink_to(ROOT / "examples")
    return folders


def make_train(*variables):
    """Return the command that `make train` runs after its set-up."""
    make = ["make", "--dry-run", "--no-print-directory", "--old-file=.venv/.runtime", "train", *variables]
    environment = {"PATH": os.environ["PATH"]}  # An enclosing make passes on its own ARGS.
    words = shlex.split(subprocess.check_output(make, cwd=ROOT, env=environment, text=True))
    return [Path(words[0]).name, *words[1:]]


@pytest.mark.parametrize("arguments", ["--workers 2", "my.toml --dry-run", "--set lora.targets=a,b finetune"])
def test_make_train_passes_its_arguments_unchanged(arguments):
    assert make_train(f"ARGS={arguments}") == ["trainingkit", "train", *arguments.split()]


def test_the_quick_start_ends_with_a_sample_the_savings_and_a_next_command(tmp_path, monkeypatch):
    monkeypatch.setenv(VERBOSE_VARIABLE, "1")  # The savings are a detail.
    assert ["make", "train"] in read_commands("README.md")
    shown = run([*make_train(), "--set", "run.steps=2", "--set", "eval.samples=2"], tmp_path)
    summary = r"Finished 2 steps .*\nThe validation loss .*\n"
    ending = re.search(rf"trained model:\n(?:  \| .*\n)+Compression saved (.+?): .*\n{summary}Next: (.+)\n", shown)
    assert ending, shown
    run(shlex.split(ending[2]), tmp_path)
    # Two ranks send each other the whole model's gradients in each step, in 4.25 bits instead of 32.
    fp32_bytes = (tmp_path / "my-model/model.safetensors").stat().st_size
    assert parse_bytes(ending[1], field="saved") == pytest.approx(2 * fp32_bytes * (1 - 4.25 / 32), rel=0.01)


@pytest.mark.long
def test_readme_fine_tuning_commands_work(machines):
    make_data, train, join, end, *others = read_steps("README.md", "A run between two homes")
    typed = {step.words[1]: step.words for step in others}
    follow(make_data, machines[0])
    with train_together(train, join, machines) as ((owner, joiner), folder):
        typed = {command: fill_placeholders(words, RUN=folder) for command, words in typed.items()}
        run(typed["leave"], machines[1])
        check_exit_codes([joiner], 75)
        assert re.search(rf"(?m)^{folder} +training ", run(typed["status"], machines[0]))
        run(typed["stop"], machines[0])
        check_exit_codes([owner], 75)
    assert re.search(rf"(?m)^{folder} +stopped ", run(typed["status"], machines[0]))
    check_screen(end, finish_together(typed["resume"], folder, machines))
    with start_command([*typed["watch"], "--port", "0"], machines[1]) as watch:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(wait_for_output(watch, r"(http://127\.0\.0\.1:\S+) "), timeout=DEADLINE_S) as page:
            assert Path(folder).name in page.read().decode()
    run([*typed["chat"], "--max-new-tokens", "4"], machines[1])
    run(typed["export"], machines[1])
    assert json.loads((machines[1] / "my-model/config.json").read_text())["model_type"] == "llama"


@pytest.mark.long
def test_first_fine_tune_shows_the_real_output(machines):
    make_data, look, train, end, chat, export = read_steps("docs/tutorials/first-finetune.md")
    machine = machines[0]
    follow(make_data, machine)
    look.check(subprocess.check_output(look.words, cwd=machine, text=True))
    screen = follow(train, machine)
    end.check(screen)
    folder = re.search(r"trainingkit watch (\S+)", screen)[1]
    follow(chat, machine, "--max-new-tokens", "4", RUN=folder)
    follow(export, machine, RUN=folder)
    assert json.loads((machine / "my-model/config.json").read_text())["model_type"] == "llama"


@pytest.mark.long
def test_two_machine_tutorial_shows_the_real_output(machines):
    train, join, status, stop, resume, end = read_steps("docs/tutorials/two-machines.md")
    run(["python", "examples/make_chats.py", "chats.jsonl"], machines[0])
    with train_together(train, join, machines) as (processes, folder):
        words = fill_placeholders(status.words, RUN=folder)
        until(lambda: re.search(r"member +\d+%", run(words, machines[0])), deadline_s=DEADLINE_S, what="shares")
        follow(status, machines[0], RUN=folder)
        follow(stop, machines[0])
        check_exit_codes(processes, 75)
    with start_command(resume.words, machines[0]) as owner, start_command(resume.words, machines[1]) as joiner:
        wait_for_output(owner, r"has (joined)")
        wait_for_output(joiner, r"step (\d+)/")
        check_screen(resume, owner)
        run(stop.words, machines[1])
        check_exit_codes([owner, joiner], 75)
    check_screen(end, finish_together(resume.words, folder, machines))
    run(["trainingkit", "export", folder, "my-model", "--merge"], machines[1])
    assert "\nmy-model:\n" in run(["python", "examples/ask.py", "Spoons?", MODEL, "my-model"], machines[1])


@pytest.mark.long
def test_lending_tutorial_shows_the_real_output(machines):
    look, join, status, leave, resume, clean = read_steps("docs/tutorials/lend.md")
    owner, lender = machines
    tiny_chat_model(owner / "tiny")
    write_chats(owner / "chats.jsonl", 40)
    inputs = ["--model", f"{OWN_FOLDER}/tiny", "--data", f"{OWN_FOLDER}/chats.jsonl", "--share-data", "--share-model"]
    train = ["trainingkit", "train", "finetune", *inputs, "--invite", "--output_dir", "runs/shop", *ENDLESS]
    with start_command([*train, *listen_on_loopback(), *EQUAL_SHARES], owner) as training:
        invitation = wait_for_invitation(training)
        until(
            lambda: "not known" not in run(fill_placeholders(look.words, INVITE=invitation), lender),
            deadline_s=DEADLINE_S,
            what="a forecast",
        )
        follow(look, lender, INVITE=invitation)
        with start_command(fill_placeholders(join.words, INVITE=invitation), lender) as joiner:
            wait_for_output(joiner, r"step (\d+)/")
            check_screen(join, joiner)
            until(lambda: "of the work" in run(status.words, lender), deadline_s=DEADLINE_S, what="a share")
            follow(status, lender)
            follow(leave, lender)
            assert joiner.wait(DEADLINE_S).code == 75
        with start_command(resume.words, lender) as joiner:
            wait_for_output(joiner, r"step (\d+)/")
            check_screen(resume, joiner)
            run(["trainingkit", "stop"], owner)
            check_exit_codes([training, joiner], 75)
    (downloaded,) = cache_of(lender).rglob("chats.jsonl")
    follow(clean, lender)
    assert not (lender / "runs/shop").exists() and not downloaded.exists()


@pytest.mark.long
def test_trl_tutorial_shows_the_real_output(machines):
    make_data, alone, invite, look, join, _, _ = read_steps("docs/tutorials/trl.md")
    first, second = machines
    shutil.copy(ROOT / "examples/trl/make_data.py", first)
    (first / "sft.py").write_text((ROOT / "examples/trl/sft.py").read_text().replace(MODEL, str(first / MODEL)))
    follow(make_data, first)
    with start_command(alone.words, first) as process:
        wait_for_success(process)
        alone.check(process.stdout())
    assert (first / "sft-adapter/adapter_model.safetensors").is_file()
    with start_command([*invite.words[:3], *listen_on_loopback(), *invite.words[3:-1], "100000"], first) as training:
        invitation = wait_for_invitation(training)
        wait_for_output(training, r"'(loss)'")
        check_screen(invite, training)
        follow(look, second, INVITE=invitation)
        with start_command(fill_placeholders(join.words, INVITE=invitation), second) as joiner:
            wait_for_output(joiner, r"'(loss)'")
            check_screen(join, joiner)
            run(["trainingkit", "stop"], first)
            check_exit_codes([training, joiner], 75)


@pytest.mark.long
def test_cluster_tutorial_shows_the_real_output(tmp_path):
    make_corpus, start, stop, start_again, plan = read_steps("docs/tutorials/cluster.md")
    *words, redirect, corpus = make_corpus.words
    assert redirect == ">"
    (tmp_path / corpus).write_bytes(subprocess.check_output([sys.executable, *words[1:]]))
    for step in (start, start_again):
        with start_command(step.words, tmp_path) as training:
            wait_for_output(training, r"step (\d+)/")
            follow(stop, tmp_path)
            assert training.wait(DEADLINE_S).code == 75
            check_screen(step, training)
    follow(plan, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("page", ["is-it-for-me", "install"])
def test_pages_without_training_show_the_real_output(page, tmp_path):
    (step,) = (step for step in read_steps(f"docs/tutorials/{page}.md") if step.shown)
    follow(step, tmp_path)


def test_shown_output_may_differ_only_in_numbers_names_and_generated_text():
    step = Step([], ["desktop took 20 min.", "...", "  After:  Ahoy!", "Saved in ~/runs ..."])
    step.check("gaming-pc took 1 h 05 min.\nA detail.\n  After: Hello\nSaved in /tmp/x at step 3")
    for screen in (
        "desktop needed 20 min.\nAfter: Ahoy!\nSaved in ~/runs",
        "After: Ahoy!\ndesktop took 20 min.\nSaved in ~/runs",
        "desktop took 20 min.\nAfter: Ahoy!",
    ):
        with pytest.raises(AssertionError, match="No line is like"):
            step.check(screen)


@pytest.mark.long
def test_script_tutorial_runs_as_written(tmp_path):
    page, section = "docs/guides/own-loop.md", "Compress a DDP script"
    (tmp_path / "train.py").write_text(read_code_blocks(page, "python", section)[0])
    ends = [re.search(r"loss (\S+), sent (\d+) bytes", run(words, tmp_path)) for words in read_commands(page, section)]
    bf16, int4, local_steps = (int(end[2]) for end in ends)
    assert bf16 > 2 * int4 > 4 * local_steps > 0
    assert all(float(end[1]) < 0.5 for end in ends)


@pytest.mark.long
def test_extension_guide_runs_as_written(tmp_path):
    page = "docs/design/extending.md"
    model, schedule = read_code_blocks(page, "python")
    (tmp_path / "regression.py").write_text(model)
    (tmp_path / "regression.toml").write_text(read_code_blocks(page, "toml")[0])
    trained, _ = (run(words, tmp_path) for words in read_commands(page))
    first, *_, last = map(float, re.findall(r"validation loss ([\d.]+)", trained))
    assert last < first / 5
    use = "print([SCHEDULES.get('polynomial')(warmup_steps=2).factor(update, 4) for update in range(4)])"
    (tmp_path / "polynomial.py").write_text(schedule + use)
    assert run(["python", "polynomial.py"], tmp_path) == "[0.5, 1.0, 1.0, 0.25]\n"


@pytest.mark.long
def test_a_copied_run_resumes_elsewhere_with_its_data_at_a_new_path(tmp_path: Path) -> None:
    home = tmp_path / "home"
    home.mkdir()
    (home / "book.txt").write_text("".join(f"Line {number} of the book.\n" for number in range(4000)))
    options = ["--data", "book.txt", "--steps", "2", "--workers", "1", "--output_dir", "run"]
    first = run_cli(["train", "quickstart", *options], cwd=home)
    assert first.code == 0, first.stderr
    away = home.rename(tmp_path / "away")
    (away / "book.txt").rename(away / "copy.txt")
    resumed = run_cli(["resume", "run", "--alone", "--set", "data.path=copy.txt", "--steps", "3"], cwd=away)
    assert resumed.code == 0, resumed.stderr
    assert "Continuing after step 2" in resumed.stdout
    assert "step 3/3" in resumed.stdout
