"""Two launchers exchange files over loopback, while the test acts as their scripts."""

from __future__ import annotations

import contextlib
import io
import multiprocessing
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest
from pydantic import TypeAdapter

from support.shared_files import TOKEN, read, write
from trainingkit.cluster.rank import find_place
from trainingkit.core.gate import Gate
from trainingkit.core.received_files import partial_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.launched.process_groups import TunneledGroups
from trainingkit.integrations.launched.shared_files import fetch_when_opened
from trainingkit.integrations.scripts.jobs.job_reports import SETTINGS_VARIABLE, JobOptions, WorkerSettings
from trainingkit.integrations.scripts.sharing.claims import CLAIMS
from trainingkit.integrations.scripts.sharing.commands import CommandEffects
from trainingkit.integrations.scripts.sharing.connection import Connection
from trainingkit.integrations.scripts.sharing.exchange import FirstExchange, JoinedExchange
from trainingkit.integrations.scripts.sharing.first_copy import FirstCopy
from trainingkit.integrations.scripts.sharing.joined_copy import JoinedCopy
from trainingkit.integrations.scripts.sharing.rollback import History
from trainingkit.launch.sharing.file_stream import append_line
from trainingkit.launch.sharing.versions import SMALL_BYTES, Change, Manifest, Stamp

LARGE = "x" * (SMALL_BYTES + 1)
pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


class Host:
    def __init__(self, folder, index):
        self.run = RunFolder(folder / str(index))
        self.work = self.run.work
        self.work.mkdir(parents=True)
        self.shown = None
        self.exchange = None

    def start(self, first, roots, tracked=(), max_bytes=10**9, is_project=False, audience=""):
        """Start with the present files as the inputs. All new files are shared, unless the root is a project."""
        paths = {name: self.work / name for name in roots}
        inputs = [name for name in read(self.work) if "/." not in name and name != "ignored"]
        self.shown = {name: Stamp.of(self.work / name) for name in inputs} if self.shown is None else self.shown
        named = () if is_project else roots
        if first is None:
            History(self.run, Manifest(self.run)).roll_back()
            copy = FirstCopy(self.run, paths, Gate(), self.shown, named=named, tracked=tracked, audience=audience)
            self.exchange = FirstExchange(copy, "127.0.0.1")
        else:
            copy = JoinedCopy(self.run, paths, Gate(), self.shown, named)
            self.exchange = JoinedExchange(copy, "127.0.0.1", first, max_bytes)
        self.ask("start")

    def stop(self):
        if self.exchange:
            self.exchange.close()
        self.exchange = None

    def ask(self, *request):
        with contextlib.closing(Connection.to(self.exchange.offer.address)) as launcher:
            launcher.request(*request)

    def save(self, files):
        for name in files:
            append_line(self.run.root / CLAIMS, ["write", str(self.work / name), 0])
        write(self.work, files)
        self.ask("barrier")

    def load(self, name):
        self.ask("prepare", "read", str(self.work / name), 0)
        return (self.work / name).read_text()

    def execute(self, code):
        """Run code as a worker. That needs a process, because an audit hook cannot be removed."""

        def work():
            os.environ.update(self.exchange.variables())
            os.chdir(self.work)
            with contextlib.ExitStack() as undo:
                fetch_when_opened(undo)
                exec(code, globals() | {"barrier": lambda: self.ask("barrier")})

        process = multiprocessing.get_context("fork").Process(target=work)
        process.start()
        process.join()
        assert process.exitcode == 0

    def versions(self, name):
        return {path.read_text() for path in self.run.root.rglob(name)}


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr("trainingkit.integrations.scripts.sharing.exchange.BACKGROUND_S", 10**6)
    hosts = [Host(tmp_path, index) for index in range(2)]
    yield hosts
    for host in hosts:
        host.stop()


def start(hosts, roots=(".",), **options):
    first, second = hosts
    for host in hosts:
        host.stop()
    first.start(None, roots, **options)
    second.start(first.exchange.offer, roots, **options)
    return hosts


