"""Two or three hosts behave like one real folder, and keep the four guarantees of docs/reference/scripts.md.

The launchers' file code, sockets and folders are real. The test acts as the scripts and as the user, and decides when
the background copies run. A file counts as large above 2 kB, which keeps a sequence cheap.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import random
import shutil
import sys
import tempfile
from functools import cache, partial
from pathlib import Path
from unittest import mock

import pytest

from support.shared_files import limited_file_size, read, write
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ignore_status
from trainingkit.integrations.scripts.offer import JobOffer
from trainingkit.integrations.scripts.sharing.connection import Connection
from trainingkit.integrations.scripts.sharing.opening import FileOpener
from trainingkit.integrations.scripts.sharing.rollback import History
from trainingkit.integrations.scripts.sharing.same_program import WORK_VARIABLE, in_common_order
from trainingkit.integrations.scripts.sharing.sent_files import SentFiles
from trainingkit.integrations.scripts.sharing.work_folder import WorkFolder, join_exchange
from trainingkit.launch.hosts import software
from trainingkit.launch.hosts.host_record import ScriptRecord
from trainingkit.launch.sharing.shared_data import Download
from trainingkit.launch.sharing.versions import Manifest

SMALL_BYTES = 2000
DOWNLOAD = Download(10**9, partial(contextlib.nullcontext, ignore_status))
PROJECT = {"train.py": "", "model.py": "0", ".gitignore": "out\nckpt\nlocal.yaml\n", "data/a": "input", "rows.txt": ""}
PRIVATE = ["local.yaml", "out/notes.parquet", ".vscode/sftp.json"]
SECRET = "for the user's eyes"
LENDERS_FILES = ["diary.md", "out/diary.parquet"]
LENDERS_SECRET = "for the lender's eyes"
HOSTS = range(3)
AREAS = ["out", "data"]
NAMES = ["a", "b", "d", "d/a", "e", "e/b"]
SIZES = [20, 500, 2 * SMALL_BYTES]
BOTH = [False, True]
ORDERS = list(itertools.permutations(HOSTS))
SAVE = list(itertools.product(SIZES[1:], BOTH, [[], [0], [1], [1, 0]]))
SAVES = list(itertools.product(SAVE, repeat=3))
RULES = {}


def rule(**choices):
    """Let sequences call a method, with one of the choices for each argument."""

    def register(method):
        RULES[method.__name__] = choices
        return method

    return register


class Folder:
    """A folder in which a script works. `audit` receives the events that Python would raise."""

    def __init__(self, work):
        self.work = work
        self.audit = lambda event, arguments: None

    def make_parents(self, name):
        for parent in reversed(Path(name).parents[:-1]):
            self.audit("os.mkdir", (self.work / parent, 0o777, -1))
            (self.work / parent).mkdir(exist_ok=True)

    def write(self, name, text, mode="w"):
        self.make_parents(name)
        flags = {"w": os.O_CREAT | os.O_TRUNC, "a": os.O_CREAT | os.O_APPEND, "r+": 0}[mode]
        self.audit("open", (self.work / name, mode, os.O_RDWR | flags))
        with open(self.work / name, mode) as file:
            file.write(text)

    def read(self, name):
        self.audit("open", (self.work / name, "r", os.O_RDONLY))
        return (self.work / name).read_text()

    def rename(self, source, target):
        self.audit("os.rename", (self.work / source, self.work / target, -1, -1))
        (self.work / source).rename(self.work / target)

    def link(self, name, target):
        self.delete(name)
        self.make_parents(name)
        self.audit("os.symlink", (target, self.work / name, -1))
        (self.work / name).symlink_to(target)

    def delete(self, name):
        path = self.work / name
        if path.is_dir() and not path.is_symlink():
            for child in path.iterdir():
                self.delete(f"{name}/{child.name}")
            path.rmdir()
        elif os.path.lexists(path):
            self.audit("os.remove", (path, -1))
            path.unlink()

    def names(self):
        walk = os.walk(self.work, followlinks=True)
        names = {f"{folder}/{file}".removeprefix(f"{self.work}/") for folder, _, files in walk for file in files}
        return sorted(names - {".gitignore", *PRIVATE, *LENDERS_FILES})

    def contents(self):
        files = {}
        for name in self.names():
            with contextlib.suppress(FileNotFoundError):  # A link may dangle.
                files[name] = self.read(name)
        return files


class Host(Folder):
    def __init__(self, disk, is_first):
        self.disk = disk
        self.run = RunFolder(disk / "run")
        self.exchange = None
        super().__init__(disk / "project" if is_first else self.run.work)

    def start_worker(self):
        with mock.patch.dict(os.environ, self.exchange.variables()):
            self.opener = FileOpener()
        self.audit = self.opener._audit
        self.ask("start")

    def ask(self, kind):
        with contextlib.closing(Connection.to(self.exchange.offer.address)) as launcher:
            launcher.request(kind)

    def stop(self, is_killed=False):
        if self.exchange is not None:
            if is_killed:  # Only the threads and the connections end.
                self.exchange._copy.close = self.exchange._copy._watcher.close
            self.exchange.close()
        self.exchange = None


class OneDisk:
    """Between two barriers, one host works in each area. All of them append to rows.txt, and save shards in ckpt."""

    def __init__(self):
        self.root = Path(tempfile.mkdtemp(dir="/dev/shm"))
        self.reference = Folder(self.root / "reference")
        self.numbers = itertools.count(1)
        self.hosts = []
        self.owners = {}
        self.saved_step = 0
        self.safe_step = 0

    def launch(self, count, share, rotates):
        self.hosts = [Host(self.root / str(index), is_first=index == 0) for index in range(count)]
        self.first, *self.joiners = self.hosts
        self.share = share
        self.rotates = rotates
        for folder in (self.first, self.reference):
            write(folder.work, PROJECT)
        self.start()

    def close(self):
        for host in self.hosts:
            host.stop()
        shutil.rmtree(self.root)

    def start(self, while_waiting=bool):
        for host in self.hosts:
            host.run.root.mkdir(parents=True, exist_ok=True)
        files = SentFiles(ScriptRecord(["train.py"], str(self.first.work), self.share, is_launched=True))
        with contextlib.closing(files.serve("127.0.0.1")) as server:
            self.first.exchange = files.open_exchange(self.first.run, "127.0.0.1")
            shared = {name: path.is_dir() for name, path in files.shared.items()}
            parts = {"data": server.shared, "script": files.describe({}), "exchange": self.first.exchange.offer}
            offer = JobOffer({}, "job", "id", True, shared=shared, **parts)
            while_waiting()
            for host in self.joiners:
                with mock.patch.dict(os.environ, XDG_CACHE_HOME=str(host.disk / "cache")):
                    WorkFolder(host.run, offer).update(DOWNLOAD)
                host.exchange = join_exchange(host.run, offer, "127.0.0.1", DOWNLOAD)
        for host in self.hosts:
            host.start_worker()
        self.owners.clear()
        for host in self.hosts:
            assert "model.py" in host.names(), "a source is missing"
            assert host.read("model.py") == self.reference.read("model.py"), "two programs"
        self.step()

    def step(self):
        for host in self.hosts:
            host.opener.tick(is_step=True)

    def text(self, size):
        return f"{next(self.numbers)}.".ljust(size, "x") + "\n"

    def act(self, host, area, action):
        """Do the same on the real folder and on the area's host, also if it fails."""
        host = self.owners.setdefault(area, self.hosts[host % len(self.hosts)])
        results = []
        for folder in (self.reference, host):
            try:
                results.append(action(folder))
            except OSError:
                results.append(OSError)
        assert results[0] == results[1]

    @rule(host=HOSTS, area=AREAS, name=NAMES, size=SIZES, mode=["w", "w", "a", "r+"])
    def write_file(self, host, area, name, size, mode):
        self.act(host, area, partial(Folder.write, name=f"{area}/{name}", text=self.text(size), mode=mode))

    @rule(host=HOSTS, area=AREAS, source=NAMES, name=NAMES)
    def rename(self, host, area, source, name):
        if (self.reference.work / area / name).parent.is_dir():
            self.act(host, area, partial(Folder.rename, source=f"{area}/{source}", target=f"{area}/{name}"))

    @rule(host=HOSTS, area=AREAS, name="ade")
    def link(self, host, area, name):
        self.act(host, area, partial(Folder.link, name=f"{area}/latest", target=name))

    @rule(host=HOSTS, area=AREAS, name=NAMES)
    def delete(self, host, area, name):
        self.act(host, area, partial(Folder.delete, name=f"{area}/{name}"))

    @rule(hosts=[[0], [1], [1, 1], [2, 0], [0, 1, 2]], size=SIZES)
    def append_rows(self, hosts, size):
        for host in hosts:
            row = self.text(size)
            for folder in (self.reference, self.hosts[host % len(self.hosts)]):
                folder.write("rows.txt", row, "a")

    @rule(size=SIZES, order=ORDERS)
    def write_one_file_on_all_hosts(self, size, order):
        texts = [self.text(size) for _ in self.hosts]
        for host, text in zip(self.hosts, texts, strict=True):
            host.write("result", text)
        self.reference.write("result", texts[0])
        self.barrier(order, reads=False)
        assert set(texts) <= set(read(self.root).values()), "a conflict has lost a version"

    @rule()
    def user_edits_code(self):
        text = self.text(5)
        for folder in (self.first, self.reference):
            write(folder.work, {"model.py": text})

    @rule(name=PRIVATE)
    def user_saves_private_file(self, name):
        write(self.first.work, {name: SECRET + self.text(5)})

    @rule(host=[1, 2], name=LENDERS_FILES)
    def lender_saves_private_file(self, host, name):
        write(self.joiners[host % len(self.joiners)].work, {name: LENDERS_SECRET})

    @rule(size=SIZES, has_barrier=BOTH)
    def save_checkpoint(self, size, has_barrier):
        self.step()
        previous = self.saved_step
        self.saved_step = next(self.numbers)
        folder = f"ckpt/step-{self.saved_step}" if self.rotates else "ckpt/last"
        for rank, host in enumerate(self.hosts):
            for place in (host, self.reference):
                place.write(f"{folder}/shard-{rank}", str(self.saved_step).ljust(size))
        if has_barrier or self.rotates:
            self.barrier(range(3), reads=False)
        for place in (self.first, self.reference):
            place.delete(f"ckpt/step-{previous}")
        self.step()

    @rule(saves=SAVES, count=[1, 2, 3], victim=HOSTS, is_replaced=BOTH)
    def save_until_killed(self, saves, count, victim, is_replaced):
        self.save_checkpoint(500, has_barrier=False)
        self.copy_all()
        for size, has_barrier, copying_hosts in saves[:count]:
            self.save_checkpoint(size, has_barrier)
            for host in copying_hosts:
                self.copy_some(host)
        self.kill(victim, is_replaced)

    @rule(host=HOSTS)
    def copy_some(self, host):
        self.hosts[host % len(self.hosts)].exchange.copy_in_background()

    @rule()
    def copy_all(self):
        self.step()
        for host in (*self.joiners, self.first):
            host.exchange.copy_in_background()
        self.safe_step = self.saved_step

    @rule(order=ORDERS, reads=BOTH)
    def barrier(self, order, reads):
        for index in order:
            if index < len(self.hosts):
                self.hosts[index].ask("barrier")
        self.owners.clear()
        self.compare(self.hosts, reads)

    def compare(self, hosts, reads):
        rows = self.first.read("rows.txt")
        assert sorted(rows.split()) == sorted(self.reference.read("rows.txt").split()), "rows are lost or repeated"
        expected = self.reference.contents() | {"rows.txt": rows}
        for host in hosts:
            for name in host.names():
                with contextlib.suppress(OSError):
                    assert (host.work / name).read_text() == expected.get(name), f"a native read of {name} is wrong"
            if reads:
                assert host.contents() == expected
        leaked = [name for host in self.joiners for name in PRIVATE if os.path.lexists(host.work / name)]
        assert not leaked, "a private file has left"

    @rule(edits=BOTH)
    def next_job(self, edits):
        self.finish()
        self.start(self.user_edits_code if edits else bool)
        self.compare(self.hosts, reads=False)

    def finish(self):
        for host in self.joiners:
            host.exchange.deliver()
        self.first.exchange.finish()
        for host in self.hosts:
            host.stop()
        self.safe_step = self.saved_step
        self.compare([Folder(self.first.work)], reads=True)
        assert not any(SECRET in text for host in self.joiners for text in read(host.disk).values())
        assert LENDERS_SECRET not in read(self.first.disk).values()

    @rule(victim=HOSTS, is_replaced=BOTH)
    def kill(self, victim, is_replaced):
        victim = self.hosts[victim % len(self.hosts)]
        for host in self.hosts:
            host.stop(is_killed=host is victim)
        if is_replaced and victim is not self.first:
            shutil.rmtree(victim.disk)
        History(self.first.run, Manifest(self.first.run)).roll_back()
        self.check_checkpoint(Folder(self.first.work))
        self.start()
        self.check_checkpoint(self.first)
        self.adopt_first_hosts_files()

    def check_checkpoint(self, folder):
        steps = [int(folder.read(name)) for name in folder.names() if name.startswith("ckpt/")]
        self.saved_step = max(steps, default=0)
        if self.safe_step:
            assert self.saved_step >= self.safe_step, "a delivered checkpoint is lost"
            assert steps.count(self.saved_step) == len(self.hosts), "the checkpoint is not whole"
        elif steps.count(self.saved_step) < len(self.hosts):
            self.saved_step = 0

    def adopt_first_hosts_files(self):
        """A kill may lose the latest writes. The hosts must still agree on those that remain."""
        self.first.contents()
        shutil.rmtree(self.reference.work)
        shutil.copytree(self.first.work, self.reference.work, symlinks=True)
        self.compare(self.hosts, reads=True)

    @rule()
    def barrier_on_full_disks(self):
        try:
            with limited_file_size(100):
                for host in self.hosts:
                    host.ask("barrier")
        except OSError:
            self.kill(1, is_replaced=False)
        else:
            self.compare(self.hosts, reads=False)
            self.barrier(range(3), reads=False)


