"""The options of an invited run: provider variables, bad combinations, and errors that never repeat the secret."""

import os
import re
import socket
from dataclasses import replace

import pytest

from support.shared_files import TOKEN
from trainingkit.cli.host_options import hide_invitation, parse_host_options, parse_join_target
from trainingkit.cluster.network import Address
from trainingkit.cluster.tunnel.invitation import INVITATION_VARIABLE, Invitation
from trainingkit.launch.hosts.invitations import InviteOptions, describe_joining, find_mapped_port, read_invitation

INVITATION = Invitation(Address("127.0.0.1", 9), bytes(range(32)))
TEXT = INVITATION.reveal()
SECRET = TEXT.rpartition("/")[2]
RUNPOD = {"RUNPOD_PUBLIC_IP": "203.0.113.5", "RUNPOD_TCP_PORT_22": "10022"}
VAST = {"PUBLIC_IPADDR": "203.0.113.5\n", "VAST_TCP_PORT_22": "10022", "VAST_TCP_PORT_X": "1"}


@pytest.fixture(autouse=True)
def restore_log_level(monkeypatch):
    monkeypatch.setenv("TORCH_CPP_LOG_LEVEL", "ERROR")


@pytest.mark.parametrize(
    ("environment", "listen", "inner", "outer", "note"),
    [
        ({}, None, 29400, None, ""),
        ({"PUBLIC_IPADDR": "203.0.113.5"}, None, 29400, None, ""),
        (RUNPOD | {"RUNPOD_TCP_PORT_29400": "40123"}, None, 29400, 40123, "RunPod maps"),
        (RUNPOD | {"RUNPOD_TCP_PORT_70000": "10519"}, None, 10519, 10519, "RunPod maps"),
        (RUNPOD, None, 29400, None, "RunPod does not map port 29400, only 22"),
        (VAST | {"VAST_TCP_PORT_8000": "41000"}, Address("", 8000), 8000, 41000, "vast.ai maps"),
        (VAST | {"VAST_TCP_PORT_70001": "41000"}, Address("", 8000), 8000, None, "only 22, 41000"),
    ],
)
def test_public_address_is_read_from_cloud_provider_environment_variables(environment, listen, inner, outer, note):
    chosen, public, text = find_mapped_port(listen, environment)
    assert chosen == Address("", inner) and public == (outer and Address("203.0.113.5", outer))
    assert note in text and bool(text) == bool(note)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("train --share-data", "`--share-data` needs `--invite`"),
        ("train --listen :1", "`--listen` needs `--hosts`"),
        ("train --trusted-network", "`--trusted-network` needs `--hosts`"),
        ("doctor --trusted-network", "`--trusted-network` needs `--hosts`"),
        ("train --hosts 2 --trusted-network --invite", "`--invite` needs an invitation"),
        ("train --hosts 2 --trusted-network --share-data", "`--share-data` needs an invitation"),
        ("train --hosts 2 --trusted-network --public 127.0.0.1:1", "`--public` needs an invitation"),
        ("train --hosts 2 --invite --public 127.0.0.1:1 --listen :0", "fixed port"),
        (f"train --hosts 2 --trusted-network --listen 127.0.0.1:0 --set name={TOKEN}", "would receive a Hugging Face"),
        ("join ./missing", "cannot be read"),
        ("join", "No invitation or address"),
        ("join INVITE", "No invitation or address"),
        ("join 127.0.0.1 --listen :1", "`--listen` needs an invitation"),
        ("join 127.0.0.1 --max-data much", "--max-data"),
        ("launch --hosts 2 missing.py", "The script cannot be read"),
        (f"launch {os.devnull}", "either `--hosts` or `--join`"),
    ],
)
def test_bad_options_are_named(command, words, message):
    ended = command(*words.split())
    assert ended.code == 2 and message in ended.stderr, ended.stderr


@pytest.mark.parametrize("hosts", [2, "2", "1:2", "2:4"])
def test_several_hosts_use_an_invitation_unless_the_network_is_trusted(hosts):
    assert parse_host_options(hosts, None) == parse_host_options(hosts, None, invite=True)
    assert parse_host_options(hosts, None, share_data=True).invite.share_data
    assert parse_host_options(hosts, None, trusted_network=True).invite is None


@pytest.mark.parametrize(
    "words",
    [
        ["join", TEXT[:-1]],
        ["join", TEXT[:-20]],
        ["join", TEXT[2:]],
        ["join", TEXT.partition("//")[2]],
        ["join", TEXT[-62:]],
        ["join", SECRET],
        ["join", TEXT, "--workers", "many"],
        ["join", TEXT, TEXT],
        [TEXT],
        ["train", TEXT],
        ["train", f"--invite={TEXT[:-1]}", "--hosts", "2"],
        ["train", "--hosts", "2", "--invite-file", TEXT[:-1]],
        ["train", "--hosts", "2", "--invite", "--public", TEXT[:-1]],
        ["train", "--hosts", "2", "--invite", SECRET],
        ["resume", TEXT],
        ["doctor", TEXT[:-1]],
    ],
    ids=lambda words: " ".join(f"{len(word)}-chars" if len(word) > 20 else word for word in words),
)
def test_no_error_repeats_a_misplaced_or_damaged_invitation(command, words):
    ended = command(*words)
    assert ended.code == 2 and SECRET[:12] not in ended.stdout + ended.stderr, ended.stderr


def test_invitation_env_var_is_named_in_errors_and_then_unset(command, monkeypatch):
    monkeypatch.setenv(INVITATION_VARIABLE, TEXT[:-1])
    ended = command("join")
    assert ended.code == 2 and INVITATION_VARIABLE in ended.stderr and SECRET[:12] not in ended.stderr
    assert INVITATION_VARIABLE not in os.environ


def test_invitation_split_by_a_space_is_repaired_and_other_urls_are_unchanged():
    for at in range(len("tk1://"), len(TEXT)):
        with hide_invitation(["join", TEXT[:at], TEXT[at:], "--folder", "run"]) as words:
            assert words == ["join", "INVITE", "--folder", "run"] and parse_join_target(None).invitation == INVITATION
    others = ["train", "--set", "key=http://host:5000/languagemodelexperiments", "a" * 55 + "b"]
    with hide_invitation(others) as words:
        assert words == others


def test_invitation_secret_is_printed_only_if_new_and_not_saved_to_a_file(tmp_path):
    assert f"join {TEXT}\n" in describe_joining("join {}", INVITATION, InviteOptions())
    assert SECRET not in describe_joining("join {}", INVITATION, InviteOptions(INVITATION))
    moved = describe_joining("join {}", replace(INVITATION, address=Address("127.0.0.2", 7)), InviteOptions(INVITATION))
    assert SECRET not in moved and "127.0.0.2:7 in place of 127.0.0.1:9" in moved
    file = tmp_path / "team.invite"
    assert SECRET not in describe_joining("join {}", INVITATION, InviteOptions(file=file))
    assert read_invitation(file, field="FILE").reveal() == TEXT and file.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("options", "count"), [("--hosts 2", 1), ("", 0), ("--hosts 2 --resume", 0), ("--hosts 2 --dry-run", 0)]
)
def test_invitation_is_printed_early_only_for_new_multi_host_runs_and_errors_free_the_port(command, options, count):
    ended = command("train", "missing.toml", "--invite", "--listen", "127.0.0.1:0", *options.split())
    printed = re.findall(r"trainingkit join (tk\S+)", ended.stdout)
    assert ended.code == 2 and len(printed) == count
    for text in printed:
        socket.create_server(Invitation.parse(text).address).close()