def test_writes_renames_links_and_deletions_cross_in_both_directions(hosts):
    for host in hosts:
        write(host.work, {"old/deep/a": "a", "gone": ""})
    first, second = start(hosts)
    (first.work / "old").rename(first.work / "new")
    (first.work / "empty").mkdir()
    (first.work / "latest").symlink_to(first.work / "new/deep/a")
    first.save({"out/.metadata": "1", "out/caf\udce9": "2"})
    (second.work / "gone").unlink()
    second.save({"new/deep/b": "b", "out/.metadata": "12"})

    expected = {"new/deep/a": "a", "new/deep/b": "b", "out/.metadata": "12", "out/caf\udce9": "2"}
    for host in hosts:
        assert read(host.work).items() >= expected.items()
        assert {path.name for path in host.work.iterdir()} == {"new", "empty", "latest", "out"}
        assert (host.work / "latest").resolve() == host.work / "new/deep/a"


def test_barrier_without_changes_needs_neither_a_scan_nor_the_network(hosts, monkeypatch):
    first, second = start(hosts)
    first.save({"data/a": "a"})
    first.stop()
    with monkeypatch.context() as patch:
        patch.delattr(os, "scandir")
        second.ask("barrier")


def test_large_file_is_sent_only_when_it_is_opened(hosts):
    first, second = start(hosts)
    first.save({"used.pt": LARGE, "unused.pt": LARGE})
    second.execute("assert os.path.getsize('unused.pt') == len(LARGE)")
    assert second.exchange.unfetched == ["unused.pt", "used.pt"]
    assert second.load("used.pt") == LARGE
    first.save({"used.pt": LARGE.upper()})
    assert second.load("used.pt") == LARGE.upper()
    assert second.exchange.warnings == []
    second.stop()
    assert [path.name for path in second.work.iterdir()] == ["used.pt"]


def test_python_and_its_commands_fetch_or_overwrite_a_large_file(hosts):
    first, second = start(hosts)
    first.save(dict.fromkeys("abcd", LARGE))
    code = """
assert open(os.path.realpath("a")).read(1) == "x"
open("b", "w").write("new")
os.system("cp c copy")
os.rename("d", "moved")
"""
    second.execute(code)
    second.exchange.deliver()
    assert read(first.work) == dict.fromkeys(["a", "c", "copy", "moved"], LARGE) | {"b": "new"}


@pytest.mark.parametrize("mode", ["r", "r+", "a", "w"])
def test_native_code_cannot_open_an_unfetched_file_until_the_advice_is_followed(hosts, mode):
    first, second = start(hosts)
    first.save({"table": "older"})
    first.save({"table": LARGE})
    with pytest.raises(OSError, match="table"):
        (second.work / "table").open(mode)
    assert "open(path).close()" in str((second.work / "table").readlink())
    second.execute("open('table').close()")
    assert read(second.work) == {"table": LARGE}


def test_first_host_gets_shards_that_it_has_moved_but_none_that_it_has_deleted(hosts):
    first, second = start(hosts)
    second.save({"old/shard": LARGE, "tmp/shard": LARGE, "last/shard": LARGE, "rank1.log": "log"})
    shutil.rmtree(first.work / "old")
    (first.work / "tmp").rename(first.work / "best")
    first.ask("barrier")
    second.exchange.deliver()
    first.stop()
    assert read(first.work) == {"best/shard": LARGE, "last/shard": LARGE, "rank1.log": "log"}
    assert not (second.work / "old").exists()


