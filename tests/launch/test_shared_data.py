"""`--share-data` and `--share-model` on loopback, with a real server and against a scripted server that lies."""

import contextlib
import hashlib
import json
import os
import pickle
import random
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from support.shared_files import TOKEN, find_token
from trainingkit.cluster.network import Address, ThreadedServer, listen
from trainingkit.core.errors import ClusterError, ConfigError, DataError
from trainingkit.core.status import ignore_status
from trainingkit.data.dataset_files import find_dataset_files
from trainingkit.data.files import digest_files
from trainingkit.launch.hosts.offer import Offer, local_recipe, local_run_folder
from trainingkit.launch.sharing import frozen_files
from trainingkit.launch.sharing.shared_data import DataServer, SharedData, fetch_data, is_downloaded, model_inputs

CONTENT = random.Random(0).randbytes(700_000)
KEY = "data.path"


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    """Use an empty cache, and return the folder in which downloaded data is stored."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache/trainingkit/shared-data"


@pytest.fixture
def data(tmp_path):
    """Return a data folder with three JSONL files and one hidden file."""
    folder = tmp_path / "first/chats"
    for name in ("a.jsonl", "more/b.jsonl", "held.jsonl", ".env"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(json.dumps({"text": name}) + "\n")
    return folder


def read_files(folder):
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def fetch(address, keys=(KEY,), max_bytes=10**7, show=ignore_status):
    return fetch_data(address, keys, max_bytes=max_bytes, show=show)


def serve_and_fetch(inputs, **options):
    with contextlib.closing(DataServer("127.0.0.1", inputs)) as server:
        return fetch(server.shared.address, list(inputs), **options)


@contextlib.contextmanager
def fake_server(body, *, name="0/a.bin", path="0/a.bin", announced=None, content=CONTENT, key=KEY):
    """Announce `content`, and send `body` from the requested offset. Yield the address and the requests."""
    requests = []

    def answer(connection, _ip):
        with connection.makefile("rb") as file:
            file.readline()
            entry = [name, len(content), hashlib.sha256(content).hexdigest(), None]
            for line in ([{key: path}, 1, announced or len(content)], entry):
                connection.sendall(json.dumps(line).encode() + b"\n")
            if line := file.readline():
                requests.append(json.loads(line))
                connection.sendall(body[requests[-1][1] :])

    with contextlib.closing(ThreadedServer(listen(Address("127.0.0.1", 0)), answer, name="scripted")) as server:
        yield server.address, requests


def test_shared_folder_omits_hidden_files_and_keeps_the_validation_split(data, cache):
    shown = []
    paths = serve_and_fetch({KEY: data, "data.validation_path": data / "held.jsonl"}, show=shown.append)
    assert read_files(paths[KEY]) == {name: text for name, text in read_files(data).items() if name != ".env"}
    assert all(path.resolve().is_relative_to(cache) and is_downloaded(path) for path in paths.values())
    ours = find_dataset_files(str(paths[KEY]), str(paths["data.validation_path"]))
    theirs = find_dataset_files(str(data), str(data / "held.jsonl"))
    assert [file.name for file in ours.train] == ["a.jsonl", "more/b.jsonl"]
    assert digest_files([*ours.train, *ours.validation]) == digest_files([*theirs.train, *theirs.validation])
    assert shown[-1].done == 1
    assert not any(map(is_downloaded, (data, cache, cache / "*/*", paths[KEY] / "../../../..")))


def test_data_sharing_sends_only_files_selected_by_the_glob(data):
    assert set(read_files(serve_and_fetch({KEY: data / "*.jsonl"})[KEY])) == {"a.jsonl", "held.jsonl"}
    with contextlib.closing(DataServer("127.0.0.1", {KEY: data / "more"})) as server:
        assert set(read_files(fetch(server.shared.address)[KEY])) == {"b.jsonl"}
        with pytest.raises(ClusterError, match="interrupted"):
            fetch(server.shared.address, ["model.path"])


def replace_file(path):
    path.with_name("new").write_bytes(b"new")
    path.with_name("new").replace(path)


CHANGES = {
    "append": lambda path: path.write_bytes(path.read_bytes() + b"more"),
    "replace": replace_file,
    "delete": lambda path: shutil.rmtree(path.parent),
    "truncate": lambda path: path.write_bytes(b""),
    "edit": lambda path: path.write_bytes(path.read_bytes()[::-1]),
}


@pytest.mark.parametrize("change", CHANGES)
def test_data_and_model_are_served_as_they_were_at_the_start(data, tmp_path, change):
    (model := tmp_path / "model").mkdir()
    safetensors.torch.save_file({"weight": torch.arange(9.0)}, model / "model.safetensors")
    inputs = {KEY: data / "more", "data.validation_path": data / "held.jsonl", "model.path": model}
    originals = [read_files(data / "more"), (data / "held.jsonl").read_bytes(), read_files(model)]
    with contextlib.closing(DataServer("127.0.0.1", inputs)) as server:
        for path in (data / "more/b.jsonl", data / "held.jsonl", model / "model.safetensors"):
            CHANGES[change](path)
        train, held, weights = fetch(server.shared.address, list(inputs)).values()
    assert [read_files(train), held.read_bytes(), read_files(weights)] == originals
    assert (train.name, held.name) == ("more", "held.jsonl")


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("is_open", [True, False])
def test_a_file_too_large_to_copy_is_served_unchanged_or_named(tmp_path, cache, monkeypatch, capsys, change, is_open):
    monkeypatch.setattr(frozen_files, "MAX_COPY_BYTES", 10)
    monkeypatch.setattr(frozen_files, "MAX_OPEN_FILES", int(is_open))
    monkeypatch.setattr(frozen_files, "_FICLONE", 0)  # as on a file system without clones
    (path := tmp_path / "data/big.bin").parent.mkdir()
    path.write_bytes(CONTENT)
    os.utime(path, (0, 0))
    with contextlib.closing(DataServer("127.0.0.1", {KEY: path})) as server:
        fetch(server.shared.address)
        shutil.rmtree(cache)
        CHANGES[change](path)
        if change != "append" and not (is_open and change in ("replace", "delete")):
            with pytest.raises(DataError, match="has changed on the other host") as caught:
                fetch(server.shared.address)
            assert caught.value.found == "'big.bin'" and "big.bin' has changed" in capsys.readouterr().out
            shutil.rmtree(path.parent, ignore_errors=True)
            path.parent.mkdir()
            path.write_bytes(CONTENT)
        assert fetch(server.shared.address)[KEY].read_bytes() == CONTENT


def test_a_large_file_is_hashed_before_any_host_asks(tmp_path):
    (path := tmp_path / "big.bin").write_bytes(CONTENT)
    files = frozen_files.FrozenFiles({path: len(CONTENT)}, copy=False)
    files.hashed.result()
    CHANGES["append"](path)
    assert files.sha256(path) == hashlib.sha256(CONTENT).hexdigest()


def test_a_listing_past_the_limit_is_refused(data, monkeypatch):
    monkeypatch.setattr("trainingkit.launch.sharing.shared_data.MAX_LISTING_CHARS", 100)
    with pytest.raises(ClusterError, match="more than 100 characters"):
        serve_and_fetch({KEY: data})


def test_a_damaged_copy_is_downloaded_again(data):
    path = serve_and_fetch({KEY: data})[KEY]
    (path / "held.jsonl").write_bytes(b"x" * (data / "held.jsonl").stat().st_size)
    assert serve_and_fetch({KEY: data})[KEY] == path
    assert (path / "held.jsonl").read_bytes() == (data / "held.jsonl").read_bytes()


def test_interrupted_download_is_marked_partial_and_resumes(cache):
    with fake_server(CONTENT[:300_000]) as (address, _), pytest.raises(ClusterError, match="interrupted"):
        fetch(address)
    assert {path.suffix for path in cache.iterdir()} == {".partial", ".lock"}
    assert not any(map(is_downloaded, cache.rglob("*")))
    with fake_server(CONTENT) as (address, requests):
        assert fetch(address)[KEY].read_bytes() == CONTENT
        assert fetch(address)[KEY].read_bytes() == CONTENT
    assert requests == [[0, 300_000]]


def test_download_refuses_checksum_mismatches_and_oversized_data(cache):
    with fake_server(CONTENT[::-1]) as (address, _), pytest.raises(DataError, match="SHA-256"):
        fetch(address)
    with fake_server(CONTENT) as (address, requests), pytest.raises(DataError, match="--max-data"):
        fetch(address, max_bytes=len(CONTENT) - 1)
    with fake_server(CONTENT, announced=5) as (address, requests), pytest.raises(ClusterError, match="announced total"):
        fetch(address, max_bytes=5)
    assert requests == [] and not any(read_files(cache).values())


NAMES = st.lists(st.sampled_from(["..", ".", "", "a", "b\0", "~", "x" * 300]), min_size=1, max_size=5).map("/".join)


@settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(name=NAMES, path=NAMES)
@example(name="../../escaped", path="a")
@example(name="{root}/escaped", path="a")
@example(name="a", path="../..")
@example(name="a", path="{root}")
def test_names_from_the_peer_stay_in_the_cache(tmp_path, cache, name, path):
    names = {"name": name.format(root=tmp_path), "path": path.format(root=tmp_path)}
    with fake_server(b"text", content=b"text", **names) as (address, _), contextlib.suppress(ClusterError, DataError):
        assert fetch(address)[KEY].resolve().parent.is_relative_to(cache)
    assert all(each.is_relative_to(cache) for each in tmp_path.rglob("*") if each.is_file())


def test_only_missing_data_is_downloaded_and_the_error_names_the_flag(data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(data / "a.jsonl", tmp_path)
    paths = {"path": "/elsewhere/a.jsonl", "validation_path": "/elsewhere/held.jsonl"}
    table = {"run": {"steps": 1}, "model": {"kind": "llama"}, "data": {"kind": "text", **paths}}
    offer = Offer(table, "job", "1", resuming=False)
    run = local_run_folder(offer, None)
    with pytest.raises(ConfigError, match="--invite --share-data"):
        local_recipe(offer, run, [], allow_code=False, download=fetch)
    inputs = {KEY: data / "a.jsonl", "data.validation_path": data / "held.jsonl"}
    with contextlib.closing(DataServer("127.0.0.1", inputs)) as server:
        offer = Offer(table, "job", "1", resuming=False, data=SharedData(server.shared.address, list(inputs)))
        recipe = local_recipe(offer, run, [], allow_code=False, download=fetch)
    assert recipe.data["path"] == str(tmp_path / "a.jsonl")
    assert Path(recipe.data["validation_path"]).read_bytes() == (data / "held.jsonl").read_bytes()


def test_a_model_and_an_adapter_arrive_without_code_pickles_or_unrelated_files(data, tmp_path):
    weights, pickled = safetensors.torch.save({"w": torch.ones(2)}), pickle.dumps([1])
    index = json.dumps({"weight_map": {"a": "part.safetensors", "b": "part.bin", "c": "../out.safetensors"}}).encode()
    base = {"config.json": b"{}", "merges.txt": b"", "model.safetensors.index.json": index, "part.safetensors": weights}
    sent = {"base": base, "lora": {"adapter_config.json": b"{}", "adapter_model.safetensors": weights}}
    kept = {"modeling.py": b"1", "tokenizer.py": b"1", "notes.txt": b"private", "../out.safetensors": weights}
    kept["model-of-a-customer.safetensors"] = weights
    kept |= dict.fromkeys(["part.bin", "vocab.pkl", "words.model", "model-2.safetensors"], pickled)
    for folder, files in sent.items():
        (tmp_path / folder).mkdir()
        for name, content in (files | kept).items():
            (tmp_path / folder / name).write_bytes(content)
    table = {"model": {"path": str(tmp_path / "base/config.json")}, "lora": {"adapter": str(tmp_path / "lora")}}
    inputs = model_inputs(table)
    paths = serve_and_fetch(inputs)
    assert {path.name: read_files(path) for path in paths.values()} == sent
    assert serve_and_fetch({KEY: data, **inputs}).items() > paths.items(), "other data reuses the cached model"
    with pytest.raises(DataError, match="shared model exceeds `--max-data`"):
        serve_and_fetch(inputs, max_bytes=10)


@pytest.mark.parametrize("name", ["modeling.py", "pytorch_model.bin", "tokenizer.model"])
def test_code_and_pickles_in_a_received_model_are_refused(cache, name):
    body = pickle.dumps([1])
    served = fake_server(body, content=body, name=f"0/base/{name}", path="0/base", key="model.path")
    with served as (address, _), pytest.raises(ClusterError, match="pickle"):
        fetch(address, ["model.path"])
    assert not any(read_files(cache).values())


@pytest.mark.parametrize("table", [{"model": {"path": "/elsewhere/base"}}, {"lora": {"adapter": "/elsewhere/lora"}}])
def test_a_missing_local_model_names_the_option(table, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    offer = Offer(table, "job", "1", resuming=False)
    with pytest.raises(ConfigError, match="--invite --share-model"):
        local_recipe(offer, local_run_folder(offer, None), [], allow_code=False, download=fetch)


def test_data_file_with_a_token_stays_behind(data, cache, capsys):
    (data / "notes.txt").write_text(TOKEN)
    assert "a.jsonl" in read_files(serve_and_fetch({KEY: data})[KEY])
    assert find_token(cache) == []
    assert "notes.txt' is not sent" in capsys.readouterr().out
