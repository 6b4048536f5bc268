"""The arguments, shared files and summary of `launch --hosts N`."""

from __future__ import annotations

import pytest

from ranks.cli import run_cli
from trainingkit.cli.launch import separate_script
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch import script_files
from trainingkit.launch.host_record import ScriptRecord
from trainingkit.launch.job_files import list_parts, name_roots, replacing_shared
from trainingkit.launch.job_reports import HostReport, RankReport, summarize


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("--hosts 2 --invite a.py --codec x -m 3 --detach", "--hosts 2 --invite -- a.py --codec x -m 3 --detach"),
        ("--share d --hosts=2 a.py --workers 8 -h", "--share d --hosts=2 -- a.py --workers 8 -h"),
        ("a.py --lr 1 --hosts 2 --invite -- --workers 8", "--hosts 2 --invite -- a.py --lr 1 --workers 8"),
        ("--workers 2 a.py --workers 8", "--workers 2 -- a.py --workers 8"),
        ("--max_restarts=1 --module a_b --x_y", "--max-restarts=1 -- -m a_b --x_y"),
        ("--hosts 2 -- a.py --workers 8", "--hosts 2 -- a.py --workers 8"),
    ],
)
def test_script_keeps_its_arguments_and_released_commands_keep_their_meaning(given, expected):
    assert separate_script(given.split()) == expected.split()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--nnodes 2 --master_addr x", "no option `--master-addr`"),
        ("--hosts 2 --share a.py", "`--share` needs `--invite`"),
        ("--invite --max-restarts 1", "--hosts 2"),
        ("--join 127.0.0.1 --codec none", "on the first machine"),
        ("--standalone --codec every(4)|all|int4", "trainingkit.compress"),
        ("--standalone --codec int99", "--codec"),
        ("--nproc-per-node many", "selects no worker"),
    ],
)
def test_option_that_cannot_take_effect_is_refused(tmp_path, options, message):
    (tmp_path / "a.py").touch()
    done = run_cli(["launch", *options.split(), "a.py"], cwd=tmp_path)
    assert done.code == 2 and message in done.stderr


def test_one_host_restarts_and_returns_the_exit_code_of_the_script(tmp_path):
    (tmp_path / "a.py").write_text("import os; exit(7 + int(os.environ['TORCHELASTIC_RESTART_COUNT']))")
    done = run_cli(["launch", "--nproc-per-node", "2", "--max-restarts", "1", "a.py"], cwd=tmp_path)
    assert done.code == 8 and "No restart is left" in done.stdout


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read(folder):
    return {each.name: each.path.read_text() for each in script_files.list_files(folder)}


def test_joining_host_follows_the_checkpoints_and_keeps_its_own_files(tmp_path):
    first = tmp_path / "first"
    run = RunFolder(tmp_path / "run")
    record = ScriptRecord(["a.py"], str(first), ["out/"])

    def start():
        parts = list_parts(record, name_roots(record, may_be_missing=True), RunFolder(first / "runs/a"))
        digests = {name: script_files.digest_path(first / name) for name in parts}
        with replacing_shared(run, {"out": True}, digests):
            sent = [name for name in parts if script_files.digest_path(run.work / name) != digests[name]]
            for name in sent:
                script_files.place_copy(first / name, run.work / name, may_link=False)
        return sent

    write(first, {"a.py": "exec(open('settings.py').read()); 'private'", "settings.py": "", "private.py": ""})
    assert start() == ["settings.py"]
    write(first / "out", {"1/model": "one", "2/model": "two", "last": "2"})
    assert start() == ["out/1", "out/2", "out/last"]
    (first / "out/1/model").unlink()
    write(first / "out", {"3/model": "three", "last": "3"})
    write(run.work / "out", {"2/rng": "own", "3/rng": "own", "4/rng": "unfinished", "5.pt": "newer"})
    write(tmp_path / "mine", {"data": "linked"})
    (run.work / "out/link").symlink_to(tmp_path / "mine")
    assert start() == ["out/3", "out/last"] and start() == []
    assert read(run.work / "out") == read(first / "out") | {"2/rng": "own", "3/rng": "own", "link/data": "linked"}
    assert sorted(each.name for each in (run.work / "out").iterdir()) == ["2", "3", "last", "link"]
    assert read(run.root / "aside") == {"out/4/rng": "unfinished", "out/5.pt": "newer"}


@pytest.mark.parametrize(("path", "may_be_missing"), [("typo", False), ("../out", True), (".hidden", True)])
def test_shared_path_must_be_in_the_working_folder(tmp_path, path, may_be_missing):
    with pytest.raises(ConfigError, match="--share"):
        name_roots(ScriptRecord(["a.py"], str(tmp_path), [path]), may_be_missing=may_be_missing)


def test_summary_names_the_host_that_waits_least():
    hosts = [HostReport([RankReport(9, "all|int4", 10**6, 7 * 10**6, 10.0, waited_s, 2.5e6)]) for waited_s in (6, 1)]
    summary = summarize(["fast", "slow"], hosts, 0)
    assert summary["link"] == "20 Mbit/s" and "7.0 times less" in summary["sent"]
    assert summary["waiting"].startswith("60%") and summary["pace"].startswith("set by slow")
