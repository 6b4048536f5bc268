"""Help, shell completion, `--version` and `--dry-run`."""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
import textwrap
import tomllib
from pathlib import Path

import pytest
from cli_inside import Command
from cli_runs import TINY
from cyclopts import App
from rich.console import Console

import trainingkit
from support.system import require_program
from trainingkit.cli import make_app
from trainingkit.config.recipe import load_recipe


def commands(app: App, words: list[str]) -> list[list[str]]:
    """List the words that invoke a command and each of its subcommands."""
    found = [words]
    for name in app:
        if not name.startswith("-"):
            found += commands(app[name], [*words, name])
    return found


COMMANDS = commands(make_app(), [])
HEAVY = {"torch", "transformers", "plotly", "numpy", "jinja2"}
MAX_CALLS = 600_000
"""The function calls, imports included, that fit in 0.7 s on the reference machine."""
MAX_BENCH_CALLS = 750_000
"""The help of a benchmark also imports its module."""
COUNTED = """
import sys
from support.work import count_calls

def show_help():
    from trainingkit.cli import main
    try:
        main(sys.argv[1:])
    except SystemExit as ended:
        assert not ended.code

print(count_calls(show_help)[1], *sys.modules, file=sys.stderr)
"""


def format_test_id(words: list[str]) -> str:
    return " ".join(words) or "root"


@pytest.mark.parametrize("words", COMMANDS, ids=format_test_id)
def test_help_has_an_example(command: Command, words: list[str]) -> None:
    shown = command(*words, "--help").stdout
    assert f"trainingkit {' '.join(words)}".strip() in shown
    assert ("Example" in shown) == bool(words)
    assert ("Start with: trainingkit train" in shown) == (not words)
    assert not re.search(r"\b(STR|INT|FLOAT)\b|default: False", shown)


@pytest.mark.parametrize("width", [60, 100, 160])
@pytest.mark.parametrize("words", [["train"], ["bench", "network"]], ids=format_test_id)
def test_help_reflows_prose_and_keeps_each_example_on_one_line(words: list[str], width: int) -> None:
    def render_help_paragraphs(columns: int) -> list[str]:
        output = io.StringIO()
        make_app().help_print(words, console=Console(file=output, width=columns, color_system=None))
        return output.getvalue().partition("╭")[0].strip().split("\n\n")

    for shown, whole in zip(render_help_paragraphs(width), render_help_paragraphs(2000), strict=True):
        is_example = whole.startswith("Example")
        expected = whole.splitlines() if is_example else textwrap.wrap(whole, width, break_on_hyphens=False)
        assert [line.rstrip() for line in shown.splitlines()] == expected


def test_help_names_the_values_of_options(command: Command) -> None:
    shown = command("train", "--help").stdout
    for option in ("--public HOST:PORT", "--hosts N|MIN:MAX", "--set KEY=VALUE", "--model MODEL"):
        assert option in shown


@pytest.mark.always  # One top-level import in any command's module slows every command.
@pytest.mark.parametrize(
    "words",
    [pytest.param(words, marks=[] if words in ([], ["train"]) else pytest.mark.slow) for words in COMMANDS],
    ids=format_test_id,
)
def test_help_stays_within_a_call_budget_and_avoids_heavy_imports(words: list[str]) -> None:
    argv = [sys.executable, "-c", COUNTED, *words, "--help"]
    ended = subprocess.run(argv, cwd=Path(__file__).parents[1], check=True, capture_output=True, text=True)
    calls, *modules = ended.stderr.split()
    assert not HEAVY & set(modules)
    assert int(calls) < (MAX_BENCH_CALLS if words[:1] == ["bench"] else MAX_CALLS)