@pytest.mark.parametrize("padding", ["", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("order", [1, -1])
def test_both_versions_of_a_file_survive_and_the_ranks_read_the_same(hosts, order, padding):
    first, second = start(hosts)
    write(first.work, {"result": "0" + padding})
    write(second.work, {"result": "1" + padding})
    for host in hosts[::order]:
        host.ask("barrier")
    assert first.load("result") == second.load("result") == "0" + padding
    assert first.versions("result") | second.versions("result") == {"0" + padding, "1" + padding}
    assert "'result'" in (first.exchange.warnings + second.exchange.warnings)[0]


@pytest.mark.parametrize(("other_name", "is_good"), [("lora_a", True), ("lora_b", False)])
def test_warning_says_when_the_kept_weights_are_good(hosts, other_name, is_good):
    import numpy as np
    from safetensors.numpy import save_file

    first, second = start(hosts)
    save_file({"lora_a": np.zeros(4)}, first.work / "adapter.safetensors")
    save_file({other_name: np.ones(4)}, second.work / "adapter.safetensors")
    for host in (second, first):
        host.ask("barrier")
    [warning] = first.exchange.warnings + second.exchange.warnings
    assert "their own versions" in warning and ("the kept file is good" in warning) == is_good


def test_open_file_crosses_a_barrier_but_is_never_replaced(hosts):
    first, second = start(hosts)
    with open(first.work / "metrics.csv", "w", buffering=1) as file:
        file.write("1\n")
        first.ask("barrier")
        assert second.load("metrics.csv") == "1\n"
        second.save({"metrics.csv": "other"})
        file.write("2\n")
    assert first.load("metrics.csv") == "1\n2\n" and "other" in first.versions("metrics.csv")


def test_joining_host_changes_no_source_and_destroys_no_input(hosts):
    sources = {"train.py": "code", "conf/a.yaml": "settings", "labels.txt": "tracked"}
    for host in hosts:
        write(host.work, sources | {"input": "rows"})
    first, second = start(hosts, tracked=[hosts[0].work / "labels.txt"])
    shutil.rmtree(second.work / "conf")
    (second.work / "input").unlink()
    second.save({"train.py": "edited", "labels.txt": "edited"})
    assert read(first.work) == sources and first.versions("input") == {"rows"}


@pytest.mark.parametrize("name", ["../new", "other/new", "out/../new", "out/link/new", "out/.git/new"])
def test_change_outside_the_shared_paths_is_ignored(hosts, tmp_path, monkeypatch, name):
    (hosts[0].work / "out").mkdir()
    (hosts[0].work / "out/link").symlink_to(tmp_path)
    _, second = start(hosts, ["out"])
    monkeypatch.setattr(second.exchange._copy, "propose", lambda: [Change(name, Stamp("folder"), "a")])
    monkeypatch.setattr(second.exchange._copy, "apply", lambda *_: None)
    second.save({"out/a": ""})
    assert not list(tmp_path.rglob("new"))


def test_secrets_and_unshared_files_stay_behind(hosts):
    write(hosts[0].work, {"out/.idea/notes": ""})
    first, second = start(hosts, ["out", "later/on", "single"])
    shared = {"later/on/a": "a", "single": "b"}
    first.save(shared | {"out/key": TOKEN, "out/.env": "", "out/.idea/notes": "x", "later/off": "", "other": ""})
    assert read(second.work) == shared


def test_next_job_sees_earlier_outputs_and_delivers_what_a_failure_has_left(hosts):
    first, second = start(hosts)
    first.save({"out/model": LARGE, "out/small": "1", "removed/a": "a"})
    second.save({"out/shard": LARGE, "out/state": "old"})
    write(second.work, {"out/state": "newer"})
    first.stop()
    shutil.rmtree(first.work / "removed")
    inode = (second.work / "out/small").stat().st_ino

    start(hosts)
    assert second.load("out/model") == LARGE and (second.work / "out/small").stat().st_ino == inode
    second.exchange.deliver()
    expected = {"out/model": LARGE, "out/small": "1", "out/shard": LARGE, "out/state": "newer"}
    assert read(first.work) == read(second.work) == expected


def test_remains_of_a_killed_transfer_are_not_kept_as_outputs(hosts):
    remains = partial_path(hosts[1].run.root / "exchange/arriving-0")
    write(remains.parent, {remains.name: "half"})
    start(hosts)
    assert hosts[1].versions(remains.name) == set()


def test_file_above_the_limit_is_refused(hosts):
    first, second = start(hosts, max_bytes=1000)
    first.save({"model": LARGE})
    with pytest.raises(OSError, match="--max-data"):
        second.load("model")


def test_changes_are_found_after_the_kernel_has_dropped_events(hosts):
    for host in hosts:
        write(host.work, {"gone": ""})
    first, second = start(hosts)
    limit = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    with first.exchange._copy.lock, open(first.work / "a", "wb", 0) as a, open(first.work / "b", "wb", 0) as b:
        for _ in range(limit):
            a.write(b"a")
            b.write(b"b")
        (first.work / "gone").unlink()
        write(first.work, {"late/c": "c"})
    first.ask("barrier")
    assert read(second.work).keys() == {"a", "b", "late/c"}


@pytest.mark.parametrize("padding", ["", LARGE], ids=["small", "large"])
def test_deletion_spares_a_version_that_is_still_being_announced(hosts, padding):
    first, second = start(hosts)
    second.save({"out/rank1.pt": "old" + padding})
    shutil.rmtree(first.work / "out")
    write(second.work, {"out/rank1.pt": "newer" + padding})
    first.save({"out/rank0.pt": "0"})
    second.ask("barrier")
    assert first.load("out/rank1.pt") == second.load("out/rank1.pt") == "newer" + padding


def test_deletion_between_jobs_reaches_the_files_writer(hosts):
    first, second = start(hosts)
    second.save({"shard": "old"})
    first.stop()
    (first.work / "shard").unlink()
    start(hosts)
    assert read(second.work) == {}


@pytest.mark.parametrize(
    "code",
    [
        "os.rename('ckpt', '../kept')",
        "os.system('mv ck* ../kept')",
        "shutil.copytree('ckpt', '../kept', symlinks=True)",
    ],
)
def test_folder_is_fetched_before_it_leaves_the_shared_paths(hosts, code):
    first, second = start(hosts)
    second.save({"ckpt/deep/shard": LARGE, "unused": LARGE})
    first.execute(f"{code}; os.system('ls .; cp /dev/null .')")
    first.ask("barrier")
    assert first.exchange.unfetched == ["unused"]
    first.stop()
    assert read(first.run.root / "kept") == {"deep/shard": LARGE}


@pytest.mark.parametrize(
    ("line", "needed"),
    [
        ("ls out; free -m && nvidia-smi > /dev/null 2>&1; rm -r out/a", []),
        ("if [ -d out ]; then mv 'out/b c' out/a; fi  # mv out x", ["out/b c"]),
        ("cp -a $OUT/a* x 2>/dev/null", ["out/a"]),
        ("cp -r --target-directory=x out/a", ["out/a"]),
        ("cp -rt x out/a", ["out/a"]),
        ('echo "save #3"; cp -r out/a x', ["out/a"]),
        ("mv out/$step x", []),
        ("tar -C . -cf x.tar out/a", ["out/a"]),
        ("python export.py --from=out/a", ["out/a"]),
        ("git rev-parse HEAD | head -1; python -m pip freeze", []),
        ("git clone ../other", []),
        ("./keep", ["keep", "out/a"]),
    ],
)
def test_command_needs_only_the_paths_that_it_may_read(tmp_path, monkeypatch, line, needed):
    write(tmp_path, {"out/a/shard": "", "out/b c/shard": "", "keep": "#!/bin/sh\nFROM=out/a\nmv $FROM x || ./keep"})
    monkeypatch.setenv("OUT", "out")
    effects = CommandEffects(["/bin/sh", "-c", line], tmp_path)
    assert effects.read == {tmp_path / name for name in needed}


def test_shell_script_moves_a_remote_shard_to_another_file_system(hosts):
    write(hosts[0].work, {"out/keep.sh": 'mv ckpt "$1"'})
    first, second = start(hosts)
    second.save({"out/ckpt/shard": LARGE})
    with tempfile.TemporaryDirectory(dir="/dev/shm") as disk:
        first.execute(f"subprocess.run(['sh', 'keep.sh', {disk!r}], cwd='out')")
        first.ask("barrier")
        first.stop()
        assert read(Path(disk)) == {"ckpt/shard": LARGE}


@pytest.mark.parametrize("order", [1, -1])
def test_writer_keeps_each_version_that_an_unseen_program_has_moved(hosts, order):
    mover, writer = start(hosts)[::order]
    for contents in (LARGE, LARGE.upper()):
        writer.save({"ckpt/shard": contents})
        with tempfile.TemporaryDirectory(dir="/dev/shm") as disk:
            subprocess.run(["mv", mover.work / "ckpt", disk], check=True)
        mover.ask("barrier")
    assert read(writer.work) == {}
    assert writer.versions("shard") == {LARGE, LARGE.upper()}
    assert "aside/removed" in writer.exchange.warnings[0]


def test_scripts_deletion_frees_a_shard(hosts):
    first, second = start(hosts)
    second.save({"a/shard": LARGE, "b/shard": LARGE})
    first.execute("os.system('cksum /dev/null'); shutil.rmtree('a'); os.system('rm -r b')")
    first.ask("barrier")
    assert second.versions("shard") == set()


def test_users_backup_of_a_shard_fails_until_it_has_arrived(hosts):
    first, second = start(hosts)
    second.save({"ckpt/shard": LARGE})
    assert subprocess.run(["cp", "ckpt/shard", ".."], cwd=first.work, check=False).returncode == 1
    first.exchange.copy_in_background()
    assert read(first.work) == {"ckpt/shard": LARGE}


def serve_until_killed(host, pipe):
    """Run a launcher that dies after 10 kB of the first file that it sends or receives."""

    def send_part(connection, data, send=socket.socket.sendall):
        send(connection, data[:10_000])
        if len(data) > 10_000:
            os.kill(os.getpid(), signal.SIGKILL)

    socket.socket.sendall = send_part
    sys.stdout = io.StringIO()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_FSIZE, (10_000, 10_000))
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    host.start(pipe.recv(), ["."])
    pipe.send(host.exchange.offer)
    signal.pause()


@pytest.mark.parametrize("new", [LARGE[:500_000], LARGE], ids=["sent", "fetched"])
@pytest.mark.parametrize("order", [1, -1], ids=["to the joiner", "to the first"])
@pytest.mark.parametrize("victim", [0, 1])
def test_killed_launcher_leaves_the_old_file_and_the_next_job_gets_the_new_one(hosts, victim, order, new):
    writer, reader = hosts[::order]
    pipe, other_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=serve_until_killed, args=(hosts[victim], other_end))
    process.start()
    other_end.close()
    with pipe, contextlib.ExitStack() as stack:
        stack.callback(process.kill)
        for host in hosts:
            write(host.work, {"model": "old"})
            host.shown = {"model": Stamp.of(host.work / "model")}
            first = hosts[0].exchange.offer if hosts[0].exchange else None
            if host is not hosts[victim]:
                host.start(first, ["."])
                continue
            pipe.send(first)
            host.exchange = SimpleNamespace(offer=pipe.recv(), close=process.kill)
        with pytest.raises(OSError):
            writer.save({"model": new})
            reader.load("model")
        process.join(60)
        assert -process.exitcode == (signal.SIGKILL if writer is hosts[victim] else signal.SIGXFSZ)
    hosts[0].stop()
    History(hosts[0].run, Manifest(hosts[0].run)).roll_back()
    is_announced_to_joiner = reader is hosts[1] and new == LARGE
    assert read(reader.work) == ({} if is_announced_to_joiner else {"model": "old"})
    assert read(writer.work) == {"model": new}

    start(hosts)
    writer.ask("barrier")
    assert reader.load("model") == new


