"""Workers follow a command to its trainer, and leave its helpers alone."""

import json
import os
import re
import sys
from pathlib import Path

import pytest

from ranks.cli import run_cli
from support.shared_files import write
from trainingkit.cluster.rank import ALONE
from trainingkit.integrations.scripts.sharing.script_files import find_code
from trainingkit.integrations.scripts.workers.hand_over import HandOver, HandOverError
from trainingkit.launch.workers.program import find_program

HEADER = "import json, os, subprocess, sys\n"
REPORT = (
    HEADER
    + """
with open(os.environ["REPORTS"], "a") as file:
    print(json.dumps([os.getpid(), sys.argv[1:], os.getcwd(), os.environ.get("COLOR")]), file=file)
print("reported")
"""
)
TRAINER = REPORT + "class Trainer: ...\nTrainer()\n"
DDP = """
import os, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
model(torch.ones(1)).sum().backward()
torch.optim.SGD(model.parameters(), 0.1).step()
os.write(1, f"WORLD {dist.get_world_size()} {os.environ.get('ACCELERATE_MIXED_PRECISION')} {sys.argv[1:]}\\n".encode())
dist.destroy_process_group()
"""


@pytest.fixture
def run_tool(tmp_path, monkeypatch):
    """Return a function that runs a tool in this process, and returns what its children have reported."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", ["", str(tmp_path), *sys.path])
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.delitem(sys.modules, "trainer", raising=False)  # Other tests import their folder of that name.
    monkeypatch.setenv("REPORTS", str(tmp_path / "reports"))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    write(tmp_path, {"trainer.py": TRAINER, "helper.py": REPORT, "reports": "", "sub/trainer.py": TRAINER})

    def run(code, command=("tool.py",)):
        (tmp_path / "tool.py").write_text(HEADER + code)
        HandOver(find_program(command, tmp_path), ALONE).run()
        return [json.loads(line) for line in (tmp_path / "reports").read_text().splitlines()]

    return run


@pytest.mark.parametrize(
    "code",
    [
        "subprocess.run([sys.executable, '-u', 'trainer.py', 'a b'], env=ENV, check=True)",
        "subprocess.check_call(['python', '-m', 'trainer', 'a b'], env=ENV)",
        "assert subprocess.Popen(['python', 'trainer.py', 'a b'], -1, env=ENV).wait() == 0",
        "assert subprocess.check_output(['python', 'trainer.py', 'a b'], env=ENV, text=True) == 'reported\\n'",
        "assert os.system('COLOR=red python trainer.py \"a b\"') == 0",
        "os.execvpe('python', ['python', 'trainer.py', 'a b'], ENV); raise AssertionError",
        "subprocess.run(['torchrun', '--nproc-per-node', '8', 'trainer.py', 'a b'], env=ENV, check=True)",
        "subprocess.run([sys.executable, '-m', 'torch.distributed.run', '-m', 'trainer', 'a b'], env=ENV)",
    ],
)
@pytest.mark.filterwarnings("ignore:.*found in sys.modules")
def test_trainer_runs_in_the_worker_with_its_arguments_and_variables(run_tool, tmp_path, code):
    reports = run_tool(f"ENV = os.environ | {{'COLOR': 'red'}}\n{code}\nassert 'COLOR' not in os.environ")

    assert reports == [[os.getpid(), ["a b"], str(tmp_path), "red"]]


def test_trainer_gets_its_own_folder_and_modules(run_tool, tmp_path):
    write(tmp_path, {"tool_names.py": "OWNER = 'tool'", "sub/tool_names.py": "OWNER = 'trainer'"})
    write(tmp_path, {"sub/trainer.py": TRAINER + "import tool_names; assert tool_names.OWNER == 'trainer'"})

    reports = run_tool(
        "import tool_names; subprocess.run(['python', 'trainer.py'], cwd='sub'); open('tool.py').close()"
    )

    assert reports == [[os.getpid(), [], str(tmp_path / "sub"), None]]
    assert sys.modules.pop("tool_names").OWNER == "tool"


@pytest.mark.parametrize(
    "code",
    [
        "subprocess.run([sys.executable, 'helper.py'], check=True)",
        "os.system('python trainer.py > /dev/null')",
        "subprocess.run([sys.executable, 'trainer.py']); Trainer = None",
        "subprocess.run([sys.executable, 'trainer.py'], env=os.environ | {'RANK': '5'})",
        "import torch; torch.optim.SGD([torch.ones(1)]).step(); subprocess.run([sys.executable, 'trainer.py'])",
    ],
)
def test_helper_gets_its_own_process(run_tool, code):
    [[pid, *_]] = run_tool(code)

    assert pid != os.getpid()


def test_installed_command_hands_over_to_its_own_package(run_tool, tmp_path):
    start = """
def main():
    subprocess.check_output([sys.executable, os.path.dirname(__file__) + "/sft.py", "probe"])
    subprocess.run([sys.executable, os.path.dirname(__file__) + "/sft.py", "train"])
