"""What `join` accepts from the first host, served here by the test on loopback, and bad multi-host options."""

import json
import socket
import threading
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trainingkit.config.local_settings import as_overrides, moved_inputs
from trainingkit.core import toml
from trainingkit.launch.hosts.lobby import VERSION
from trainingkit.launch.hosts.offer import Offer, local_recipe, local_run_folder

RECIPE = {"run": {"steps": 1}, "model": {"kind": "llama"}, "data": {"kind": "text", "path": "/elsewhere/a.txt"}}


def offer_line(*, version=VERSION, name="job", **tables):
    """Return the JSON message in which a coordinator offers its run to a joining host."""
    body = {"recipe": RECIPE | tables, "run_name": name, "launch_id": "1", "resuming": False}
    return json.dumps(["offer", ["first", version, body]])


CASES = {
    "version": (offer_line(version="0.0"), 2, "0.0 on first (127.0.0.1)"),
    "release 0.2.0": (offer_line(version="0.2.0"), 2, "Install the same version"),
    "folder": (offer_line(name="../outside"), 2, "--folder PATH"),
    "code": (offer_line(model={"kind": "Python", "ref": "models:build"}), 2, "--allow-code"),
    "missing": (offer_line(), 2, "join with --data PATH"),
    "other service": ("HTTP/1.1 400 Bad Request", 1, "ended before the run started"),
    "nesting": ("[" * 50_000, 1, "ended before the run started"),
    "malformed": ('["offer", 3]', 1, "malformed message"),
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TORCH_CPP_LOG_LEVEL", "ERROR")


@pytest.mark.parametrize("case", CASES)
def test_join_refuses_an_invalid_run_offer_before_writing_files(command, case):
    line, code, message = CASES[case]

    def send_offer():
        with server.accept()[0] as connection, connection.makefile("rb") as replies:
            connection.sendall(line.encode() + b"\n")
            replies.read()

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=send_offer, daemon=True)
        thread.start()
        ended = command("join", f"127.0.0.1:{server.getsockname()[1]}")
        thread.join()
    assert ended.code == code and message in ended.stderr, ended.stderr
    assert not Path("runs").exists()


def test_remote_recipe_cannot_set_the_local_run_folder_or_trackers(tmp_path):
    (tmp_path / "a.txt").touch()
    tables = {"run": {"steps": 1, "folder": str(tmp_path / "chosen")}, "trackers": [{"kind": "tensorboard"}]}
    offer = Offer(RECIPE | tables, "job", "1", resuming=False)
    recipe = local_recipe(offer, local_run_folder(offer, None), [], allow_code=False)
    assert recipe.run.folder == tmp_path / "runs/job" and not recipe.trackers
    assert recipe.data["path"] == str(tmp_path / "a.txt")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("train --hosts 0", "out of range"),
        ("train --listen 127.0.0.1", "needs `--hosts`"),
        ("train --hosts 2 --listen 127.0.0.1:{port}", "Cannot listen"),
        ("train --hosts 2 --trusted-network --listen 127.0.0.1:{port}", "Cannot listen"),
        ("join 127.0.0.1:99999", "not valid"),
    ],
)
def test_bad_options_are_refused(command, words, message):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        ended = command(*words.format(port=taken.getsockname()[1]).split())
    assert ended.code == 2 and message in ended.stderr


def test_deleted_input_is_not_replaced_by_another_file_of_the_same_name(tmp_path):
    (tmp_path / "a.txt").touch()
    assert moved_inputs({"data": {"path": str(tmp_path / "data/a.txt")}}, tmp_path / "runs/job") == {}


@given(st.text() | st.lists(st.dictionaries(st.text(), st.text() | st.integers(-9, 9), max_size=2), max_size=2))
def test_values_survive_being_written_as_overrides(value):
    assert toml.apply_overrides({}, as_overrides({"a.b": value})) == {"a": {"b": value}}