def test_holder_keeps_a_file_whose_placeholder_native_code_has_moved_away(hosts, tmp_path):
    first, second = start(hosts)
    second.save({"ckpt/shard": LARGE})
    (first.work / "ckpt").rename(tmp_path / "kept")
    first.ask("barrier")
    assert second.versions("shard") == {LARGE}
    assert "'ckpt/shard'" in second.exchange.warnings[0]


@pytest.mark.parametrize("original", ["kept", "deleted", "overwritten"])
def test_each_copy_of_a_placeholder_becomes_a_file(hosts, original):
    first, second = start(hosts)
    second.save({"ckpt/shard": LARGE})
    for name in ("best", "last"):
        shutil.copytree(first.work / "ckpt", first.work / name, symlinks=True)
    expected = dict.fromkeys(["ckpt/shard", "best/shard", "last/shard"], LARGE)
    if original == "deleted":
        shutil.rmtree(first.work / "ckpt")
        del expected["ckpt/shard"]
    elif original == "overwritten":
        first.ask("prepare", "overwrite", str(first.work / "ckpt/shard"), 0)
        first.save({"ckpt/shard": "new"})
        expected["ckpt/shard"] = "new"
    second.exchange.deliver()
    first.stop()
    assert read(first.work).keys() == expected.keys()
    assert read(first.work) == expected


