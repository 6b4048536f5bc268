"""Which joining hosts accept direct links without being asked to."""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path

import pytest

from support.system import require_program
from trainingkit.cli.host_options import parse_invite_options
from trainingkit.core.errors import ConfigError
from trainingkit.launch.hosts.invitations import open_hub
from trainingkit_lab.netlab import Lab, LabSpec

DEADLINE_S = 120.0
HOST = """
import contextlib, json, pathlib, sys
from trainingkit.cli.host_options import parse_invite_options
from trainingkit.cluster.network import Address
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit.cluster.tunnel.tunnel import Tunnel
from trainingkit.launch.hosts.invitations import join_hub

hub, role, result = sys.argv[1:]
invitation = Invitation(Address(hub, 29400), bytes(32), True)
if role == "relay":
    Tunnel.host(Address("", 29400), secret=invitation.secret, relay=True).wait()
options = parse_invite_options(role or None, None, None)
with contextlib.closing(join_hub(invitation, options, lambda _: None, timeout_s=120)) as tunnel:
    pathlib.Path(result).write_text(json.dumps(tunnel.address and tunnel.address.host))
"""
"""A host is a relay, or joins with its role as `--listen` and writes where it listens."""


@pytest.mark.long
@pytest.mark.usefixtures("can_lab")
def test_only_a_joiner_in_the_hubs_subnet_listens_and_says_how_to_refuse(tmp_path: Path) -> None:
    require_program("nft")
    roles = ("relay", "", "none", "")
    files, logs = ([tmp_path / f"{host}.{suffix}" for host in range(4)] for suffix in ("json", "log"))
    with Lab(LabSpec(hosts=4, nat=(3,))) as lab, contextlib.ExitStack() as stack:
        processes = [
            lab.run(
                host,
                [sys.executable, "-c", HOST, lab.address(0), role, str(files[host])],
                stdout=stack.enter_context(logs[host].open("wb")),
            )
            for host, role in enumerate(roles)
        ]
        assert lab.wait(processes[1:], DEADLINE_S) == [0, 0, 0]
        assert [json.loads(file.read_text()) for file in files[1:]] == [lab.address(1), None, None]
    assert ["add --listen none" in log.read_text() for log in logs[1:]] == [True, False, False]


def test_a_hub_refuses_listen_none() -> None:
    with pytest.raises(ConfigError, match="`--listen none` is not possible"):
        open_hub(parse_invite_options("none", None, None), None, lambda _: None)
