"""A URL is refused where it cannot work, and runs that were stored in a folder of such a name still open."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
import torch

import trainingkit as tk
from trainingkit.cli import main
from trainingkit.config.outputs import check_output_paths
from trainingkit.config.recipe import load_kit_config, load_recipe, load_run_recipe
from trainingkit.config.saved import save_recipe
from trainingkit.core.bucket_state import working_folder
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import check_local_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.scripts.start import start_script
from trainingkit.launch.hosts.host_record import ScriptRecord
from trainingkit.launch.start import resume_run, start_or_resume, start_run

URL = "memory://bucket/out"
"""This scheme of fsspec contacts nothing, whatever a program does with it."""
TINY = str(Path(__file__).parents[1] / "trainer" / "tiny.toml")
TENSORBOARD = f'trackers=[{{kind = "tensorboard", log_dir = "{URL}"}}]'


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def store_run(folder: str, *overrides: str) -> RunFolder:
    run = RunFolder(Path(folder).absolute())
    run.create()
    recipe = load_recipe(TINY, overrides)
    save_recipe(run, recipe.model_copy(update={"run": recipe.run.model_copy(update={"folder": Path(folder)})}))
    return run


def attach(settings: dict) -> None:
    model = torch.nn.Linear(2, 2)
    tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), settings).close()


def conclude(*_: object) -> int:
    raise AssertionError("the run has started")


@pytest.mark.parametrize("path", ["s3://b/run", Path("gs://b/run"), "git+ssh://host/x"])
def test_error_shows_the_url_and_what_works(path: str | Path) -> None:
    with pytest.raises(ConfigError, match="Name a local path") as caught:
        check_local_path(path, field="output")
    assert caught.value.found == re.sub(":/+", "://", str(path))


def test_file_url_is_answered_with_its_path() -> None:
    with pytest.raises(ConfigError, match="Write the path itself: /data/run"):
        check_local_path(Path("file:///data/run"), field="output")


@pytest.mark.parametrize("path", ["runs/a", "/mnt/s3:/bucket", "run-12:30", "12:30/run", "~/x", ""])
def test_local_paths_are_accepted(path: str) -> None:
    check_local_path(path, field="output")


@pytest.mark.parametrize(
    "command",
    [
        "stop URL",
        "recover URL",
        "report RUN --output URL",
        "data build text.txt URL",
        "plan --page URL",
        "plan -o URL",
        "probe --output URL",
        "doctor --json URL",
        "join 127.0.0.1 --folder URL",
        "relay --invite-file URL",
        "netlab --disks URL",
        "bench codec --json URL",
    ],
)
def test_commands_refuse_a_url(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(shlex.split(command.replace("URL", URL).replace("TINY", TINY)))
    assert ended.value.code == 2 and "URLs are not supported" in capsys.readouterr().err
    assert not list(Path().iterdir())


@pytest.mark.parametrize(
    "start",
    [
        lambda: start_run(load_recipe(TINY, [f"run.folder={URL}"]), None, conclude),
        lambda: start_or_resume(TINY, [f"run.folder={URL}"], None, conclude),
        lambda: start_script(ScriptRecord([__file__], str(Path.cwd()), [], [f"run.folder={URL}"]), None, conclude),
        lambda: tk.Trainer(TINY, {"run.folder": URL}),
        lambda: tk.Trainer(TINY, run=Path(URL)),
        lambda: tk.train(TINY, data=[{"text": "rows are stored in the folder"}], folder=URL),
        lambda: attach({"run": {"folder": URL}}),
    ],
)
def test_runs_refuse_a_url_without_a_bucket_before_they_write(start) -> None:
    with pytest.raises(ConfigError, match="cannot be stored at this URL"):
        start()
    assert not list(Path().iterdir())


def test_trackers_refuse_a_url() -> None:
    with pytest.raises(ConfigError, match="URLs are not supported"):
        start_run(load_recipe(TINY, [TENSORBOARD]), None, conclude)
    with pytest.raises(ConfigError, match="URLs are not supported"):
        resume_run(store_run("run"), [TENSORBOARD], None, conclude)


@pytest.mark.parametrize("url", ["s3://b/../run", "s3://b/run-*", "s3://b/@gs/run", "s3://id:hunter2@b/run"])
def test_run_refuses_a_url_that_is_ambiguous_or_secret(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    for words in (["train", TINY, "--output_dir", url], ["status", url]):
        with pytest.raises(SystemExit) as ended:
            main(words)
        assert ended.value.code == 2 and "hunter2" not in "".join(capsys.readouterr())
    assert not list(Path().iterdir())


def test_a_bucket_receives_no_new_credential_in_the_recipe() -> None:
    tracker = 'trackers=[{kind = "mlflow", uri = "https://me:hunter22@tracker.invalid"}]'
    recipe = load_recipe(TINY, [tracker])
    check_output_paths(recipe, RunFolder(Path("local").absolute()))
    run = RunFolder(working_folder("s3://bucket/run").absolute())
    with pytest.raises(ConfigError, match="a password in a URL") as caught:
        check_output_paths(recipe, run)
    assert "hunter22" not in str(caught.value)
    check_output_paths(recipe, store_run(str(run.root), tracker))
    with pytest.raises(ConfigError, match="a password in a URL"):
        check_output_paths(load_recipe(TINY, [tracker.replace("hunter22", "hunter33")]), run)


def test_a_tracking_server_may_have_a_url() -> None:
    check_output_paths(load_kit_config({"trackers": [{"kind": "mlflow", "uri": "http://localhost:1"}]}))


def test_a_run_that_was_stored_under_a_url_opens_by_its_local_path(tmp_path: Path) -> None:
    run = store_run(URL, TENSORBOARD)
    assert run.root == tmp_path / "memory:" / "bucket" / "out"
    recipe = load_run_recipe(run)
    assert recipe.run.folder == run.root and Path(recipe.trackers[0]["log_dir"]).is_relative_to(tmp_path)
    tk.Trainer(recipe, run=run)
    with pytest.raises(SystemExit) as ended:
        main(["report", str(run.root)])
    assert ended.value.code == 0 and run.report.is_file()
