"""No output option replaces a run's own file or an input, and no new run replaces the user's files."""

import shutil
from pathlib import Path

import pytest

from trainingkit.cli.advise import advise
from trainingkit.cli.memory import memory
from trainingkit.cli.output import write_json_file
from trainingkit.cli.plan import plan
from trainingkit.cli.report import report
from trainingkit.cli.tune import tune
from trainingkit.cli.verify import verify
from trainingkit.config.outputs import check_output_paths
from trainingkit.config.recipe import load_recipe
from trainingkit.config.saved import resolved_text
from trainingkit.core.errors import ConfigError, RunFolderError
from trainingkit.core.output_paths import check_output_file
from trainingkit.core.runfolder import RunFolder
from trainingkit.models.export import output_folder

RECIPE = """
run = {steps = 10}
model = {kind = "python", ref = "net.py:Net"}
data = {kind = "text", path = "texts"}
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a run in a project that is the current folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    Path("texts").mkdir()
    Path("texts/a.txt").write_text("some text\n" * 100)
    Path("net.py").write_text("import torch\nNet = torch.nn.Identity\n")
    Path("my.toml").write_text(RECIPE)
    run = RunFolder(tmp_path / "runs/a")
    run.create()
    run.recipe.write_text(resolved_text(load_recipe("my.toml")))
    run.metrics(0).write_text("")
    return run


COMMANDS = {
    "report": lambda path: report(Path("runs/a"), output=path),
    "tune": lambda path: tune("my.toml", json=path),
    "memory": lambda path: memory("my.toml", json_=path),
    "verify": lambda path: verify("my.toml", json=path),
    "advise": lambda path: advise("my.toml", link="10mbit", step_alone=["1s"], json_=path),
}


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("name", ["runs/a/recipe.toml", "runs/a/metrics/rank-0.jsonl", "texts/a.txt", "net.py"])
def test_output_option_refuses_a_run_file_or_an_input(run, command, name):
    before = Path(name).read_bytes()
    with pytest.raises(ConfigError) as caught:
        COMMANDS[command](Path(name))
    assert (caught.value.found, Path(name).read_bytes()) == (name, before)


@pytest.mark.parametrize("option", ["output", "page"])
@pytest.mark.parametrize("name", ["my.toml", "runs/a/recipe.toml"])
def test_plan_refuses_to_replace_a_recipe(run, option, name):
    with pytest.raises(ConfigError) as caught:
        plan(model="my.toml", cluster="h100:1x8", **{option: Path(name)})
    assert caught.value.field == f"--{option}"


PAGE_COMMANDS = {
    "report": lambda path: report(Path("runs/a"), output=path),
    "comparison": lambda path: report(Path("runs/a"), shutil.copytree(Path("runs/a"), Path("runs/b")), output=path),
    "plan": lambda path: plan(model="llama3-8b", cluster="h100:1x8", page=path),
}


@pytest.mark.parametrize("command", PAGE_COMMANDS)
@pytest.mark.parametrize(
    ("name", "content"), [("train.py", "print(1)\n"), ("index.html", "<!doctype html>\n<title>My site</title>\n")]
)
def test_page_refuses_to_replace_a_file_that_is_not_a_page(run, command, name, content):
    Path(name).write_text(content)
    with pytest.raises(ConfigError) as caught:
        PAGE_COMMANDS[command](Path(name))
    assert (caught.value.found, Path(name).read_text()) == (name, content)


def test_link_and_glob_do_not_hide_what_would_be_replaced(run):
    Path("link").symlink_to(run.root)
    with pytest.raises(ConfigError):
        write_json_file(Path("link/snapshots/step-00000010/manifest.json"), "{}")
    with pytest.raises(ConfigError):
        check_output_file(Path("texts/a.txt"), "--json", ["texts/**/*.txt"])


def test_earlier_outputs_are_replaced(run):
    Path("page.html").touch()  # as by mktemp
    for _ in range(2):
        for name in ("page.html", "runs/a/report.html", "runs/a/page.html"):
            report(run.root, output=Path(name))
        for name in ("runs/a/result.json", "history.json"):
            write_json_file(Path(name), "{}")
    assert Path("runs/a/page.html").stat().st_size and Path("history.json").read_text() == "{}"


@pytest.mark.parametrize("name", ["recipe.toml", "history.json", "exchange/rates.csv", "preprocessing/tokenizer.json"])
def test_new_run_refuses_a_folder_in_which_it_would_replace_a_file(run, name):
    recipe = load_recipe("my.toml", ["run.folder=."])
    check_output_paths(recipe)
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text("mine")
    with pytest.raises(RunFolderError) as caught:
        check_output_paths(recipe)
    assert name.partition("/")[0] in caught.value.found


@pytest.mark.parametrize("has_note", [False, True])
def test_failed_export_removes_only_its_own_files(tmp_path, has_note):
    target = tmp_path / "my-model"
    with pytest.raises(KeyboardInterrupt), output_folder(target) as staging:
        (staging / "model.safetensors").write_text("half")
        if has_note:
            (target / "notes.txt").write_text("mine")
        raise KeyboardInterrupt
    assert sorted(tmp_path.rglob("*")) == ([target, target / "notes.txt"] if has_note else [])
