"""`trainingkit clean` deletes what `join` has written, and nothing else. Real joins are in test_lending.py."""

import sys
from pathlib import Path

import pytest

from ranks.cli import run_cli
from ranks.polling import until
from trainingkit.core import run_index
from trainingkit.core.errors import RunFolderError
from trainingkit.core.files import cache_folder
from trainingkit.core.received_files import new_aside, set_aside
from trainingkit.core.run_files import note_opened, note_written
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.scripts.sharing.same_program import WORK_VARIABLE
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.leftovers import Leftovers, delete_leftovers, has_leftovers
from trainingkit.launch.sharing import versions


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "my cache"))


@pytest.fixture
def run(tmp_path):
    return RunFolder(tmp_path / "my runs" / "a job")


def write(path: Path, text: str = "text") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def receive(run: RunFolder, name: str) -> Path:
    path = write(run.work / name)
    note_written(run, [path])
    return path


def begin_join(run: RunFolder, *downloads: Path) -> Leftovers:
    leftovers = Leftovers()
    leftovers.begin(run)
    leftovers.add_downloads(list(downloads))
    run.create()
    HostRecord(part="joined").write(run)
    write(run.snapshots / "step-00000001" / "model-00000.safetensors")
    receive(run, "train.py")
    write(run.output)
    return leftovers


