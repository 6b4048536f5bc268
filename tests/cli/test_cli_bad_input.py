"""Bad input starts nothing and gets one message with the field, the expected value and the next step."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path

import pytest
from cli_inside import Command, Ended
from cli_runs import TINY, recipe

from support.ports import reserve_port
from trainingkit.config.recipe import load_recipe
from trainingkit.core.runfolder import RunFolder

TINY_ALONE = (TINY, "--workers", "1", "--set", "run.steps=4", "--set", "run.threads=1", "--set", "snapshot.every=2")


def assert_error(ended: Ended, code: int, *parts: str) -> None:
    """Check the exit code, and that stderr holds exactly one error, all of `parts`, and no traceback."""
    assert ended.code == code, ended.stderr
    assert ended.stderr.startswith(("error: ", "[E", "[W")), "only c10d writes there before us"
    assert f"\n{ended.stderr}".count("\nerror: ") == 1, ended.stderr
    assert "Traceback" not in ended.stderr
    for part in parts:
        assert part in ended.stderr, ended.stderr


SET = [
    (
        "optimizer.lrr=0.1",
        ["There is no setting called 'optimizer.lrr'", "field:     optimizer.lrr", "one of ", "Did you mean 'lr'?"],
    ),
    ("runn.steps=3", ["There is no setting called 'runn'", "Did you mean 'run'?"]),
    ("run.steps=many", ["field:     run.steps", "found:     'many'", "expected:  a valid integer"]),
    ("run.steps=0", ["field:     run.steps", "found:     0", "expected:  greater than or equal to 1"]),
    ("steps", ["An override must name a setting and a value", "field:     --set", "found:     'steps'", "for example"]),
    ("model.kind=lama", ["There is no model called 'lama'", "field:     model.kind", "Did you mean 'llama'?"]),
    ("model.heads=3", ["hidden (32) must be an even multiple of heads (3)"]),
    ("data.kind=txt", ["There is no data source called 'txt'", "Did you mean 'text'?"]),
    ("optimizer.kind=adam", ["There is no optimizer called 'adam'", "Did you mean 'adamw'?"]),
    ("schedule.kind=cosin", ["There is no schedule called 'cosin'", "Did you mean 'cosine'?"]),
    (
        "run.device=tpu",
        [
            "A setting has an invalid value",
            "field:     run.device",
            "found:     'tpu'",
            "'auto', 'cpu' or 'cuda'",
        ],
    ),
    ("precision.compute=fp8", ["field:     precision.compute", "found:     'fp8'"]),
    ("sync.codec=int3", ["field:     sync.codec"]),
    (
        "snapshot.every=soon",
        ["field:     snapshot.every", "found:     'soon'", "a time above 0 such as '30s', or 'auto'"],
    ),
    ("snapshot.mtbf=0s", ["field:     snapshot.mtbf", "found:     '0s'", "a time above 0, such as '24h'"]),
    ("name=a/b", ["field:     name", "found:     'a/b'"]),
    (f"name={'a' * 252}", ["The run folder cannot be written: File name too long"]),
]


@pytest.mark.parametrize(("override", "parts"), SET, ids=[override for override, _ in SET])
def test_invalid_setting_is_refused(command: Command, override: str, parts: list[str]) -> None:
    Path("runs").mkdir(exist_ok=True)
    assert_error(command("train", *TINY_ALONE, "--set", override), 2, *parts)
    assert not any(Path("runs").glob("*/snapshots/*"))


def test_unreadable_recipe_is_refused(command: Command) -> None:
    assert_error(command("train", "none.toml"), 2, "No such file", "field:     recipe", "none.toml", "next step: See `")
    assert_error(
        command("train", "defualt"),
        2,
        "no recipe called 'defualt'",
        "or one of: cluster, datacentre, default",
        "Did you mean 'default'?",
    )
    Path("half.toml").write_text("[run\n")
    assert_error(command("train", "half.toml"), 2, "not valid TOML", "half.toml")
    Path("short.toml").write_text("[model]\nkind = 'llama'\n")
    assert_error(command("train", "short.toml"), 2, "A setting is missing", "field:     data", "--set data=")
    Path("default").mkdir()
    assert command("train", "--dry-run").code == 0, "a folder of that name does not hide the bundled recipe"


def test_missing_or_empty_data_is_refused(command: Command, tmp_path: Path) -> None:
    text = (*TINY_ALONE, "--set", "data.kind=text", "--set", "data.seq_len=32")
    assert_error(
        command("train", *text, "--set", "data.path=nowhere"), 2, "nowhere", "field:     data.path", "expected:"
    )
    (tmp_path / "empty.txt").touch()
    assert_error(
        command("train", *text, "--set", f"data.path={tmp_path / 'empty.txt'}"), 2, "field:     data", "empty.txt"
    )
    (tmp_path / "short.txt").write_text("few")
    assert_error(command("train", *text, "--set", f"data.path={tmp_path / 'short.txt'}"), 2, "field:     data")


def test_model_and_data_mismatch_is_refused(command: Command, tmp_path: Path) -> None:
    (tmp_path / "source.py").write_text(
        "import numpy as np\n"
        "class Side:\n"
        "    def __len__(self):\n"
        "        return 8\n"
        "    def sample(self, index):\n"
        "        return {'x': np.zeros(3, dtype=np.float32)}\n"
        "def make():\n"
        "    return Side(), Side()\n"
    )
    source = ("--set", "data.kind=python", "--set", f'data.ref="{tmp_path / "source.py"}:make"')
    assert_error(
        command("train", *TINY_ALONE, *source),
        2,
        "The model 'llama' is a language model, but the data are not token sequences.",
        "field:     model.kind",
        "expected:  data of task 'language'",
        "next step: Choose data.kind",
    )


def test_workers_that_exceed_memory_are_refused(command: Command) -> None:
    ended = command("train", TINY, "--workers", "10000")
    assert_error(
        ended,
        2,
        "do not fit in this machine's memory",
        "field:     workers",
        "10000 workers x at least",
        "Use --workers",
    )
    assert not Path("runs").exists()


def test_unwritable_run_folder_is_refused(command: Command, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for folder in (tmp_path / "file" / "run", Path("/proc/run")):
        ended = command("train", *TINY_ALONE, "--set", f"run.folder={folder}")
        assert_error(
            ended, 2, "The run folder cannot be written", "field:     run.folder", str(folder), "Set run.folder to"
        )


def test_failed_rendezvous_is_explained(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        for name, value in (("RANK", 0), ("WORLD_SIZE", 2), ("MASTER_ADDR", "127.0.0.1"), ("MASTER_PORT", port)):
            monkeypatch.setenv(name, str(value))
        ended = command("train", *TINY_ALONE, "--set", "sync.join_s=0.5")
        assert_error(ended, 1, "rendezvous port is in use", "field:     MASTER_PORT", f"127.0.0.1:{port}")
    monkeypatch.setenv("MASTER_PORT", str(reserve_port()))
    ended = command("train", *TINY_ALONE, "--set", "sync.join_s=0.5")
    assert_error(
        ended, 1, "1 of 2 ranks did not appear within 0.5 s", "found:     missing ranks: 1", "raise sync.join_s"
    )
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("MASTER_PORT", str(reserve_port()))
    ended = command("train", *TINY_ALONE, "--set", "sync.join_s=0.5")
    assert_error(
        ended, 1, "The host of rank 0 does not answer", "field:     MASTER_ADDR", "Check name, route, port and firewall"
    )
    monkeypatch.delenv("MASTER_ADDR")
    assert_error(
        command("train", *TINY_ALONE), 1, "RANK is set but MASTER_ADDR is not", "Start with torchrun, or unset RANK"
    )


def test_folder_without_a_run_is_refused(command: Command, tmp_path: Path) -> None:
    for words in (("resume",), ("eval",), ("export",), ("report",)):
        ended = command(*words, tmp_path)
        assert_error(ended, 2, "it holds no recipe.toml", "field:     RUN", "expected:  a folder that", "recipe.toml")
        assert_error(command(*words, tmp_path / "none"), 2, "it does not exist", f"found:     {tmp_path / 'none'}")
    run = RunFolder(tmp_path / "own")
    run.create()
    run.recipe.write_text('name = "own"\n')
    for words in (("resume",), ("eval",)):
        ended = command(*words, run.root)
        assert_error(ended, 2, "made by a script of your own", "start that script again with the same run.folder")


def test_missing_run_folder_suggests_nearby_runs(command: Command, tmp_path: Path) -> None:
    home = tmp_path / "home"
    names = ["a", "b", "c", "d"]
    for age, name in enumerate(names):
        RunFolder(home / "runs" / name).create()
        (home / "runs" / name / "recipe.toml").write_text("")
        os.utime(home / "runs" / name, (1000 - age, 1000 - age))
    near = ", ".join(str(home / "runs" / name) for name in names[:3])
    for words in (("resume",), ("eval",), ("export",), ("report",), ("recover",)):
        for missing in (home / "runs" / "nosuch", home / "runs", home):
            ended = command(*words, missing)
            assert_error(
                ended, 2, f"found:     {missing}\n", f"next step: Runs near it, newest first: {near} and 1 more\n"
            )


def test_extends_accepts_bundled_recipes(command: Command, tmp_path: Path) -> None:
    """A file of the same name takes precedence over a bundled recipe."""
    path = tmp_path / "mine.toml"
    path.write_text('extends = "default"\nname = "mine"\nworkers = 1\n')
    assert load_recipe(str(path)).model_dump() == {
        **load_recipe("default").model_dump(),
        "name": "mine",
        "workers": 1,
    }
    (tmp_path / "more.toml").write_text('extends = "mine.toml"\nname = "more"\n')
    assert command("train", tmp_path / "more.toml", "--dry-run").code == 0
    assert (load_recipe(str(tmp_path / "more.toml")).name, load_recipe(str(tmp_path / "more.toml")).workers) == (
        "more",
        1,
    )
    (tmp_path / "default").write_text(f'extends = "{TINY}"\nworkers = 3\n')
    assert load_recipe(str(path)).model == load_recipe(str(TINY)).model, "the file beside it comes first"
    (tmp_path / "default").write_text('extends = "mine.toml"\n')
    assert_error(command("train", path), 2, "forms a cycle", "field:     extends")


@pytest.mark.parametrize("name", ["default.toml", "defualt"])
def test_unknown_extends_lists_available_recipes(command: Command, tmp_path: Path, name: str) -> None:
    path = tmp_path / "mine.toml"
    path.write_text(f'extends = "{name}"\n')
    assert_error(
        command("train", path),
        2,
        f"There is no recipe '{name}' that mine.toml could extend",
        f"found:     {tmp_path / name}\n",
        "or one of: cluster, datacentre, default",
        'Did you mean extends = "default"?',
    )


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder of a single-process run of four steps, with snapshots of steps 2 and 4."""
    from trainingkit.config.recipe import load_recipe, resolved_text
    from trainingkit.trainer.trainer import Trainer

    folder = tmp_path_factory.mktemp("trained") / "run"
    settings = load_recipe(str(recipe(folder.parent, steps=4, every=2, workers=1)))
    run = RunFolder(folder)
    run.create()
    run.recipe.write_text(resolved_text(settings))
    assert Trainer(settings, run=run).fit().steps == 4
    return folder


