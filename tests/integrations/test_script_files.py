"""What a script's run sends to a joining host, and what that host does with it."""

import contextlib
import hashlib
import json
import re
from dataclasses import asdict, replace
from functools import partial
from unittest.mock import Mock

import pytest

from support.shared_files import read, write
from trainingkit.cluster.channel import parse_body
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.scripts.offer import JobOffer
from trainingkit.integrations.scripts.workload import ScriptWorkload, link_local_inputs, receive_script
from trainingkit.launch.hosts.access import introduce_host
from trainingkit.launch.hosts.host_record import ScriptRecord
from trainingkit.launch.hosts.invitations import InviteOptions
from trainingkit.launch.sharing.shared_data import Download

SENT = {
    "code/main.py": "import numpy, helper\nfrom pack.a import x\ntry:\n import psutil\nfinally:\n open('big.bin')",
    "code/helper.py": "import json",
    "code/pack/__init__.py": "",
    "code/pack/a.py": "from . import b",
    "code/pack/b.py": "x = 1",
    "data/rows/a.txt": "rows",
    "data/empty": "",
}
KEPT = {"code/other.py": "private", "data/.env": "private", "big.bin": "large"}
DOWNLOAD = Download(10**6, partial(contextlib.nullcontext, lambda _: None))


@pytest.fixture
def record(tmp_path, monkeypatch):
    write(tmp_path / "first", SENT | KEPT)
    write(tmp_path / "second", {"code/main.py": SENT["code/main.py"], "data/rows/a.txt": "mine", "big.bin": "copy"})
    monkeypatch.chdir(tmp_path / "second")
    monkeypatch.setenv("HF_TOKEN", "private")
    overrides = ["snapshot.every=7", "run.folder=private"]
    return ScriptRecord(["code/main.py", "--lr", "1"], str(tmp_path / "first"), ["./data/"], overrides)


@pytest.fixture
def offer(record, capsys):
    script = ScriptWorkload(record)
    with contextlib.ExitStack() as stack:
        yield script.describe(JobOffer({}, "job", "id", True, data=script.serve(InviteOptions(), "127.0.0.1", stack)))


@pytest.fixture
def run(tmp_path):
    return RunFolder(tmp_path / "run")


def test_joiner_gets_only_imported_modules_and_shared_paths(record, offer, run, tmp_path, capsys):
    before = read(tmp_path / "second")
    received = receive_script(offer, run, ["data.path=big.bin"], allow_code=True, download=DOWNLOAD)
    assert read(run.work) == SENT | {"big.bin": "copy"} and read(tmp_path / "second") == before
    assert received.check(run, resuming=True) == ScriptWorkload(record).check(run, resuming=True)
    assert received.config.snapshot.every == 7 and list(offer.script.packages) == ["numpy"]
    assert "private" not in json.dumps(asdict(offer))
    assert "will not have big.bin" in capsys.readouterr().out


def test_script_outside_the_working_folder_is_received_with_its_modules(record, run, tmp_path):
    script = ScriptWorkload(replace(record, command=["../code/main.py"], folder=str(tmp_path / "first/data"), share=[]))
    with contextlib.ExitStack() as stack:
        offer = script.describe(JobOffer({}, "job", "id", True, data=script.serve(None, "127.0.0.1", stack)))
        received = receive_script(offer, run, [], allow_code=True, download=DOWNLOAD)
    assert (run.work / received.record.command[0]).with_name("helper.py").is_file()
    assert received.check(run, resuming=True) == script.check(run, resuming=True)


def test_local_copy_does_not_replace_consent(offer, run, capsys):
    with pytest.raises(ConfigError, match="--allow-code"):
        receive_script(offer, run, [], allow_code=False, download=DOWNLOAD)
    shown, digest = capsys.readouterr().out, hashlib.sha256(SENT["code/main.py"].encode()).hexdigest()
    assert "python code/main.py --lr 1" in shown and f"{digest}  code/main.py" in shown
    assert not run.root.exists()


def test_missing_packages_and_other_versions_are_named(offer, run, capsys):
    script = replace(offer.script, packages={"absent_package": ""}, releases={"transformers": "1.0"})
    with pytest.raises(ConfigError, match="lacks: absent_package"):
        receive_script(replace(offer, script=script), run, [], allow_code=True, download=DOWNLOAD)
    introduce_host(Mock(), replace(offer, script=script))
    assert "transformers==1.0" in capsys.readouterr().out


@pytest.mark.parametrize(("name", "message"), [("../x", "below its working folder"), ("data", "digest")])
def test_received_file_with_a_bad_name_or_digest_is_refused(offer, run, name, message):
    script = replace(offer.script, digests={name: "0"})
    with pytest.raises(ConfigError, match=message):
        receive_script(replace(offer, script=script), run, [], allow_code=True, download=DOWNLOAD)
    assert not run.root.exists()


@pytest.mark.parametrize(
    ("path", "message"),
    [("data/.env", "private settings"), ("none", "no file"), ("data", "links to")],
)
def test_bad_shared_path_is_refused(record, tmp_path, path, message):
    (tmp_path / "first/data/link").symlink_to(tmp_path / "second")
    with pytest.raises(ConfigError, match=message):
        ScriptWorkload(replace(record, share=[path])).origin()


