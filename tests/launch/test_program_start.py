"""`trainingkit train` starts a script, a module or an installed command as Python does."""

import os
import re
import sys

import pytest

from ranks.cli import run_cli
from support.elastic_runs import DEADLINE_S

REPORT = "import sys\nprint('SEEN', __name__, __package__ or None, sys.argv[1:], sys.path)\nsys.exit(0)"
FILES = {
    "pack/__init__.py": "",
    "pack/__main__.py": REPORT,
    "pack/start.py": REPORT,
    "tool.py": "import sys\ndef main():\n print('SEEN', sys.argv)\n return 7",
    "tool-1.dist-info/METADATA": "Name: tool\nVersion: 1",
    "tool-1.dist-info/entry_points.txt": "[console_scripts]\nmy-tool = tool:main",
    "labels.py": "print('SEEN', list(set('abcdefghijklmnop')))\nraise SystemExit(0)",
}


@pytest.fixture
def folder(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def seen(folder, words, *, code=0, **options):
    ended = run_cli(words.split(), cwd=folder, deadline_s=DEADLINE_S, **options)
    assert ended.code == code, ended.stdout + ended.stderr
    return re.search("SEEN.*", ended.stdout)[0]


@pytest.mark.long_variants
@pytest.mark.parametrize("program", ["-m pack.start", "-m pack", "pack/start.py"])
def test_program_gets_the_arguments_and_import_path_of_python(folder, program):
    plain = seen(folder, f"{program} default --lr 1", command=(sys.executable,))

    assert seen(folder, f"train {program} -- default --lr 1") == plain


def test_installed_command_gets_its_arguments_and_keeps_its_exit_code(folder):
    assert seen(folder, "train my-tool fit -- -m 1", code=7) == "SEEN ['my-tool', 'fit', '-m', '1']"


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("-m pack.absent", "no such module"),
        ("-m deepspeed a.py", "Remove `deepspeed`"),
        ("trl sft --config a", "after `--`"),
    ],
)
def test_program_that_cannot_start_gets_advice(folder, words, message):
    ended = run_cli(["train", *words.split()], cwd=folder)

    assert ended.code == 2 and message in ended.stderr


@pytest.mark.long
def test_sets_keep_their_order_in_a_resume(folder):
    first = seen(folder, "train labels.py --set run.folder=run", env={"PYTHONHASHSEED": "5"}, fresh=True)

    assert seen(folder, "resume run", env={"PYTHONHASHSEED": "random"}, fresh=True) == first


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--invite --listen 127.0.0.1:0"])
def test_worker_has_a_fixed_hash_seed_and_does_not_import_from_the_working_folder(folder, options):
    plain = seen(folder, "labels.py", command=(sys.executable,), env={"PYTHONHASHSEED": "0"}, fresh=True)
    (folder / "pack/numpy.py").write_text("raise SystemExit('imported')")
    env = {"PYTHONHASHSEED": "random", "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    command = (sys.executable, "-P", "-m", "trainingkit")

    assert seen(folder / "pack", f"train ../labels.py {options}", command=command, env=env, fresh=True) == plain
