"""Run the commands and programs of the README and the tutorials as written, offline and with a tiny model."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from ranks import until
from ranks.cli import start_cli
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.core.units import parse_bytes

ROOT = Path(__file__).parents[2]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROGRAMS = {"python": (sys.executable,), "torchrun": (sys.executable, "-m", "torch.distributed.run")}
DEADLINE_S = 280


def read_code_blocks(page, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", (ROOT / page).read_text(encoding="utf-8"))


def read_commands(page):
    lines = "".join(read_code_blocks(page, "bash")).replace("\\\n", " ").splitlines()
    return [words for line in lines if (words := shlex.split(line, comments=True))]


@contextlib.contextmanager
def start_command(words, folder):
    program = {} if words[0] == "trainingkit" else {"command": PROGRAMS[words[0]]}
    process = start_cli(words[1:], cwd=folder, env={"OMP_NUM_THREADS": "1"}, **program)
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


def train_together_and_stop(first, join, machines):
    """Train on two hosts, stop the run, and return the joiner's run folder.

    The run has very many steps, because a short one would finish before the joiner arrives.
    """
    with start_command([*first, "--listen", "127.0.0.1:0", "--set", "run.steps=100000"], machines[0]) as process:
        with start_command(
            fill_placeholders(join, INVITE=wait_for_output(process, r"trainingkit join (\S+)\s")), machines[1]
        ) as joiner:
            folder = wait_for_output(joiner, r"trainingkit watch (\S+)\s")
            wait_for_output(joiner, r"step (\d+)/")
            run(["trainingkit", "stop", folder], machines[1])
            assert [each.wait(DEADLINE_S).code for each in (process, joiner)] == [75, 75]
        return folder


@pytest.fixture
def machines(tmp_path):
    """Return two project folders. Each has a tiny model under the Hub model's name, which prevents a download."""
    folders = [tmp_path / "first", tmp_path / "second"]
    for folder in folders:
        tiny_chat_model(folder / MODEL)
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


def test_the_quick_start_ends_with_a_sample_the_savings_and_a_next_command(tmp_path):
    assert ["make", "train"] in read_commands("README.md")
    shown = run([*make_train(), "--set", "run.steps=2", "--set", "eval.samples=2"], tmp_path)
    ending = re.search(r"trained model:\n(?:  \| .*\n)+Compression saved (.+?): .*\nNext: (.+)\n", shown)
    assert ending, shown
    run(shlex.split(ending[2]), tmp_path)
    # Two ranks send each other the whole model's gradients in each step, in 4.25 bits instead of 32.
    fp32_bytes = (tmp_path / "my-model/model.safetensors").stat().st_size
    assert parse_bytes(ending[1], field="saved") == pytest.approx(2 * fp32_bytes * (1 - 4.25 / 32), rel=0.01)


@pytest.mark.long
def test_readme_fine_tuning_commands_work(machines):
    typed = {words[1]: words for words in reversed(read_commands("README.md")) if words[0] == "trainingkit"}
    write_chats(machines[0] / "chats.jsonl", 9)
    folder = train_together_and_stop(typed["train"], typed["join"], machines)
    assert re.search(rf"(?m)^{folder} +stopped ", run(typed["status"], machines[1]))
    with start_command([*fill_placeholders(typed["watch"], RUN=folder), "--port", "0"], machines[1]) as watch:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(wait_for_output(watch, r"(http://127\.0\.0\.1:\S+) "), timeout=DEADLINE_S) as page:
            assert Path(folder).name in page.read().decode()
    run(fill_placeholders(typed["export"], RUN=folder), machines[1])
    assert json.loads((machines[1] / "my-model/config.json").read_text())["model_type"] == "llama"


@pytest.mark.slow
def test_two_machine_tutorial_runs_as_written(machines):
    make_data, dry_run, train, join, resume, export, ask = read_commands("docs/tutorials/two-machines.md")
    run(make_data, machines[0])
    assert re.search(r"sample: .*\[\[Ahoy!", run(dry_run, machines[0]))
    folder = train_together_and_stop(train, join, machines)
    last = json.loads(run(["trainingkit", "status", folder, "--json"], machines[1]))[0]["step"] + 10
    shown = run([*resume, "--listen", "127.0.0.1:0", "--set", f"run.steps={last}"], machines[1])
    assert f"step {last}/{last}" in shown and "  | Do you sell spoons?" in shown
    run(export, machines[1])
    assert "\nmy-model:\n" in run(ask, machines[1])


@pytest.mark.long
def test_script_tutorial_runs_as_written(tmp_path):
    page = "docs/tutorials/script.md"
    (tmp_path / "train.py").write_text(read_code_blocks(page, "python")[0])
    ends = [re.search(r"loss (\S+), sent (\d+) bytes", run(words, tmp_path)) for words in read_commands(page)]
    bf16, int4, local_steps = (int(end[2]) for end in ends)
    assert bf16 > 2 * int4 > 4 * local_steps > 0
    assert all(float(end[1]) < 0.5 for end in ends)


@pytest.mark.long
def test_extension_guide_runs_as_written(tmp_path):
    page = "docs/guides/extending.md"
    model, schedule = read_code_blocks(page, "python")
    (tmp_path / "regression.py").write_text(model)
    (tmp_path / "regression.toml").write_text(read_code_blocks(page, "toml")[0])
    trained, _ = (run(words, tmp_path) for words in read_commands(page))
    first, *_, last = map(float, re.findall(r"validation loss (\S+)", trained))
    assert last < first / 5
    use = "print([SCHEDULES.get('polynomial')(warmup_steps=2).factor(update, 4) for update in range(4)])"
    (tmp_path / "polynomial.py").write_text(schedule + use)
    assert run(["python", "polynomial.py"], tmp_path) == "[0.5, 1.0, 1.0, 0.25]\n"