def test_hub_token_in_the_arguments_is_refused(record):
    with pytest.raises(ConfigError, match="HF_TOKEN"):
        ScriptWorkload(replace(record, command=["code/main.py", "--token=hf_" + "a" * 34])).origin()


def test_local_folder_completes_a_partly_shared_one(tmp_path, monkeypatch, capsys):
    run = RunFolder(tmp_path / "run")
    for path, text in {run.work / "data/a": "shared", tmp_path / "data/a": "own", tmp_path / "data/b": "own"}.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    monkeypatch.chdir(tmp_path)
    link_local_inputs(run, ["data.path=data"])

    assert [(run.work / "data" / name).read_text() for name in "ab"] == ["shared", "own"]
    assert "the run's own copy of a" in "".join(capsys.readouterr())


def serve(record):
    script = ScriptWorkload(record)
    with contextlib.ExitStack() as stack:
        script.serve(InviteOptions(), "127.0.0.1", stack)
    return script.describe(JobOffer({}, "job", "id", True))


def test_files_that_a_config_or_a_dotted_name_needs_are_named_with_their_options(tmp_path, capsys):
    needed = {"run.yaml": "data: rows.txt\nmore: [parts/*.csv]", "rows.txt": "", "parts/a.csv": "", "rewards.py": ""}
    write(tmp_path, needed | {"main.py": f"'{'x' * 300}'", "data/unrelated": ""})
    record = ScriptRecord(["main.py", "--config=run.yaml", "rewards.length"], str(tmp_path))

    assert list(serve(record).script.digests) == ["main.py"]
    advised = re.findall(r" --share (\S+)", capsys.readouterr().out)
    assert sorted(advised) == sorted(needed)
    serve(replace(record, share=advised))
    assert "will not have" not in capsys.readouterr().out


def test_module_is_received_with_its_package_and_hash_seed_and_listed_briefly(tmp_path, run, capsys, monkeypatch):
    files = {f"pack/m{number}.py": f"from . import m{number + 1}" for number in range(100)} | {"pack/__init__.py": ""}
    write(tmp_path, files)
    monkeypatch.chdir(tmp_path)
    offer = serve(ScriptRecord(["-m", "pack.m0"], str(tmp_path), hash_seed=7))

    received = receive_script(offer, run, [], allow_code=True, download=None)

    assert read(run.work) == files and received.variables(run)["PYTHONHASHSEED"] == "7"
    shown = capsys.readouterr().out
    assert "python -m pack.m0" in shown and shown.count("89 more modules") == 2 and len(shown) < 2000


def test_installed_command_sends_no_code_but_is_required(tmp_path, run):
    offer = serve(ScriptRecord(["trl", "sft"], str(tmp_path)))

    received = receive_script(offer, run, [], allow_code=True, download=None)

    assert not offer.script.digests and "trl" in offer.script.packages
    assert received.record.command == ["trl", "sft"] and run.work.is_dir()


def test_joining_host_passes_the_project_on_and_outputs_do_not_change_the_run(record, tmp_path):
    write(tmp_path / "first", {"setup.py": "", "run.yaml": "lr: 1"})
    command = ["main.py", "../run.yaml"]
    record = replace(record, command=command, folder=str(tmp_path / "first/code"), share=[".", "../data"])
    script = ScriptWorkload(record)
    origin = script.origin()
    for run in (RunFolder(tmp_path / "one"), RunFolder(tmp_path / "two")):
        with contextlib.ExitStack() as stack:
            offer = script.describe(JobOffer({}, "job", "id", True, data=script.serve(None, "127.0.0.1", stack)))
            offer = parse_body(JobOffer, json.loads(json.dumps(asdict(offer))))
            receive_script(offer, run, [], allow_code=True, download=DOWNLOAD).save(run)
        assert set(read(run.work)) == set(read(tmp_path / "first")) - {"data/.env"}
        write(run.work, {"own.txt": "private"})
        script = ScriptWorkload(ScriptRecord.read(run))
        assert script.check(run, resuming=True) == ScriptWorkload(record).check(run, resuming=True)

    write(tmp_path / "first", {"out/result.json": "{}"})
    assert ScriptWorkload(record).origin() == origin
    write(tmp_path / "first", {"run.yaml": "lr: 22"})
    assert ScriptWorkload(record).origin() != origin


def test_workers_do_not_restart_with_other_code_than_the_other_hosts_have(record, run, tmp_path):
    script = ScriptWorkload(record)
    with contextlib.ExitStack() as stack:
        script.serve(None, "127.0.0.1", stack)
        write(tmp_path / "first", {"code/helper.py": "edited = True"})
        with pytest.raises(ConfigError, match=r"code/helper\.py has changed"):
            script.worker_command(run, stack, has_peers=True)
        write(tmp_path / "first", SENT)
        assert "code/main.py" in script.worker_command(run, stack, has_peers=True).arguments