def test_python_sees_a_placeholder_as_its_file_without_a_fetch(hosts):
    first, second = start(hosts)
    second.save({"ckpt/shard": LARGE})
    (first.work / "latest").symlink_to("ckpt/shard")
    first.execute(f"""
for path in map(Path, ("latest", "ckpt/shard")):
    assert path.resolve() == Path.cwd() / "ckpt/shard" and path.is_file()
    assert path.stat().st_mtime_ns == {(second.work / "ckpt/shard").stat().st_mtime_ns}
assert [(entry.is_file(), entry.stat().st_size) for entry in os.scandir("ckpt")] == [(True, len(LARGE))]
""")
    assert first.exchange.unfetched == ["ckpt/shard"]


def test_joining_host_can_neither_replace_nor_fetch_an_unshared_file(hosts):
    write(hosts[0].work, {"ignored": LARGE})
    first, second = start(hosts, is_project=True)
    second.save({"ignored": LARGE.upper()})
    with contextlib.closing(Connection.to(first.exchange.offer.address)) as peer:
        peer.request("fetch", "ignored", 0, 100)
        assert peer.read(TypeAdapter(tuple[Stamp, int]))[0] == Stamp()
    assert read(first.work) == {"ignored": LARGE}
    assert "--share" in first.exchange.warnings[0]