def damage(snapshot: Path) -> None:
    """Flip one byte in the middle of the tensors."""
    path = next(snapshot.glob("*.safetensors"))
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(bytes(content))


def test_existing_run_folder_is_refused_with_resume_advice(command: Command, trained: Path) -> None:
    ended = command("train", trained.parent / "recipe.toml")
    assert_error(ended, 2, "already holds snapshots of a run", "field:     run.folder", "expected:  a new folder")
    assert f"Continue it with `trainingkit resume {trained}`" in ended.stderr


def test_damaged_snapshots_are_skipped_and_reported(command: Command, trained: Path, tmp_path: Path) -> None:
    run = tmp_path / "run"
    shutil.copytree(trained, run)
    text = (run / "recipe.toml").read_text().replace(str(trained), str(run)).replace("steps = 4", "steps = 6")
    (run / "recipe.toml").write_text("".join(line for line in text.splitlines(True) if not line.startswith("# crc32")))
    newest = max((run / "snapshots").glob("step-*"))
    damage(newest)
    evaluated = command("eval", run)
    assert evaluated.code == 0 and evaluated.stdout.startswith("step 2  loss ")
    assert_error(
        command("eval", run, "--step", 4), 1, "no intact snapshot of step 4", "field:     --step", "expected:  one of 2"
    )
    for words in (("eval", run), ("export", run)):
        missing = command(*words, "--step", 3)
        assert_error(
            missing, 2, "no intact snapshot of step 3", "found:     none", "expected:  one of 2", "next step: Choose"
        )
    resumed = command("resume", run)
    assert resumed.code == 0, resumed.stderr
    assert "Snapshot of step 4 is damaged and is not used" in resumed.stdout
    assert "Continuing after step 2." in resumed.stdout
    for snapshot in (run / "snapshots").glob("step-*"):
        damage(snapshot)
    again = f"next step: Train again: trainingkit train {run}/recipe.toml --set run.folder=NEW, or restore the folder"
    for words in ("resume", "eval", "export"):
        ended = command(words, run)
        assert_error(
            ended, 1, "No snapshot of this run is intact", "field:     snapshots", "passes its manifest", again
        )
        assert ended.stderr.count("next step:") == 1 and "trainingkit resume" not in ended.stderr
    taken = command("train", run / "recipe.toml")
    assert_error(
        taken, 2, "already holds snapshots of a run", "none of them whole", "next step: Choose another run.folder."
    )
    shutil.rmtree(run / "snapshots")
    (run / "snapshots" / ".step-00000002.partial").mkdir(parents=True)
    for words in (["resume", run], ["eval", run]):
        ended = command(*words)
        assert_error(ended, 1, "snapshot", f"next step: Train again: trainingkit train {run}/recipe.toml.")
    assert_error(
        command("eval", run, "--step", 2), 2, "no intact snapshot of step 2", "none was", "Train the run first"
    )
    afresh = command("train", run / "recipe.toml")
    assert afresh.code == 0, "what was never finished does not keep a run from beginning"
    assert "Snapshot of step 2 was not finished and is not used" in afresh.stdout


def test_export_requires_a_transformers_model(command: Command, trained: Path) -> None:
    ended = command("export", trained, "out")
    assert_error(
        ended,
        2,
        "Only models from transformers can be exported",
        "field:     model.kind",
        "found:     Faulty",
        "snapshots/step-*",
    )


@pytest.mark.parametrize("words", [["trian"], ["train", "--worker", "2"], ["eval"], ["resume", "a", "b"]])
def test_mistyped_commands_get_suggestions(command: Command, words: list[str]) -> None:
    ended = command(*words)
    assert ended.code == 2
    assert "Traceback" not in ended.stderr
    if words == ["trian"]:
        assert 'Did you mean "train"?' in ended.stderr
    if "--worker" in words:
        assert "Did you mean --workers?" in ended.stderr
