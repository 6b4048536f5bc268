"""Homes whose routers run miniupnpd, in a lab, which has no route out.

Host 0 is a machine at home, host 1 is its router, and host 2 is a friend outside. The outer subnet is a global one
only because miniupnpd refuses reserved ones.
"""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from ranks.polling import until
from support.system import require_program
from trainingkit_lab.netlab import Lab
from trainingkit_lab.netlab.process import HostProcess

DEADLINE_S = 180.0
HOME, ROUTER, FRIEND = range(3)
OUTER_SUBNET = "192.0.3"
RULES = """table inet filter {
    chain miniupnpd { }; chain prerouting_miniupnpd { }; chain postrouting_miniupnpd { }
    chain prerouting { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }
    chain postrouting { type nat hook postrouting priority 100; oifname eth0 masquerade; }
}"""


class Machines:
    """Runs commands on a lab's hosts, without this machine's proxy, and reads their output by name."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self.lab = lab
        self.folder = folder
        self._env = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}

    def start(self, host: int, name: str, *words: str, **variables: str) -> HostProcess:
        env = self._env | {"PYTHONUNBUFFERED": "1"} | variables
        with open(self.folder / f"{name}.log", "wb") as log:
            return self.lab.run(host, words, env=env, stdout=log, stderr=subprocess.STDOUT)

    def run(self, host: int, *words: str, **variables: str) -> str:
        assert self.start(host, "run", *words, **variables).wait(DEADLINE_S) == 0, self.output("run")
        return self.output("run")

    def shell(self, host: int, text: str) -> str:
        return self.run(host, "sh", "-ec", text)

    def output(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def expect(self, name: str, pattern: str) -> re.Match[str]:
        what = f"{pattern!r} in {self.folder / name}.log"
        return until(lambda: re.search(pattern, self.output(name)), deadline_s=DEADLINE_S, what=what, every_s=0.05)

    def connect_home(self, subnet: str = OUTER_SUBNET) -> None:
        """Put `HOME` behind `ROUTER`, which offers no ports."""
        require_program("nft")
        self.start(HOME, "anchor", "sh", "-c", "echo $$; exec sleep infinity")
        pid = self.expect("anchor", r"(\d+)\n")[1]
        self.shell(
            ROUTER,
            f"""ip link add lan up type veth peer name lan netns {pid}; ip address add 192.168.1.1/24 dev lan
            ip address flush eth0; ip address add {subnet}.1/24 dev eth0
            echo 1 >/proc/sys/net/ipv4/ip_forward; nft '{RULES}'""",
        )
        self.shell(
            HOME,
            """ip link set eth0 down; ip link set lan up
            ip address add 192.168.1.2/24 dev lan; ip route add default via 192.168.1.1""",
        )
        self.shell(FRIEND, f"ip address flush eth0; ip address add {subnet}.2/24 dev eth0")

    def build_home(self, *settings: str, subnet: str = OUTER_SUBNET) -> None:
        """Put `HOME` behind `ROUTER`, and start miniupnpd there with these settings."""
        program = require_program("miniupnpd")
        self.connect_home(subnet)
        lines = ["ext_ifname=eth0", "listening_ip=lan", "uuid=00000000-0000-4000-8000-000000000001", *settings]
        config = self.folder / "miniupnpd.conf"
        config.write_text("\n".join([*lines, "allow 1024-65535 192.168.1.0/24 1024-65535\n"]))
        self.start(ROUTER, "router", program, "-d", "-f", str(config), "-P", str(self.folder / "miniupnpd.pid"))
        until(lambda: re.search(":1900|:5351", self.shell(ROUTER, "ss -lun")), deadline_s=DEADLINE_S, what="miniupnpd")

    def has_mapping(self) -> bool:
        return "dnat" in self.shell(ROUTER, "nft list chain inet filter prerouting_miniupnpd")
