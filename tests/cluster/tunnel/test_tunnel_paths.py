"""The tunnel through routers, proxies and faulty paths. All of them are in labs, which have no route out."""

from __future__ import annotations

import contextlib
import re
import shlex
import signal
import sys
from collections.abc import Callable, Iterator

import pytest

from ranks.polling import until
from support.elastic_runs import prepare
from support.homes import DEADLINE_S, FRIEND, HOME, OUTER_SUBNET, ROUTER, Machines
from support.system import require_program
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit_lab.netlab import Lab, LabSpec, PortMapping

pytestmark = pytest.mark.long
HUB = """
import sys
from trainingkit.cli.host_options import parse_invite_options
from trainingkit.cluster import network
from trainingkit.launch.hosts.invitations import open_hub

def echo(connection, _peer):
    while data := connection.recv(1 << 20):
        connection.sendall(data)

with open_hub(parse_invite_options(None, sys.argv[1] or None, None), None, print) as tunnel:
    network.ThreadedServer(network.listen(network.Address(tunnel.ip, 7000)), echo, name="echo")
    print(tunnel.invitation.reveal())
    tunnel.wait()
"""
JOINER = """
import random, sys, threading, psutil
from trainingkit.cli.host_options import parse_join_target
from trainingkit.cluster import network
from trainingkit.launch.hosts.invitations import join_hub

options = parse_join_target(sys.argv[1], *sys.argv[3:])
with join_hub(options.invitation, options, print, timeout_s=170) as tunnel:
    connection = network.connect(network.Address(tunnel.state().hub_ip, 7000), timeout_s=170)
    data = random.Random(0).randbytes(int(sys.argv[2]))
    threading.Thread(target=connection.sendall, args=(data,)).start()
    assert connection.makefile("rb").read(len(data)) == data
    peers = [each.raddr for each in psutil.Process(tunnel.pid).net_connections() if each.raddr]
    print("echoed over", sum(peer.port == 29400 for peer in peers), "connections")
    connection.close()
"""
STRANGER = """
import contextlib, os, socket, sys, time
from trainingkit.cluster.tunnel.streams import tls_context

address = sys.argv[1], 29400
wrong = tls_context(os.urandom(32), is_server=False)
wrong.verify_mode = 0
for wrap in (wrong.wrap_socket, lambda connection: connection):
    connection = socket.create_connection(address)
    with contextlib.suppress(OSError), wrap(connection) as connection:
        connection.sendall(b'["register",3,"127.64.0.1"]\\n')
        assert not connection.recv(100)
idle = [socket.create_connection(address) for _ in range(300)]
print("refused")
time.sleep(1000)
"""
FORWARDER = """
import contextlib, socket, threading

def copy(source, target):
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)

server = socket.create_server(("", 29448))
print("listening")
while outer := server.accept()[0]:
    inner = socket.create_connection(("127.0.0.1", 29400))
    for ends in ((outer, inner), (inner, outer)):
        threading.Thread(target=copy, args=ends, daemon=True).start()
"""
TELEVISION = """
import http.server, socket, socketserver, threading

PAGE = b"<root><device><deviceType>urn:schemas-upnp-org:device:MediaRenderer:1</deviceType></device></root>"
ANSWER = ["HTTP/1.1 200 OK", "ST: upnp:rootdevice", "USN: uuid:1::upnp:rootdevice"]
ANSWER += ["LOCATION: http://192.168.1.1:4000/tv.xml", "", ""]

class Description(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", str(len(PAGE)))
        self.end_headers()
        self.wfile.write(PAGE)

threading.Thread(target=socketserver.TCPServer(("", 4000), Description).serve_forever, daemon=True).start()
searches = socket.socket(type=socket.SOCK_DGRAM)
searches.bind(("", 1900))
group = socket.inet_aton("239.255.255.250") + socket.inet_aton("192.168.1.1")
searches.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
print("listening")
while True:
    request, sender = searches.recvfrom(2000)
    if b"upnp:rootdevice" in request:
        searches.sendto("\\r\\n".join(ANSWER).encode(), sender)
"""
UPNP = ("enable_upnp=yes", "enable_natpmp=no")
NAT_PMP = ("enable_upnp=no", "enable_natpmp=yes")


@pytest.fixture
def open_lab(can_lab, tmp_path) -> Iterator[Callable[..., Machines]]:
    require_program("nft")
    with contextlib.ExitStack() as stack:
        yield lambda **spec: Machines(stack.enter_context(Lab(LabSpec(disks=tmp_path / "disks", **spec))), tmp_path)


def start_hub(machines: Machines, public: str = "", program: str = HUB):
    process = machines.start(0, "hub", sys.executable, "-c", program, public)
    return process, machines.expect("hub", r"(tk1://\S+)\n")[1]


def join_command(invitation: str, size: int = 100_000) -> list[str]:
    return [sys.executable, "-c", JOINER, invitation, str(size)]