def test_large_file_that_both_hosts_have_written_is_not_sent(hosts):
    first, second = start(hosts)
    write(second.work, {"download": LARGE})
    first.save({"download": LARGE})
    second.ask("barrier")
    assert read(second.work) == {"download": LARGE}
    assert first.exchange.warnings == second.exchange.warnings == []


@pytest.mark.parametrize(
    "code",
    [
        "import torch; torch.save('text', 'out')",
        "import torch, safetensors.torch; safetensors.torch.save_file({'a': torch.ones(1)}, 'out')",
        "import pyarrow as pa, pyarrow.parquet as pq; pq.write_table(pa.table({'a': [1]}), 'out')",
        "import pyarrow as pa, pyarrow.csv; pa.csv.write_csv(pa.table({'a': [1]}), 'out')",
        "import tokenizers as t; t.Tokenizer(t.models.BPE()).save('out')",
        "import sqlite3; sqlite3.connect('out').execute('create table t (a)').connection.close()",
        "os.close((made := tempfile.mkstemp(dir='.'))[0]); os.replace(made[1], 'out')",
        "Path('part').write_text('a'); os.system('mv part out')",
        "Path('part').write_text('a'); barrier(); os.system('F=part; mv $F out')",
    ],
)
def test_project_shares_what_the_script_writes_but_not_what_the_user_saves(hosts, capsys, code):
    first, second = start(hosts, is_project=True)
    first.execute(f"tempfile.NamedTemporaryFile(dir='.').close(); {code}")
    write(first.work, {"notes": "private"})
    first.ask("barrier")
    assert [path.name for path in second.work.iterdir()] == ["out"]
    assert "'notes', which stays on this host" in capsys.readouterr().out


def test_private_file_stays_although_the_script_maps_it(hosts):
    write(hosts[0].work, {"ignored": "private"})
    first, second = start(hosts, is_project=True)
    first.execute("import numpy; numpy.memmap('ignored'); barrier()")
    assert read(second.work) == {}


@pytest.mark.parametrize("order", [1, -1], ids=["first host", "joining host"])
def test_file_that_appears_while_a_command_runs_stays_in_any_folder(hosts, order, capsys):
    writer, other = start(hosts, is_project=True)[::order]
    # The launcher cannot tell this command from the user's editor.
    writer.execute("""
write(Path(), {"out/model": "weights"})
os.system("echo private > diary.md; printf 'PK\\\\0' > out/salaries.xlsx; echo private > out/table.parquet")
""")
    writer.ask("barrier")
    assert read(other.work) == {"out/model": "weights"}
    assert "'diary.md', 'out/salaries.xlsx', 'out/table.parquet', which stays" in capsys.readouterr().out
    assert not any("diary" in warning for host in hosts for warning in host.exchange.warnings)