@pytest.fixture(autouse=True)
def cheap_sequences(monkeypatch, tmp_path):
    for name, module in list(sys.modules.items()):
        if name.startswith("trainingkit.") and ".sharing." in name and "SMALL_BYTES" in vars(module):
            monkeypatch.setattr(module, "SMALL_BYTES", SMALL_BYTES)
    monkeypatch.setattr("trainingkit.integrations.scripts.sharing.exchange.PIECE_BYTES", SMALL_BYTES)
    monkeypatch.setattr("trainingkit.integrations.scripts.sharing.exchange.BACKGROUND_S", 10**6)
    monkeypatch.setattr("trainingkit.integrations.scripts.sharing.opening.TICK_S", -1)
    monkeypatch.setattr("trainingkit.cluster.network.ACCEPT_POLL_S", 0.002)
    monkeypatch.setattr(software, "_installed_version", cache(software._installed_version))
    monkeypatch.setenv("PATH", "")  # Without git, .gitignore still applies.
    monkeypatch.chdir(tmp_path)


def run_sequence(seed):
    draw = random.Random(seed).choice
    options = {"count": draw([2, 2, 3]), "share": draw([["."], [".", "ckpt", "data"]]), "rotates": draw(BOTH)}
    calls = [("launch", options)]
    names = [*RULES, *["write_file"] * 6, *["barrier", "rename"] * 3]
    names.remove("lender_saves_private_file")  # It is added below, so that each seed keeps its other calls.
    for name in (draw(names) for _ in range(10)):
        calls.append((name, {key: draw(values) for key, values in RULES[name].items()}))
    lenders_choices = {key: draw(values) for key, values in RULES["lender_saves_private_file"].items()}
    calls.insert(draw(range(1, len(calls))), ("lender_saves_private_file", lenders_choices))
    with contextlib.redirect_stdout(io.StringIO()), contextlib.closing(OneDisk()) as job:
        for done, (name, arguments) in enumerate([*calls, ("finish", {})], 1):
            try:
                getattr(job, name)(**arguments)
            except Exception as error:
                error.add_note("\n".join([f"Sequence {seed}:", *map(str, calls[:done])]))
                raise