@pytest.mark.parametrize("settings", [UPNP, NAT_PMP], ids=["upnp", "nat-pmp"])
def test_mapped_port_admits_only_the_friend_and_ends_with_a_killed_launcher(open_lab, settings) -> None:
    machines = open_lab(hosts=3)
    machines.build_home(*settings)
    hub, invitation = start_hub(machines, "auto")
    assert Invitation.parse(invitation).hosts == (f"{OUTER_SUBNET}.1", "192.168.1.2")
    machines.start(FRIEND, "stranger", sys.executable, "-c", STRANGER, f"{OUTER_SUBNET}.1")
    machines.expect("stranger", "^refused")
    assert "echoed" in machines.run(FRIEND, *join_command(invitation))
    assert machines.has_mapping()
    hub.kill()
    until(lambda: not machines.has_mapping(), deadline_s=DEADLINE_S, what="the mapping's removal")


@pytest.mark.parametrize("settings", [UPNP, NAT_PMP], ids=["upnp", "nat-pmp"])
def test_renewal_restores_a_lost_mapping_at_another_outer_port(open_lab, settings) -> None:
    loses_mapping = """
from trainingkit.cluster.tunnel import router

def request_and_lose(port, request=router.request_port):
    lease = request(port)
    router.release(lease)
    return lease._replace(renew_s=1)

router.request_port = request_and_lose
"""
    machines = open_lab(hosts=3)
    machines.build_home(*settings, "deny 29400 0.0.0.0/0 0-65535")
    _, invitation = start_hub(machines, "auto", loses_mapping + HUB)
    assert [candidate.port for candidate in Invitation.parse(invitation).candidates] == [29401, 29400]
    assert "echoed" in machines.run(FRIEND, *join_command(invitation))


@pytest.mark.parametrize("settings", [UPNP, NAT_PMP], ids=["upnp", "nat-pmp"])
def test_cgnat_is_named_with_the_way_around_it(open_lab, settings) -> None:
    machines = open_lab(hosts=3)
    machines.build_home(*settings, subnet="100.64.0")
    start_hub(machines, "auto")
    assert "CGNAT" in machines.output("hub")
    assert "`join --public auto" in machines.output("hub")
    assert not machines.has_mapping()


def test_a_television_is_not_taken_for_a_router_behind_cgnat(open_lab) -> None:
    machines = open_lab(hosts=3)
    machines.connect_home()
    machines.start(ROUTER, "television", sys.executable, "-c", TELEVISION)
    machines.expect("television", "listening")
    start_hub(machines, "auto")
    assert "GET /tv.xml" in machines.output("television")
    assert "No router offers a port" in machines.output("hub")
    assert "CGNAT" not in machines.output("hub")


def test_without_the_option_no_router_is_asked_and_both_sides_name_it(open_lab) -> None:
    machines = open_lab(hosts=3)
    machines.build_home("enable_upnp=yes", "enable_natpmp=yes")
    count = "type filter hook prerouting priority 0; ip saddr 192.168.1.2 counter;"
    machines.shell(ROUTER, f"nft 'table ip watch {{ chain sent {{ {count} }}; }}'")
    _, invitation = start_hub(machines)
    assert "add --public auto" in machines.output("hub")
    machines.start(FRIEND, "friend", *join_command(invitation))
    machines.expect("friend", "only private addresses.*--public auto")
    assert "packets 0 " in machines.shell(ROUTER, "nft list table ip watch")


def test_joiner_with_the_hubs_private_address_does_not_take_itself_for_the_hub(open_lab) -> None:
    machines = open_lab(nat=(0, 1), ports=(PortMapping(0, 40123, 29400),))
    invitation = Invitation.parse(start_hub(machines, f"{machines.lab.address(0)}:40123")[1])
    private_first = invitation.with_candidates(invitation.candidates[::-1]).reveal()
    assert "echoed" in machines.run(1, *join_command(private_first), ":29400")
    assert "own network" not in machines.run(1, *join_command(private_first))


def test_joiner_uses_its_proxy_and_explains_a_refused_port(open_lab, tmp_path) -> None:
    program = require_program("tinyproxy")
    machines = open_lab(hosts=3)
    config = tmp_path / "tinyproxy.conf"
    config.write_text("Port 3128\nTimeout 600\nConnectPort 29400\nBasicAuth user hunter2\n")
    machines.start(2, "proxy", program, "-d", "-c", str(config))
    machines.shell(1, f"ip route add blackhole {machines.lab.address(0)}")
    _, invitation = start_hub(machines)
    url = f"http://user:hunter2@{machines.lab.address(2)}:3128"
    assert "echoed over 0 connections" in machines.run(1, *join_command(invitation), ALL_PROXY=url)
    machines.start(1, "refused", *join_command(invitation.replace(":29400", ":29401")), https_proxy=url)
    machines.expect("refused", "https_proxy answers .403.*only port 443")
    assert "hunter2" not in machines.output("refused")


def test_packet_loss_adds_lanes_and_the_data_stays_in_order(open_lab) -> None:
    machines = open_lab(delay_s=0.03, loss=0.02)
    assert "congctl cubic" in machines.shell(0, "ip route")
    machines.run(1, *join_command(start_hub(machines)[1], 4_000_000))
    assert int(machines.expect("run", r"echoed over (\d+)")[1]) > 3