@pytest.mark.parametrize("order", [1, -1], ids=["first host", "joining host"])
def test_file_of_a_command_is_sent_from_a_named_folder(hosts, order):
    writer, other = start(hosts, ["out"])[::order]
    writer.execute("os.system('mkdir out; echo a > out/scores'); barrier()")
    assert read(other.work) == {"out/scores": "a\n"}


@pytest.mark.parametrize("order", [1, -1], ids=["first host", "joining host"])
def test_moved_folder_is_shared_without_the_users_files(hosts, order):
    writer, other = start(hosts, is_project=True)[::order]
    writer.execute("write(Path(), {'tmp/deep/model': 'weights'}); write(Path('..'), {'outside/config': 'settings'})")
    write(writer.work, {"tmp/earlier": "private"})
    writer.execute("os.rename('tmp', 'last'); os.rename('../outside', 'best')")
    write(writer.work, {"last/later": "private", "best/later": "private"})
    writer.ask("barrier")
    assert read(other.work) == {"last/deep/model": "weights", "best/config": "settings"}


def test_new_audience_gets_only_listed_outputs_and_may_replace_the_others(hosts, tmp_path, capsys):
    first, second = start(hosts, is_project=True, audience="old")
    first.save({"out/model": "old", "listed": "old"})
    second.save({"out/state": "old"})
    start(hosts, is_project=True, audience="old")
    assert read(second.work).keys() == {"out/model", "out/state", "listed"}

    second.stop()
    hosts[1] = Host(tmp_path, 2)
    first.shown = {"listed": Stamp.of(first.work / "listed")}
    for _ in range(2):
        _, newcomer = start(hosts, is_project=True, audience="new")
        assert read(newcomer.work) == {"listed": "old"}
    assert capsys.readouterr().out.count("written to 'out' is not sent") == 1
    with contextlib.closing(Connection.to(first.exchange.offer.address)) as peer:
        peer.request("fetch", "out/model", 0, 100)
        assert peer.read(TypeAdapter(tuple[Stamp, int]))[0] == Stamp()
    newcomer.save({"out/state": "new"})
    assert read(first.work) == {"out/model": "old", "out/state": "new", "listed": "old"}
    assert first.exchange.warnings == []


def test_open_memory_map_crosses_each_barrier(hosts):
    first, second = start(hosts, is_project=True)
    first.execute(f"""
import numpy
array = numpy.memmap("map", mode="w+", shape=1)
for value in b"abc":
    array[0] = value
    barrier()
    assert open({str(second.work / "map")!r}).read() == chr(value)
""")


@pytest.mark.parametrize("order", [1, -1])
def test_large_open_memory_map_shows_another_hosts_changes(hosts, order):
    writer, reader = start(hosts)[::order]
    writer.save({"map": LARGE})
    reader.execute("import numpy; numpy.memmap('map', mode='r')")
    array = numpy.memmap(reader.work / "map", mode="r")
    for value in b"ab":
        writer.execute(f"import numpy; numpy.memmap('map')[-1] = {value}; barrier()")
        assert array[-1] == value
    assert [path.name for path in reader.work.iterdir()] == ["map"]


@pytest.mark.parametrize("order", [1, -1])
def test_open_memory_map_outlasts_a_failed_update(hosts, monkeypatch, order):
    writer, reader = start(hosts)[::order]
    writer.save({"map": LARGE})
    reader.execute("import numpy; numpy.memmap('map', mode='r')")
    writer.execute("import numpy; numpy.memmap('map')[-1] = 0")
    monkeypatch.setattr(writer.exchange, "_send_piece", lambda connection, *_: connection.close())
    with pytest.raises(OSError):
        writer.ask("barrier")
    reader.stop()
    assert read(reader.work) == {"map": LARGE}


def test_shelf_reaches_the_other_host(hosts):
    first, second = start(hosts, is_project=True)
    first.execute("import shelve\nwith shelve.open('cache') as shelf: shelf['a'] = 1\nbarrier()")
    second.execute("import shelve\nwith shelve.open('cache', 'r') as shelf: assert shelf['a'] == 1")