SAMPLES = [
    pytest.param(0, 20, marks=pytest.mark.long),
    *(pytest.param(number, 250, marks=pytest.mark.slow) for number in range(1, 9)),
]


@pytest.mark.parametrize(("number", "sequences"), SAMPLES)
def test_hosts_behave_like_one_folder(number, sequences):
    for index in range(sequences):
        run_sequence(1000 * number + index)


@pytest.mark.long
@pytest.mark.parametrize("rotates", [True, False])
def test_twenty_restarts_leave_a_bounded_amount_on_each_disk(rotates):
    shard_bytes = 10**5
    with contextlib.closing(OneDisk()) as job:
        job.launch(2, [".", "ckpt"], rotates)
        for restart in range(20):
            job.save_checkpoint(shard_bytes, has_barrier=True)
            job.copy_all()
            job.save_checkpoint(shard_bytes, has_barrier=True)
            job.kill(restart, is_replaced=False)
        for host in job.hosts:  # The checkpoint, its cached download, and two incomplete ones.
            assert sum(map(len, read(host.disk).values())) < 7 * shard_bytes


@pytest.fixture
def saved_job():
    with contextlib.closing(OneDisk()) as job:
        job.launch(2, ["."], rotates=False)
        job.save_checkpoint(2 * SMALL_BYTES, has_barrier=True)
        job.copy_all()
        yield job


