"""A joining host's folder over several starts of a `launch` job, with a real server on loopback."""

import contextlib
import glob
import multiprocessing
import os
import resource
import signal
import subprocess
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from support.shared_files import PLANTED, TOKEN, find_token, read, write
from trainingkit.cluster.network import Address
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import resolve_all
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ignore_status
from trainingkit.integrations.scripts.offer import JobOffer
from trainingkit.integrations.scripts.sharing.old_checkpoints import OldCheckpoints
from trainingkit.integrations.scripts.sharing.opening import ExchangeOffer
from trainingkit.integrations.scripts.sharing.project import MAX_UNTRACKED_BYTES
from trainingkit.integrations.scripts.sharing.same_program import WORK_VARIABLE, as_on_first_host, choose_variables
from trainingkit.integrations.scripts.sharing.script_files import list_files
from trainingkit.integrations.scripts.sharing.sent_files import SentFiles
from trainingkit.integrations.scripts.sharing.work_folder import WorkFolder
from trainingkit.integrations.scripts.workload import ScriptWorkload, receive_script
from trainingkit.launch.hosts.host_record import ScriptRecord
from trainingkit.launch.sharing.shared_data import Download
from trainingkit.launch.sharing.versions import Manifest, Stamp, Stored


class TwoHosts:
    def __init__(self, folder):
        self.first = folder / "first"
        self.second = folder / "second"
        self.run = RunFolder(self.second / "run")
        self.work = self.run.work
        self.exchange = None
        self.second.mkdir()
        write(self.first, {"a.py": ""})

    def start(self, *share, command=("a.py",), folder="", joining=(), max_bytes=10**7, **options):
        """Send the files, and return the joining host's record. It fails if more than `max_bytes` are downloaded."""
        record = ScriptRecord(list(command), str(self.first / folder), list(share), is_launched=True)
        files = SentFiles(record, **options)
        script = ScriptWorkload(record)
        with contextlib.ExitStack() as stack:
            data = script.serve_files(files, "127.0.0.1", stack, names_unshared=True)
            shared = {name: path.is_dir() for name, path in files.shared.items()}
            offer = JobOffer(
                {},
                "job",
                "id",
                True,
                data=data,
                script=script.describe_files(files),
                shared=shared,
                exchange=self.exchange,
            )
            download = Download(max_bytes, partial(contextlib.nullcontext, ignore_status))
            return receive_script(offer, self.run, joining, allow_code=True, download=download).record


@pytest.fixture
def pair(tmp_path, monkeypatch):
    pair = TwoHosts(tmp_path)
    monkeypatch.chdir(pair.second)
    monkeypatch.setenv("XDG_CACHE_HOME", str(pair.second / "cache"))
    return pair


def test_joining_host_follows_the_checkpoints_and_keeps_its_own_files(pair):
    write(pair.first, {"a.py": "exec(open('settings.py').read()); 'private'", "settings.py": "", "private.py": ""})
    pair.start("out/")
    assert set(read(pair.work)) == {"a.py", "settings.py"}
    write(pair.first / "out", {"1/model": "one", "2/model": "two", "last": "2"})
    pair.start("out/")
    (pair.first / "out/1/model").unlink()
    (pair.first / "out/1").rmdir()
    write(pair.first / "out", {"3/model": "three", "last": "3"})
    write(pair.work / "out", {"2/rng": "own", "3/rng": "own", "4/rng": "unfinished", "5.pt": "newer"})
    write(pair.second / "mine", {"data": "linked"})
    (pair.work / "out/link").symlink_to(pair.second / "mine")

    pair.start("out/", max_bytes=len("three3"))
    pair.start("out/", max_bytes=0)

    assert read(pair.work / "out") == read(pair.first / "out") | {"2/rng": "own", "3/rng": "own"}
    assert read(pair.work / "out/link") == {"data": "linked"}
    assert sorted(path.name for path in (pair.work / "out").iterdir()) == ["2", "3", "last", "link"]
    assert read(pair.run.root / "aside") == {"files-1/out/4/rng": "unfinished", "files-1/out/5.pt": "newer"}
    assert "one" not in read(pair.second / "cache").values()


