"""Hub names resolve to cached files, through the real `huggingface_hub` client and a local server."""

import json
import time

import pytest
from huggingface_hub import constants, hf_hub_download

from support.mock_hub import NAME, mock_hub
from trainingkit.core import hub
from trainingkit.core.errors import ConfigError
from trainingkit.launch.hosts.retry import JoinRetry

METADATA = {"config.json": b"{}", "tokenizer.json": b"[1]"}
SHARDS = {f"model-0000{n}-of-00002.safetensors": bytes([n]) for n in (1, 2)} | {"model.safetensors.index.json": b"i"}
UNUSED = {"pytorch_model.bin": b"p", "onnx/model.onnx": b"o", "modeling.py": b"c", "consolidated.safetensors": b"s"}


@pytest.fixture
def server(monkeypatch, tmp_path):
    """Yield a mock Hub that serves one sharded model."""
    monkeypatch.chdir(tmp_path)
    with mock_hub(monkeypatch, tmp_path / "cache") as running:
        running.publish(METADATA | SHARDS | UNUSED)
        yield running


def resolve(name=NAME, **options):
    return hub.resolve(name, field="model.path", **options)


def read_files(resolved):
    return {path.name: path.read_bytes() for path in resolved.path.iterdir()}


def test_only_the_requested_files_are_downloaded(server):
    assert read_files(resolve()) == METADATA
    assert read_files(resolve(files=hub.WEIGHT_FILES)) == METADATA | SHARDS


def test_branch_resolves_to_the_latest_commit_and_cached_commit_needs_no_request(server):
    first = resolve().commit
    second = server.publish(METADATA | {"config.json": b"new"})
    assert resolve().commit == second != first
    server.requests.clear()
    assert read_files(resolve(revision=first)) == METADATA
    assert server.requests == []


def test_an_interrupted_download_is_completed(server):
    (resolve(files=hub.WEIGHT_FILES).path / "model-00002-of-00002.safetensors").unlink()
    assert read_files(resolve(files=hub.WEIGHT_FILES, revision=server.main)) == SHARDS


def test_a_local_folder_takes_precedence_unless_a_revision_is_given(server, tmp_path):
    (tmp_path / NAME).mkdir(parents=True)
    assert resolve().commit is None
    assert server.requests == []
    assert resolve(revision="main").commit == server.main


@pytest.mark.parametrize("outage", ["refused", "silent", "offline"])
def test_the_cache_is_used_when_the_hub_is_unavailable(server, monkeypatch, capsys, outage):
    cached = resolve()
    monkeypatch.setattr(hub, "CACHED_TIMEOUT_S", 0.05)
    if outage == "refused":
        server.stop()
    elif outage == "silent":
        monkeypatch.setattr(hub, "TIMEOUT_S", 0.05)
        server.responding.clear()
    else:
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert resolve() == resolve() == cached
    assert capsys.readouterr().err.count(f"using cached commit {server.main[:12]}") == 1
    with pytest.raises(ConfigError, match="HF_HUB_OFFLINE" if outage == "offline" else "could not be downloaded"):
        resolve(files=hub.WEIGHT_FILES)


def test_errors_distinguish_missing_models_missing_revisions_and_gated_models(server):
    with pytest.raises(ConfigError, match="no local path and no accessible Hub model"):
        resolve("acme/tiyn")
    with pytest.raises(ConfigError, match="no such revision"):
        resolve(revision="v9")
    server.gated = True
    with pytest.raises(ConfigError, match=r"(?s)is gated.*hf auth login"):
        resolve()


@pytest.mark.parametrize("pinned", [False, True])
def test_files_that_another_program_did_not_cache_are_fetched(server, pinned):
    files = METADATA | {"generation_config.json": b"g"}
    commit = server.publish(files)
    for name in METADATA:
        hf_hub_download(NAME, name)
    assert read_files(resolve(revision=commit if pinned else None)) == files


def test_hub_timeout_is_not_repeated_for_a_partly_cached_commit(server, monkeypatch):
    hf_hub_download(NAME, "config.json")
    monkeypatch.setattr(hub, "CACHED_TIMEOUT_S", 0.05)
    server.responding.clear()
    first = resolve(revision=server.main)
    server.responding.set()
    assert read_files(resolve(revision=server.main)) == read_files(first) == {"config.json": b"{}"}


@pytest.mark.parametrize("shard", ["model.safetensors", "pytorch_model-1-of-1.safetensors", "parts/a[0].safetensors"])
def test_only_weight_files_listed_in_the_safetensors_index_are_downloaded(server, shard):
    index = json.dumps({"weight_map": {"w": shard}}).encode()
    commit = server.publish(METADATA | UNUSED | {"model.safetensors.index.json": index, shard: b"w"})
    resolved = resolve(files=hub.WEIGHT_FILES)
    assert hub.matching_files(resolved.path, ["**/*.safetensors"]) == [resolved.path / shard]
    server.requests.clear()
    assert resolve(files=hub.WEIGHT_FILES, revision=commit) == resolved
    assert server.requests == []


def refused_call(server, request_kind, status, headers):
    """Make the Hub refuse one kind of request, and return a function that needs it."""
    shard = hub.HubFile(NAME, resolve().path, min(SHARDS), 1)
    server.refusals["/api/" if request_kind == "api" else "/resolve/"] = status, headers
    calls = {"shard": shard.download, "range": lambda: shard.read(0, 1)}
    return calls.get(request_kind, lambda: resolve(files=hub.WEIGHT_FILES))


@pytest.mark.parametrize("request_kind", ["api", "files", "shard", "range"])
def test_a_forbidden_request_quotes_the_hub_and_is_not_retried(server, request_kind):
    call = refused_call(server, request_kind, 403, {"X-Error-Message": "This token cannot read gated repositories"})
    with pytest.raises(ConfigError, match=r"(?s)cannot read gated.*fine-grained token") as caught:
        call()
    assert "network" not in str(caught.value) and "Internet" not in str(caught.value)
    with pytest.raises(ConfigError) as again:
        JoinRetry(5).wait_or_raise(caught.value)
    assert again.value is caught.value
    server.refusals.clear()
    assert call()


@pytest.mark.parametrize(
    ("request_kind", "headers", "wait"),
    [
        ("api", {"RateLimit": '"api";r=0;t=55'}, "55 s"),
        ("files", {"Retry-After": "7"}, "7 s"),
        ("shard", {}, "five minutes"),
        ("range", {"Retry-After": "Fri, 01 Jan 2100 00:00:00 GMT"}, "five minutes"),
    ],
)
def test_a_rate_limit_names_the_wait_and_can_be_retried(server, monkeypatch, request_kind, headers, wait):
    monkeypatch.setattr(time, "sleep", lambda _: None)  # huggingface_hub waits and retries first.
    call = refused_call(server, request_kind, 429, headers)
    with pytest.raises(hub.HubUnreachable, match=f"(?s)limiting.*in {wait}.*hf auth login") as caught:
        call()
    assert "network" not in str(caught.value)
    server.refusals.clear()
    assert call()


def test_a_download_writes_no_progress_bar_to_a_log(server, capsys):
    assert read_files(resolve()) == METADATA and not capsys.readouterr().err