"""
    files = {"stand_in/__init__.py": HEADER + start, "stand_in/sft.py": REPORT, "s-1.dist-info/METADATA": "Name: s"}
    write(tmp_path, files | {"s-1.dist-info/entry_points.txt": "[console_scripts]\nstand-in = stand_in:main"})

    reports = run_tool("", ["stand-in"])

    del sys.modules["stand_in"]
    assert [(pid == os.getpid(), arguments) for pid, arguments, *_ in reports] == [
        (False, ["probe"]),
        (True, ["train"]),
    ]


@pytest.mark.parametrize(("failure", "error"), [("1 / 0", ZeroDivisionError), ("sys.exit(3)", SystemExit)])
def test_failure_of_the_trainer_is_not_lost_in_the_command(run_tool, tmp_path, failure, error):
    write(tmp_path, {"trainer.py": TRAINER + failure})

    with pytest.raises(error):
        run_tool("try:\n os.system('python trainer.py')\nexcept BaseException:\n pass")


def test_variables_of_the_job_are_kept_and_late_ones_are_named(run_tool, tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("MASTER_PORT", "1")
    write(tmp_path, {"trainer.py": TRAINER + "assert os.environ['MASTER_PORT'] == '1'"})

    run_tool("os.system('MASTER_PORT=2 LD_BIND_NOW=1 torchrun --nproc-per-node 4 trainer.py')")

    shown = capfd.readouterr().out
    assert shown.count("sets LD_BIND_NOW too late") == 1 and "4 workers per host, but this host runs 1" in shown


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("os.execvp('torchrun', ['torchrun', __file__])", "keeps starting itself"),
        ("os.system('torchrun --no-python true')", "not a program of this Python"),
    ],
)
def test_command_that_cannot_be_followed_is_refused(run_tool, code, message):
    with pytest.raises(HandOverError, match=message):
        run_tool(code)


@pytest.mark.parametrize("launcher", ["torchrun --standalone a.py", "accelerate launch -m --num_processes 2 a"])
def test_script_of_a_launcher_is_sent_with_its_modules(tmp_path, launcher):
    write(tmp_path, {"a.py": "import b", "b.py": ""})

    program = find_program(launcher.split(), tmp_path)

    assert program.name == "a" and find_code(program)[0] == [tmp_path / "a.py", tmp_path / "b.py"]


def test_trl_keeps_the_name_and_the_file_of_its_stored_runs(tmp_path):
    program = find_program(["trl", "sft"], tmp_path)

    assert program.name == "trl-sft" and program.path.parts[-3:] == ("trl", "scripts", "sft.py")


def launch(folder, *command):
    write(folder, {"trainer.py": DDP})
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return run_cli(["launch", "--nproc-per-node", "2", "--", *command], cwd=folder, env={"PATH": path})


@pytest.mark.long
def test_accelerate_launch_passes_its_settings_to_all_ranks(tmp_path):
    config = {"compute_environment": "LOCAL_MACHINE", "distributed_type": "NO", "mixed_precision": "bf16"}
    tool = "os.execvp('accelerate', 'accelerate launch --config_file config.json -m trainer --lr 1'.split())"
    write(tmp_path, {"tool.py": HEADER + tool, "config.json": json.dumps(config | {"use_cpu": False})})

    done = launch(tmp_path, "tool.py")

    assert done.code == 0, done.stderr
    assert re.findall("WORLD.*", done.stdout) == ["WORLD 2 bf16 ['--lr', '1']"] * 2
    assert "No worker took an optimizer step" not in done.stdout


@pytest.mark.long
def test_advice_for_a_trainer_behind_a_shell_trains_one_model(tmp_path):
    command = "torchrun --standalone --local-addr 127.0.0.1 trainer.py"
    write(tmp_path, {"tool.py": HEADER + "os.system('sh train.sh')", "train.sh": command})

    refused = launch(tmp_path, "tool.py")
    followed = launch(tmp_path, *command.split())

    assert refused.code == 2 and re.search("(?s)child process has created.*torchrun --standalone", refused.stderr)
    assert followed.code == 0 and followed.stdout.count("WORLD 2") == 2


@pytest.mark.long
@pytest.mark.parametrize("trains", [True, False])
def test_child_with_its_own_store_is_a_helper_only_if_the_script_then_trains(tmp_path, trains):
    server = "import sys, torch\nstore = torch.distributed.TCPStore('127.0.0.1', 0, is_master=True)\n"
    tool = f"""
import contextlib, inspect
from trainingkit.integrations.scripts.workers.hand_over import HandOver
server = subprocess.Popen([sys.executable, "server.py"], stdin=subprocess.PIPE)
owner = next(each.frame.f_locals["self"] for each in inspect.stack() if each.frame.f_code is HandOver.run.__code__)
while not (owner._watcher.suspect or owner._watcher.offender):
    with contextlib.suppress(subprocess.TimeoutExpired):
        assert server.wait(0.1) is None
server.communicate()
assert server.returncode == 0
if not {trains}:
    sys.exit(0)
"""
    write(tmp_path, {"server.py": server + "sys.stdin.read()", "tool.py": HEADER + tool + DDP})

    done = launch(tmp_path, "tool.py")

    assert done.code == (0 if trains else 2), done.stderr
    assert done.stdout.count("WORLD 2") == 2 if trains else "server.py" in done.stderr


@pytest.mark.long
def test_job_without_a_step_says_so(tmp_path):
    write(tmp_path, {"tool.py": ""})

    done = launch(tmp_path, "tool.py")

    assert done.code == 0 and "No worker took an optimizer step" in done.stdout


def test_following_imports_shows_no_syntax_warning(tmp_path, monkeypatch, recwarn):
    monkeypatch.chdir(tmp_path)
    write(tmp_path, {"train.py": "import patterns\n", "patterns.py": r"BRACKET = '\('"})
    files, _ = find_code(find_program(["train.py"], tmp_path))
    assert [file.name for file in files] == ["train.py", "patterns.py"]
    assert not recwarn
