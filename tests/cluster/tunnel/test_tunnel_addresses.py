"""An invitation lists the hub's usable addresses, and works from networks that reach only one of them."""

from __future__ import annotations

import socket
import sys

import pytest

from ranks.polling import until
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit_lab.netlab import Lab, LabSpec

DEADLINE_S = 120.0
JOIN = """
import pathlib, sys
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit.cluster.tunnel.tunnel import Tunnel

with Tunnel.join(Invitation.parse(pathlib.Path(sys.argv[1]).read_text()), timeout_s=100) as tunnel:
    assert tunnel.real_address(tunnel.state().hub_ip) == sys.argv[2]
"""
ENABLE_IPV6 = "echo 0 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6"
REMOVE_IPV4 = "ip -4 address flush dev eth0"
ADD = "ip address add dev eth0"
UNUSABLE = (
    f"{ADD} 2001:db8::99/64 nodad preferred_lft 0",
    "ip link add docker0 up type veth peer name guest",
    "ip link set guest up",
    "ip address add 172.17.0.1/16 dev docker0",
)


@pytest.mark.long
@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="no IPv6")
@pytest.mark.parametrize("has_ipv4", [True, False])
def test_invitation_works_over_each_network_of_the_hub(can_lab, tmp_path, has_ipv4) -> None:
    file = tmp_path / "invitation"
    with Lab(LabSpec(hosts=4)) as lab:
        ipv4 = f"{ADD} 100.64.0.1/24" if has_ipv4 else REMOVE_IPV4
        setups = {
            0: (ENABLE_IPV6, ipv4, f"{ADD} 2001:db8::1/64 nodad", *UNUSABLE),
            1: (ENABLE_IPV6, REMOVE_IPV4, f"{ADD} 2001:db8::2/64 nodad"),
            2: (REMOVE_IPV4, f"{ADD} 100.64.0.2/24"),
        }
        for host, commands in setups.items():
            assert lab.run(host, ["sh", "-c", " && ".join(commands)]).wait(DEADLINE_S) == 0
        expected = {1: "2001:db8::1"}
        if has_ipv4:
            expected |= {2: "100.64.0.1", 3: lab.address(0)}
        lab.run(0, [sys.executable, "-m", "trainingkit", "relay", "--invite-file", str(file)])
        until(file.exists, deadline_s=DEADLINE_S, what="the invitation")
        assert set(Invitation.parse(file.read_text()).hosts) == set(expected.values())
        joiners = [lab.run(host, [sys.executable, "-c", JOIN, str(file), ip]) for host, ip in expected.items()]
        assert set(lab.wait(joiners, DEADLINE_S)) == {0}