def test_shard_without_room_for_a_backup_does_not_stay_beside_older_ones(saved_job):
    with mock.patch.object(shutil, "disk_usage", return_value=mock.Mock(free=0)):
        saved_job.save_checkpoint(2 * SMALL_BYTES, has_barrier=True)
    saved_job.first.stop()
    assert list(read(saved_job.first.work / "ckpt")) == ["last/shard-1"]


def test_previous_shards_outlast_a_rank_that_dies_while_it_saves(saved_job):
    whole = read(saved_job.first.work / "ckpt")
    for rank, host in enumerate(saved_job.hosts):
        host.write(f"ckpt/last/shard-{rank}", "truncated")
    saved_job.joiners[0].exchange.deliver()
    saved_job.first.stop()
    assert read(saved_job.first.run.root / "aside/previous/ckpt") == whole


def test_files_that_a_job_adds_to_a_folder_are_listed_in_one_order(saved_job):
    for name in "514203":
        saved_job.first.write(f"data/{name}", "")
    saved_job.first.ask("barrier")
    for host in saved_job.hosts:
        received = {} if host is saved_job.first else {WORK_VARIABLE: str(host.work)}
        with mock.patch.dict(os.environ, host.exchange.variables() | received), in_common_order():
            assert [path.name for path in (host.work / "data").glob("*")] == list("a012345")


def test_lost_predictions_do_not_undo_a_checkpoint(saved_job):
    saved_job.first.write("out/model.pt", "weights")
    for rank, host in enumerate(saved_job.hosts):
        host.write(f"out/preds_{rank}.npy", saved_job.text(2 * SMALL_BYTES))
        host.ask("barrier")
    saved_job.first.stop()
    assert read(saved_job.first.work)["out/model.pt"] == "weights"


def test_rollback_spares_what_the_user_has_saved_since_a_kill(saved_job):
    first = saved_job.first
    saved_job.save_checkpoint(2 * SMALL_BYTES, has_barrier=True)
    first.stop(is_killed=True)
    history = History(first.run, Manifest(first.run))
    os.utime(history.log.path, (0, 0))
    write(first.work, {"ckpt/last/shard-0": "later"})
    history.roll_back()
    assert read(first.work)["ckpt/last/shard-0"] == "later"


@pytest.mark.parametrize("seed", [3075, 5093, 5210], ids=["equal appends", "recreated input", "failed rename"])
def test_rare_sequence_holds(seed):
    run_sequence(seed)
