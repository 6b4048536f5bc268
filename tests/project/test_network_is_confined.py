"""Only `cluster/network.py` creates sockets, stores and process groups that can reach another host."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "src" / "trainingkit"
NETWORK = "cluster/network.py"
EXEMPT = {
    "cluster/tunnel/": "it is the transport to which the network module redirects connections",
    "cluster/interface.py": "it connects a UDP socket only to look up a route, which sends no packet",
    "report/live.py": "it serves a page to the user's browser, not to other hosts of a run",
    "gpu_check/": "its ranks share one host, and create their group as a user's DDP script does",
}
"""Paths that create their own, with the reason."""
CREATORS = {
    *("socket", "create_connection", "create_server", "open_connection", "start_server", "create_datagram_endpoint"),
    *("TCPServer", "ThreadingTCPServer", "UDPServer", "HTTPServer", "ThreadingHTTPServer"),
    *("TCPStore", "rendezvous", "init_process_group", "new_group", "new_subgroups", "split_group"),
    *("ProcessGroupGloo", "ProcessGroupNCCL", "init_device_mesh", "DeviceMesh"),
}
OWN_MODULE = re.compile(r"trainingkit(?!\.compat)")
"""Our own functions may share a name with PyTorch's. `compat` re-exports the originals."""


def _foreign_names(tree: ast.AST) -> dict[str, str]:
    """Map each name that a module imports from a library to the library's name for it."""
    names = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.asname or alias.name.partition(".")[0]: alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and not OWN_MODULE.match(node.module or ""):
            names |= {alias.asname or alias.name: alias.name for alias in node.names}
    return names


def _find_connection_calls(code: str) -> list[str]:
    """Return the calls and base classes that create a connection. Wrapping an open socket creates none."""
    tree = ast.parse(code)
    foreign, used = _foreign_names(tree), []
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and all(keyword.arg not in ("fileno", "sock") for keyword in node.keywords):
            used.append(ast.unparse(node.func).split("."))
        elif isinstance(node, ast.ClassDef):
            used += [ast.unparse(base).split(".") for base in node.bases]
    resolved = [[foreign[first], *rest] for first, *rest in used if first in foreign]
    return [".".join(parts) for parts in resolved if parts[-1] in CREATORS]


def test_sockets_are_created_only_in_the_network_module_and_exempt_packages() -> None:
    sources = {path.relative_to(SOURCE).as_posix(): path.read_text(encoding="utf-8") for path in SOURCE.rglob("*.py")}
    candidates = {path: code for path, code in sources.items() if any(name in code for name in CREATORS)}
    creators = {path: calls for path, code in candidates.items() if (calls := _find_connection_calls(code))}
    assert creators.pop(NETWORK)
    assert {path: calls for path, calls in creators.items() if not path.startswith(tuple(EXEMPT))} == {}
    assert [prefix for prefix in EXEMPT if not any(path.startswith(prefix) for path in creators)] == [], "unused"


@pytest.mark.parametrize(
    "code",
    [
        "import socket\nsocket.create_connection(address)",
        "from socket import socket as Socket\nSocket()",
        "import asyncio\nasyncio.open_connection(host, port)",
        "import socketserver\nclass Server(socketserver.ThreadingTCPServer): ...",
        "import torch.distributed as dist\ndist.new_group()",
        "import torch\ntorch.distributed.init_process_group()",
        "from trainingkit.compat.distributed import TCPStore\nTCPStore(host, port)",
        "from torch.distributed.device_mesh import init_device_mesh\ninit_device_mesh('cpu', (2,))",
    ],
)
def test_checker_finds_each_form_of_socket_creation(code: str) -> None:
    assert _find_connection_calls(code)


@pytest.mark.parametrize(
    "code",
    [
        "from trainingkit.cluster.groups import new_group\nnew_group(ranks, 1.0)",
        "import socket\nsocket.socket(fileno=descriptor)",
        "from torch.distributed.device_mesh import DeviceMesh\nDeviceMesh.from_group(group, 'cpu')",
    ],
)
def test_using_an_existing_connection_is_allowed(code: str) -> None:
    assert not _find_connection_calls(code)