@pytest.mark.parametrize(("last_start", "expected"), [("", "newer"), ("rolled back", "delivered")])
def test_restart_keeps_a_save_that_the_first_host_has_missed_unless_it_has_rolled_back(pair, last_start, expected):
    write(pair.first, {"out/optimizer-1": "delivered"})
    write(pair.work, {"out/optimizer-1": "newer"})
    Manifest(pair.run).put("out/optimizer-1", Stored(Stamp.of(pair.first / "out/optimizer-1"), is_own=True))
    pair.exchange = ExchangeOffer(Address("127.0.0.1", 0), {}, last_start=last_start)
    pair.start("out")
    assert read(pair.work / "out") == {"optimizer-1": expected}
    assert "newer" in read(pair.run.root).values()


def test_distributed_checkpoint_is_sent_with_its_hidden_index(pair):
    write(pair.first / "out", {"1/__0_0.distcp": "shard", "1/.metadata": "index"})
    pair.start("out")
    assert read(pair.work) == read(pair.first)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("phase", ["update", "_install"])
def test_kill_at_the_start_leaves_whole_files(pair, phase):
    write(pair.first / "out", dict.fromkeys("ab", "old"))
    pair.start("out")
    new = "x" * 200_000
    write(pair.first / "out", dict.fromkeys("ab", new))  # The second of two equal files is copied from the cache.
    original = getattr(WorkFolder, phase)

    def die_within_a_file(*arguments):
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
        original(*arguments)

    process = multiprocessing.get_context("fork").Process(target=pair.start, args=["out"], daemon=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WorkFolder, phase, die_within_a_file)
        process.start()
    process.join(60)
    assert process.exitcode == -signal.SIGXFSZ
    assert (pair.work / "out/a").read_text() in ("old", new)
    assert (pair.work / "out/b").read_text() == "old"
    pair.start("out")
    assert read(pair.work / "out") == dict.fromkeys("ab", new)


def test_files_resolve_and_sort_as_in_pathlib(tmp_path):
    names = ["a/z", "a-b", "a.c/d", "A"]
    write(tmp_path, dict.fromkeys([*names, ".hidden", "a/cache-1.arrow"], ""))
    (tmp_path / "folder").symlink_to("a")
    (tmp_path / "file").symlink_to("folder/z")
    paths = sorted(tmp_path / name for name in (*names, "folder/z", "file"))
    assert [tmp_path / file.name for file in list_files(tmp_path)] == paths  # Stored digests depend on the order.
    paths.append(Path("relative"))
    assert list(resolve_all(paths)) == [path.resolve() for path in paths]


def test_sharing_a_path_that_was_linked_leaves_the_users_files_alone(pair):
    write(pair.first, {"data/rows": "shared"})
    write(pair.second, {"data/rows": "own"})
    pair.start(joining=["data.path=data"])
    pair.start("data")
    assert read(pair.second / "data") == {"rows": "own"}
    assert read(pair.work / "data") == {"rows": "shared"}


@pytest.mark.parametrize("name", ["out/results", "out/log", "a.py"])
def test_every_version_that_the_joining_host_wrote_survives(pair, name):
    write(pair.first, {"out/log": "shared"})
    for text in ("one", "two", "three"):
        write(pair.work, {name: text})
        pair.start("out")
    assert sorted(read(pair.run.root / "aside").values()) == ["one", "three", "two"]
    assert read(pair.work) == read(pair.first)


def test_equal_files_stay_independent_and_keep_their_times_and_modes(pair):
    write(pair.first, {"out/a": "same", "out/b": "same"})
    os.utime(pair.first / "out/b", (5, 5))
    (pair.first / "out/b").chmod(0o755)
    pair.start("out")
    write(pair.work, {"out/a": "changed"})
    assert read(pair.work)["out/b"] == "same"
    assert (pair.work / "out/b").stat().st_mtime == 5
    assert os.access(pair.work / "out/b", os.X_OK)


def test_link_to_a_cache_is_skipped_and_named(pair, tmp_path, capsys):
    write(tmp_path, {"cache/debug.log": "private", "first/out/wandb/run": "kept"})
    (pair.first / "out/wandb/debug.log").symlink_to(tmp_path / "cache/debug.log")
    pair.start("out")
    assert read(pair.work / "out") == {"wandb/run": "kept"}
    assert "not sent: 'out/wandb/debug.log'" in capsys.readouterr().out