def test_a_hub_behind_a_port_forwarder_adds_lanes_for_what_it_sends(open_lab) -> None:
    machines = open_lab(delay_s=0.03, loss=0.02)
    machines.start(0, "forwarder", sys.executable, "-c", FORWARDER)
    machines.expect("forwarder", "listening")
    # Only the hub sends, so the joiner's own sockets see no reason for another lane.
    sender = HUB.replace("connection.sendall(data)", "connection.sendall(random.Random(0).randbytes(4_000_000))")
    _, invitation = start_hub(machines, program=f"import random{sender}")
    receiver = JOINER.replace("args=(data,)", "args=(b'go',)").replace("29400", "29448")
    machines.run(1, sys.executable, "-c", receiver, invitation.replace(":29400", ":29448"), "4000000")
    assert int(machines.expect("run", r"echoed over (\d+)")[1]) > 3


@pytest.mark.parametrize("receiver", [0, 1])
def test_path_that_drops_large_packets_is_repaired_and_named(open_lab, receiver) -> None:
    machines = open_lab()
    for host in machines.lab.hosts:
        machines.shell(host, "ip link set eth0 gso_max_segs 1")
    drop = "type filter hook input priority 0; iifname eth0 meta length > 1400 drop;"
    machines.shell(receiver, f"nft 'table ip path {{ chain large {{ {drop} }}; }}'")
    assert "drop large packets" in machines.run(1, *join_command(start_hub(machines)[1]))


def test_joiners_port_is_enough_and_both_hosts_name_a_different_package(open_lab) -> None:
    machines = open_lab(nat=(0, 1), ports=(PortMapping(1, 40123, 29400),))
    lab = machines.lab
    sites = [lab.disk(host).home / "site-packages" for host in lab.hosts]
    for site, version in zip(sites, ("1.4", "2.9"), strict=True):
        (site / "shoplib.dist-info").mkdir(parents=True)
        (site / "shoplib.dist-info/METADATA").write_text(f"Name: shoplib\nVersion: {version}\n")
        (site / "shoplib.py").touch()
    (lab.disk(HOME).work / "train.py").write_text("import shoplib\nprint('RAN')")
    command = (sys.executable, "-m", "trainingkit")
    variables = {"RUNPOD_PUBLIC_IP": lab.address(1), "RUNPOD_TCP_PORT_29400": "40123", "PYTHONPATH": str(sites[1])}
    rented = machines.start(1, "rented", *command, "join", "--public", "auto", "--allow-code", **variables)
    option = machines.expect("rented", r"(--invite) (tk1://\S+)\n").groups()
    output = machines.run(HOME, *command, "launch", "--hosts", "2", *option, "train.py", PYTHONPATH=str(sites[0]))
    assert rented.wait(DEADLINE_S) == 0
    assert "RAN" in machines.output("rented")
    assert "h1 has shoplib 2.9 instead of 1.4" in output
    assert " shoplib==1.4 " in machines.output("rented")


def test_auto_sees_the_upload_limit_and_stop_and_resume_reopen_the_routers_port(open_lab) -> None:
    machines = open_lab(hosts=3)
    machines.build_home(*UPNP)
    for host in (HOME, FRIEND):
        prepare(machines.lab.disk(host).work)
    command = (sys.executable, "-m", "trainingkit")
    settings = ("run.steps=100000", "model.args.pause_s=0.3", "sync.codec=auto", "batch.global=4", "eval.every=0")
    options = [f"--set={setting}" for setting in settings]
    owner = machines.start(HOME, "owner", *command, "train", "job.toml", *options, "--invite", "--public", "auto")
    invitation = machines.expect("owner", r"trainingkit join (tk1://\S+)\n")[1]
    friend = machines.start(FRIEND, "friend", *command, "join", invitation, "--allow-code", "--max-upload", "2mbit")
    measured = machines.expect("owner", r"Compression level .*: at (?:about )?([\d.]+) Mbit/s")
    assert float(measured[1]) < 4, "the link itself is not shaped"
    machines.expect("friend", r"(?s)has joined(.*?\nstep +\d+/){3}")

    owner.send_signal(signal.SIGINT)
    assert owner.wait(DEADLINE_S) == 75
    until(lambda: not machines.has_mapping(), deadline_s=DEADLINE_S, what="the end of the mapping")
    machines.run(HOME, *command, *shlex.split(machines.expect("owner", "the others: trainingkit (.*)")[1]))
    assert friend.wait(DEADLINE_S) == 75
    assert "The request came from h0." in machines.output("friend")

    back = shlex.split(machines.expect("friend", "next step: trainingkit (.*)")[1])
    machines.start(HOME, "owner", *command, "resume")
    machines.start(FRIEND, "friend", *command, *back)
    machines.expect("owner", "(?s)Connecting as before: [^\n]*--public auto.*2 workers continue")
    assert re.search("uploads at most 2 Mbit/s", machines.output("friend"))
