"""SeaweedFS on loopback, as a real S3 server behind `support.buckets`. It checks signatures, which moto does not."""

from __future__ import annotations

import contextlib
import http.client
import json
import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from ranks import until
from support.buckets import KEY_ID, SECRET, WsgiApp
from support.ports import reserve_port
from support.system import require_program

_HOP_HEADERS = {"connection", "transfer-encoding", "date", "server"}


@contextlib.contextmanager
def seaweed(folder: Path) -> Iterator[WsgiApp]:
    """Start a server that stores its data in `folder`, and yield an application that forwards requests to it."""
    program = require_program("weed")
    credentials = [{"accessKey": key, "secretKey": SECRET} for key in (KEY_ID, "oracle")]
    identity = {"name": "tests", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    services = [f"{name}.port{kind}" for name in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = {service: reserve_port() for service in services}
    options = {"dir": folder, "ip": "127.0.0.1", "ip.bind": "127.0.0.1", "s3.ip.bind": "127.0.0.1", **ports}
    options |= {"master.telemetry": "false", "s3.port.iceberg": 0, "s3.config": folder / "s3.json"}
    options |= {"master.volumeSizeLimitMB": 64, "volume.max": 100, "volume.minFreeSpace": 0}
    options |= {"master.raftHashicorp": "true", "master.electionTimeout": "1s"}
    options |= {"filer.localSocket": "filer.sock", "s3.localSocket": "s3.sock"}
    command = [program, "server", "-s3", *(f"-{name}={value}" for name, value in options.items())]

    def connect(service: str) -> contextlib.closing[http.client.HTTPConnection]:
        return contextlib.closing(http.client.HTTPConnection("127.0.0.1", ports[f"{service}.port"], timeout=120))

    def answers(service: str, path: str) -> bool:
        with contextlib.suppress(OSError), connect(service) as connection:
            connection.request("GET", path)
            return connection.getresponse().status == 200
        return False

    def is_ready() -> bool:
        assert server.poll() is None, (folder / "log").read_text()
        return answers("s3", "/healthz") and answers("master", "/dir/assign")

    def forward(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        from werkzeug.wrappers import Request

        request = Request(environ)
        headers = {name: value for name, value in request.headers if name.lower() not in {*_HOP_HEADERS, "expect"}}
        with connect("s3") as connection:
            connection.request(request.method, environ["RAW_URI"], request.get_data(), headers)
            response = connection.getresponse()
            kept = [(name, value) for name, value in response.getheaders() if name.lower() not in _HOP_HEADERS]
            start_response(f"{response.status} {response.reason}", kept)
            return [response.read()]

    with open(folder / "log", "wb") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as server:
        try:
            until(is_ready, deadline_s=120, what="SeaweedFS", every_s=0.2)
            yield forward
        finally:
            server.kill()
            for service, port in ports.items():  # It offers no option to put these elsewhere.
                Path(f"/tmp/seaweedfs-{service.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)