def test_link_to_an_unshared_file_of_the_project_is_skipped(pair):
    write(pair.first, {".gitignore": "private\n", "private/letter": "private", "out/run": "kept"})
    (pair.first / "out/letter").symlink_to("../private/letter")
    (pair.first / "letter").symlink_to("private/letter")
    pair.start(".", "out")
    assert "private" not in read(pair.work).values() and read(pair.work / "out") == {"run": "kept"}


@pytest.mark.parametrize("script", [repr(TOKEN), "import tools.upload", "exec(open('tools/upload.py').read())"])
def test_token_in_the_code_is_refused(pair, script):
    write(pair.first, PLANTED | {"a.py": script})
    with pytest.raises(ConfigError, match="Hugging Face token"):
        pair.start()
    assert find_token(pair.second) == []


@pytest.mark.parametrize("has_git", [True, False])
def test_project_is_sent_from_a_subfolder_without_ignored_large_or_secret_files(pair, capsys, has_git):
    sent = dict.fromkeys(["a.py", "trainer/b.py", "conf/run.yaml", ".project-root", "weights/.gitkeep"], "")
    tracked = {".gitignore": "*.tmp\n/corpus/", "vocabulary": "x" * (MAX_UNTRACKED_BYTES + 1)}
    write(pair.first, sent | tracked | PLANTED)
    if has_git:
        subprocess.run("git init -q && git add -A", shell=True, cwd=pair.first, check=True)
        sent |= tracked
    kept = ["conf/a.tmp", ".private", "env/pyvenv.cfg", "env/lib.py", "shards/small"]
    write(pair.first, dict.fromkeys([*kept, "new.yaml", "corpus/rows"], "") | {"shards/big": tracked["vocabulary"]})
    (pair.first / "out").mkdir()

    record = pair.start(".", "../corpus", command=["b.py"], folder="trainer")

    assert set(read(pair.work)) == {*sent, "new.yaml", "corpus/rows", "tools/harmless.py"}
    assert Path(record.folder, record.command[0]) == pair.work / "trainer/b.py"
    assert (pair.work / "out").is_dir()
    output = capsys.readouterr().out
    assert "conf/ (1)" in output and "'../shards'" in output


def test_second_start_updates_the_project_and_keeps_outputs(pair):
    write(pair.first, {"old/module.py": "old", "conf.yaml": "1", "rows": "unchanged"})
    pair.start(".")
    write(pair.work, {"out/result": "own"})
    (pair.first / "old/module.py").unlink()
    write(pair.first, {"conf.yaml": "22"})
    pair.start(".", max_bytes=2)
    assert read(pair.work) == read(pair.first) | {"out/result": "own"}


@pytest.mark.parametrize("path", ["link", "../disk", ".hidden", "{root}/disk", "{root}/first/.hidden"])
def test_any_named_path_is_found_through_the_scripts_arguments(pair, tmp_path, path):
    write(tmp_path, {"disk/rows": "rows", "first/.hidden/rows": "rows"})
    (pair.first / "link").symlink_to(tmp_path / "disk")
    path = path.format(root=tmp_path)
    record = pair.start(path, command=["a.py", f"--data={path}/rows"])
    received = Path(record.folder, record.command[1].removeprefix("--data=")).resolve()
    assert received.is_relative_to(pair.work) and received.read_text() == "rows"
    assert len(read(pair.work)) == 2


def test_restart_skips_old_checkpoints_unless_they_are_best_named_or_inputs(pair):
    names = [f"checkpoint-{step}/model_{part}.bin" for step in (6, 7, 8, 9, 10, 11) for part in (1, 2, 3)]
    names += [f"{stem}{number}.pt" for stem in ("epoch", "model_", "input_ckpt_1") for number in range(3)]
    write(pair.first / "out", dict.fromkeys(names, ""))
    write(pair.first / "out", {"checkpoint-11/trainer_state.json": '{"best_model_checkpoint": "out/checkpoint-6"}'})
    for path in pair.first.glob("out/input*"):
        os.utime(path, ns=(1, 1))
    write(pair.work, {"out/checkpoint-9/rng": "own"})

    command = ["a.py", "--from=out/checkpoint-7"]
    pair.start("out", "out/checkpoint-8", command=command, old_checkpoints=OldCheckpoints(2, 2))

    skipped = set(names) - set(read(pair.work / "out"))
    assert {name.partition("/")[0] for name in skipped} == {"checkpoint-9", "epoch0.pt"}
    assert read(pair.work / "out/checkpoint-9") == {"rng": "own"}