def files_in(folder: Path) -> set[Path]:
    return {path for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("is_killed", [False, True])
def test_files_that_precede_the_join_or_have_other_names_are_kept(run, is_killed):
    own = {write(run.work / "thesis.tex"), write(run.logs_folder / "diary"), write(run.root / "photos" / "cat")}
    leftovers = begin_join(run)
    own |= {write(run.root / "export" / "model.safetensors"), write(run.root / "notes.txt")}
    if not is_killed:
        leftovers.finish()
    delete_leftovers(run)
    assert files_in(run.root) == own


def test_files_that_are_added_or_edited_after_a_join_survive_the_next_one(run):
    leftovers = begin_join(run)
    edited = receive(run, "helper.py")
    leftovers.finish()
    own = {write(edited, "my own version"), write(run.snapshots / "between")}
    begin_join(run).finish()
    own.add(write(run.work / "afterward"))
    delete_leftovers(run)
    assert files_in(run.root) == own


def test_files_that_a_transfer_has_moved_aside_are_kept(run):
    write(run.work / "train.py", "my own version")
    leftovers = Leftovers()
    leftovers.begin(run)
    aside = new_aside(run.root / "aside")
    aside.mkdir(parents=True)
    set_aside(run.work, "train.py", aside)
    write(run.root / "aside" / "branch-20270105-120000-a1b2" / "decisions.jsonl")
    leftovers.finish()
    delete_leftovers(run)
    assert files_in(run.root) == {aside / "train.py"}


@pytest.mark.parametrize("joins_again", [False, True])
def test_files_that_are_added_after_a_killed_join_are_kept(run, tmp_path, joins_again):
    old = write(tmp_path / "old notes")
    begin_join(run)
    later = run.work / "notes"
    until(lambda: write(later).stat().st_ctime_ns > run.output.stat().st_mtime_ns, deadline_s=60, what="a clock tick")
    moved = old.rename(run.work / old.name)
    if joins_again:
        begin_join(run).finish()
    delete_leftovers(run)
    assert files_in(run.root) == {later, moved}


def test_links_are_deleted_without_their_targets(run, tmp_path):
    dataset = write(tmp_path / "datasets" / "chats.jsonl")
    leftovers = begin_join(run)
    (run.work / "data").symlink_to(dataset.parent)
    note_written(run, [run.work / "data"])
    run.best_checkpoint.mkdir()
    (run.best_checkpoint / "10").symlink_to(dataset.parent)
    leftovers.finish()
    delete_leftovers(run)
    assert dataset.exists() and not run.root.exists()


def test_download_is_deleted_with_the_last_run_that_uses_it(run, tmp_path):
    download = write(cache_folder("shared-data") / ("a" * 32) / "0" / "chats.jsonl").parents[1]
    in_own_recipe = write(cache_folder("shared-data") / ("b" * 32) / "0" / "model").parents[1]
    own_run = RunFolder(tmp_path / "own")
    write(own_run.recipe, f'model = {{path = "{in_own_recipe}/0/model"}}')
    run_index.add(own_run, None)
    other = RunFolder(tmp_path / "other")
    begin_join(run, download, in_own_recipe).finish()
    begin_join(other, download).finish()
    assert delete_leftovers(run).shared == [download, in_own_recipe]
    assert download.exists() and files_in(other.root)
    delete_leftovers(other)
    assert not download.exists() and in_own_recipe.exists()


def test_joining_in_the_owners_folder_records_nothing(run):
    run.create()
    HostRecord(part="first").write(run)
    leftovers = Leftovers()
    leftovers.begin(run)
    snapshot = write(run.snapshots / "step-00000001" / "weights")
    assert leftovers.finish() is None and not has_leftovers(run)
    with pytest.raises(RunFolderError, match="nothing was deleted"):
        delete_leftovers(run)
    assert snapshot.exists()


@pytest.mark.parametrize("is_killed", [False, True])
def test_folder_that_another_command_has_trained_in_since_is_refused(run, is_killed):
    leftovers = begin_join(run)
    if not is_killed:
        leftovers.finish()
    run_index.add(run, None)
    before = files_in(run.root)
    with pytest.raises(RunFolderError, match="nothing was deleted"):
        delete_leftovers(run)
    assert files_in(run.root) == before


def test_every_path_of_a_run_folder_is_known(run):
    leftovers = begin_join(run)
    for name, member in vars(RunFolder).items():
        if isinstance(member, property) and not (path := getattr(run, name)).exists():
            is_folder = name.endswith("_folder") or name in ("journal", "best_checkpoint", "outbox", "phase_start")
            path.mkdir() if is_folder else write(path)
    for path in (run.metrics(3), run.log(3), run.timeline(3), run.outcome(3)):
        write(path)
    run.record_copied_step(1)
    leftovers.finish()
    delete_leftovers(run)
    assert not run.root.exists()


def test_a_missing_folder_is_reported_as_missing(tmp_path):
    with pytest.raises(RunFolderError, match="does not exist"):
        delete_leftovers(RunFolder(tmp_path / "shop"))


@pytest.mark.parametrize("is_killed", [False, True])
def test_files_that_the_user_adds_edits_or_moves_during_a_join_are_kept(run, tmp_path, is_killed):
    write(run.work / "thesis" / "chapter.tex")
    write(tmp_path / "photos" / "cat.png")
    leftovers = begin_join(run)
    own = {write(run.root / folder / "notes.txt") for folder in ("work", "logs", "snapshots/step-00000001", "journal")}
    own.add(write(run.work / "train.py", "my own version"))
    own.add((run.work / "thesis").rename(run.work / "paper") / "chapter.tex")
    own.add((tmp_path / "photos").rename(run.work / "photos") / "cat.png")
    write(run.output)
    if not is_killed:
        leftovers.finish()
    delete_leftovers(run)
    assert files_in(run.root) == own


def test_outputs_of_a_job_are_kept_unless_the_first_host_has_them(run):
    leftovers = begin_join(run)
    write(run.job, "{}")
    delivered, pending, unshared = (write(run.work / name) for name in ("out/a.pt", "out/b.pt", "shard-1.pt"))
    for path in (delivered, pending, unshared):
        note_opened(run, path)
    versions.Manifest(run).put("out/a.pt", versions.Stored(versions.Stamp.of(delivered), "a1"))
    versions.Manifest(run).put("out/b.pt", versions.Stored(versions.Stamp.of(pending), "b1", is_own=True))
    leftovers.finish()
    assert delete_leftovers(run).undelivered == ["work/out/b.pt", "work/shard-1.pt"]
    assert files_in(run.root) == {pending, unshared}


SCRIPT = """
import os, pathlib, pickle, safetensors.torch, tokenizers, torch
from trainingkit.integrations.scripts.sharing.script_writes import recording_writes

with recording_writes():
    os.mkdir("tmp")
    torch.save(torch.ones(1), "tmp/model.pt")
    safetensors.torch.save_file({"w": torch.ones(1)}, "tmp/model.safetensors")
    tokenizers.Tokenizer(tokenizers.models.BPE()).save("tmp/tokenizer.json")
    pathlib.Path("tmp/state.json").write_text("{}")
    os.rename("tmp", "checkpoint-1")
    os.symlink("checkpoint-1", "latest")
    for name in ("diary.txt", "new.log"):
        with open(name, "a") as file:
            file.write("a line")
    os.rename("draft.txt", "final.txt")
    assert pickle.loads(pickle.dumps(torch.save)) is torch.save
"""


@pytest.mark.long
def test_outputs_of_a_script_are_deleted_without_the_files_that_it_has_only_moved_or_extended(run):
    leftovers = begin_join(run)
    for name in ("diary.txt", "draft.txt"):
        write(run.work / name)
    ended = run_cli(["-c", SCRIPT], cwd=run.work, env={WORK_VARIABLE: str(run.work)}, command=(sys.executable,))
    assert ended.code == 0, ended.stderr
    leftovers.finish()
    delete_leftovers(run)
    assert set(run.root.rglob("*")) == {run.work, run.work / "diary.txt", run.work / "final.txt"}