@pytest.mark.parametrize("name", ["state.pt", "checkpoint.tar"])
def test_checkpoint_with_any_name_is_sent_only_on_request_and_without_its_token(hosts, name):
    first, second = start(hosts)
    first.execute(f"import torch; torch.save([TOKEN, 'x' * 2_000_000], {name!r}); barrier()")
    assert second.exchange.unfetched == [name]
    second.execute(f"import torch; assert set(torch.load({name!r})[0]) == set('*')")


def test_checkpoint_whose_token_cannot_be_masked_cannot_be_fetched(hosts):
    first, second = start(hosts)
    first.save({"state.pt": f"{TOKEN} {LARGE}"})
    with pytest.raises(OSError, match="credential"):
        second.load("state.pt")


def test_hosts_that_fill_parts_of_one_file_get_an_error(hosts):
    first, second = start(hosts)
    first.save({"map": "00"})
    for rank, host in enumerate(hosts):
        host.execute(f"import numpy; numpy.memmap('map')[{rank}] = ord('1')")
    with pytest.raises(OSError, match=r"parts of 'map'\. Let each rank write"):
        second.ask("barrier")
    assert first.versions("map") == {"10", "01"}


@pytest.mark.long
def test_spawned_process_fetches_a_file(hosts):
    first, second = start(hosts)
    first.save({"rows": LARGE})
    second.execute("""
child = multiprocessing.get_context("spawn").Process(target=shutil.copy, args=("rows", "copy"))
child.start()
child.join()
""")
    assert read(second.work)["copy"] == LARGE


@pytest.mark.parametrize(("name", "mode"), [("data/a", "r"), ("data/new", "w")])
def test_first_hosts_absolute_path_fails_with_advice_that_works(hosts, tmp_path, name, mode):
    first, second = start(hosts)
    first.save({"data/a": "a"})
    first.exchange.offer.roots["."] = str(tmp_path / "other disk")
    second.execute(f"""
with pytest.raises(FileNotFoundError, match="Only the first host has this path. Use a relative path"):
    open("{tmp_path}/other disk/{name}", "{mode}")
open("{name}", "{mode}").close()
""")


def test_joining_hosts_own_file_at_the_first_hosts_path_opens_with_one_warning(hosts, tmp_path, capfd):
    first, second = start(hosts)
    first.save({"a": "shared"})
    write(tmp_path, {"a": "own", "unshared": ""})
    first.exchange.offer.roots["."] = str(tmp_path)  # It contains the joining host's run folder.
    second.execute(f"Path('{tmp_path}/unshared').read_text(); Path('a').absolute().read_text()")
    assert "Warning" not in "".join(capfd.readouterr())
    for _ in range(2):
        second.execute(f"assert Path('{tmp_path}/a').read_text() == 'own'")
    assert "".join(capfd.readouterr()).count("is this host's own file") == 1


def test_save_to_a_new_folder_at_the_first_hosts_path_warns(hosts, tmp_path, capfd):
    first, second = start(hosts)
    first.exchange.offer.roots["."] = str(tmp_path / "project")
    second.execute(f"write(Path('{tmp_path}/project'), {{'out/rank1/shard': ''}})")
    assert "is this host's own file" in "".join(capfd.readouterr())


@pytest.mark.long
def test_spawned_rank_is_refused_although_files_are_shared(hosts, tmp_path, monkeypatch):
    _, second = start(hosts)
    settings = WorkerSettings(JobOptions(), str(tmp_path), ["host"], has_gpu=False)
    monkeypatch.setenv(SETTINGS_VARIABLE, TypeAdapter(WorkerSettings).dump_json(settings).decode())
    with contextlib.ExitStack() as undo:
        TunneledGroups(find_place(), undo)
        second.execute("""
code = "import torch; torch.distributed.init_process_group()"
child = multiprocessing.get_context("spawn").Process(target=exec, args=(code,))
child.start()
child.join()
""")
    assert "spawns its own ranks" in settings.refusal_file.read_text()