def test_commands_are_grouped_by_purpose(command: Command) -> None:
    shown = command("--help").stdout
    panels = {title: re.findall(r"(?m)^│ (\w+)", body) for title, body in re.findall(r"(?s)╭─ (.+?) ─(.*?)╰", shown)}
    assert list(panels.items()) == [
        ("Train", ["train", "resume", "status", "watch", "stop", "recover", "data"]),
        ("Use the result", ["chat", "eval", "export", "report"]),
        ("Connect machines", ["join", "leave", "clean", "relay", "launch", "doctor"]),
        ("Plan and check", ["memory", "advise", "plan", "probe", "tune", "verify"]),
        ("Develop", ["netlab", "bench"]),
        ("Options", []),
    ]
    assert {words[0] for words in COMMANDS[1:]} == {name for panel in panels.values() for name in panel}
    assert "trainingkit bench gpu" in shown
    assert ["bench", "network"] in COMMANDS and ["data", "build"] in COMMANDS


def test_train_options_are_grouped_by_purpose(command: Command) -> None:
    shown = command("train", "--help").stdout
    panels = dict(re.findall(r"(?s)╭─ (.+?) ─(.*?)╰", shown))
    options = {
        "What to train": "--model",
        "Several machines": "--hosts",
        "Scripts": "--module",
        "The pretrain recipe": "--size",
        "Starting and stopping": "--detach",
        "Workers and speed": "--tune",
    }
    assert list(panels) == list(options)
    for title, option in options.items():
        assert f"│ {option} " in panels[title]
    assert "default: True" not in shown  # The recipe decides whether a run tunes.


def test_version_flag_prints_the_package_version(command: Command) -> None:
    assert command("--version").stdout.strip() == trainingkit.__version__


def test_bash_completion_script_is_valid(tmp_path: Path) -> None:
    environment = {**os.environ, "HOME": str(tmp_path), "SHELL": "/bin/bash"}
    environment.pop("XDG_DATA_HOME", None)
    program = Path(sys.executable).with_name("trainingkit")
    ended = subprocess.run(
        [program, "--install-completion", "--shell", "bash"],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    scripts = [path for path in tmp_path.rglob("*") if path.is_file() and "trainingkit" in path.read_text()]
    script = next(path for path in scripts if "complete " in path.read_text())
    checked = subprocess.run([require_program("bash"), "-n", script], check=False, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stderr
    for word in ("train", "resume", "--workers", "--dry-run"):
        assert word in script.read_text()


def test_a_dry_run_prints_the_recipe_and_starts_nothing(command: Command, tmp_path: Path) -> None:
    words = ("--workers", "3", "--set", "optimizer.lr=0.01", "--set", "step.clip_norm=0")
    ended = command("train", TINY, *words, "--dry-run")
    assert ended.code == 0, ended.stderr
    assert "Nothing was started" in ended.stdout
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "shown.toml").write_text(ended.stdout)
    table = tomllib.loads(ended.stdout)
    assert (table["workers"], table["optimizer"]["lr"]) == (3, 0.01)
    given = load_recipe(str(TINY), ["workers=3", "optimizer.lr=0.01", "step.clip_norm=0"])
    again = load_recipe("shown.toml")
    for section in ("run", "step", "batch", "eval", "snapshot", "sync", "precision", "workers", "name"):
        assert getattr(again, section) == getattr(given, section)
    for section in ("model_section", "data_section", "optimizer_section", "schedule_section"):
        assert getattr(again, section)() == getattr(given, section)()
    again_shown = command("train", "shown.toml", "--dry-run").stdout
    assert [line for line in again_shown.splitlines() if line[:1] != "#"] == [
        line for line in ended.stdout.splitlines() if line[:1] != "#"
    ]


def test_the_dry_run_accepts_more_hosts_than_train_can_start(command, tmp_path):
    (tmp_path / "text.txt").write_text("one two three four five\n" * 5000)
    words = ("train", "datacentre", "--hosts", "128", "--workers", "1", "--data", "text.txt")
    refused = command(*words)
    assert refused.code == 2 and "srun" in refused.stderr
    previewed = command(*words, "--dry-run")
    assert previewed.code == 0 and "over 128 workers" in previewed.stdout, previewed.stderr