def test_numbers_of_ranks_and_folds_do_not_make_a_checkpoint_old(tmp_path):
    names = [f"ckpt_{rank}_step{step}.pt" for rank in range(4) for step in (100, 200)]
    for fold in range(1, 6):
        names += [f"model_{fold}.pt", f"model_{fold}/weights.pt", f"fold{fold}_epoch{fold + 3}.pt"]
    names += [f"epoch={epoch}-loss=0.{9 - epoch}.ckpt" for epoch in range(3)]
    write(tmp_path, dict.fromkeys(names, ""))
    assert OldCheckpoints(2, 2).find(tmp_path, names, []) == {tmp_path / "epoch=0-loss=0.9.ckpt"}


def test_value_from_a_local_dotenv_file_stays_behind(pair):
    key = "0123456789abcdef0123"
    write(pair.first, {"a.py": "", ".env.local": f"WANDB_KEY={key}", "out/a.yaml": f"key: {key}", "out/rows": ""})
    pair.start("out/")
    assert set(read(pair.work / "out")) == {"rows"}


def test_shared_folder_is_listed_in_the_first_hosts_order(pair, monkeypatch):
    write(pair.first, {f"data/{kind}/{row}": "" for kind in "dbeac" for row in "312"})
    (pair.first / "data/empty").mkdir()
    iterdir = Path.iterdir
    with monkeypatch.context() as patch:  # The first host's file system lists in descending order.
        patch.setattr(Path, "iterdir", lambda path: sorted(iterdir(path), reverse=True))
        pair.start("data")
    monkeypatch.setenv(WORK_VARIABLE, str(pair.work))
    with as_on_first_host():
        assert [path.name for path in (pair.work / "data").iterdir()] == ["empty", *"edcba"]
        assert [names for _, _, names in os.walk(pair.work / "data") if names] == [list("321")] * 5
    with pytest.raises(FileNotFoundError, match=r"--share \."), as_on_first_host():
        (pair.work / "conf.yaml").read_text()


@pytest.mark.long
def test_spawned_process_lists_in_the_first_hosts_order(pair, monkeypatch):
    write(pair.first, {f"data/{name}": "" for name in "dbfeagc"})
    iterdir = Path.iterdir
    with monkeypatch.context() as patch:
        patch.setattr(Path, "iterdir", lambda path: sorted(iterdir(path), reverse=True))
        pair.start("data")
    monkeypatch.setenv(WORK_VARIABLE, str(pair.work))
    with as_on_first_host(), ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        assert pool.submit(glob.glob, "*", root_dir=pair.work / "data").result() == list("gfedcba")


def test_projects_package_is_compared_unless_it_is_sent(pair, monkeypatch):
    write(pair.first, {"a.py": "import shoplib", "src/shoplib/__init__.py": "edited"})
    write(pair.second, {"site/shoplib/__init__.py": "released"})
    monkeypatch.syspath_prepend(pair.first / "src")
    assert pair.start(".").import_roots == [str(pair.work / "src")]
    offer = ScriptWorkload(ScriptRecord(["a.py"], str(pair.first))).describe(JobOffer({}, "job", "id", True))
    receive_script(offer, pair.run, [], allow_code=True, download=None)
    monkeypatch.syspath_prepend(pair.second / "site")
    with pytest.raises(ConfigError, match="'shoplib' differs"):
        receive_script(offer, pair.run, [], allow_code=True, download=None)


def test_variables_that_the_code_reads_are_named_but_not_sent(pair, monkeypatch, capsys):
    write(pair.first, {"a.py": "os.environ['GOAL'], getenv('HOME'), getenv('UNSET')", "a.yaml": "${oc.env:RATE}"})
    for name in ("GOAL", "RATE", "UNREAD"):
        monkeypatch.setenv(name, "5")
    assert pair.start(".").variables == {}
    assert "add: --env GOAL --env RATE\n" in capsys.readouterr().out
    assert choose_variables(["GOAL", "MODE=a=b"]) == {"GOAL": "5", "MODE": "a=b"}


@pytest.mark.parametrize("option", ["UNSET", "RANK=1", "HF_TOKEN=1", f"LOGIN={TOKEN}"])
def test_variable_that_cannot_be_passed_is_refused(option):
    with pytest.raises(ConfigError, match="--env"):
        choose_variables([option])
