"""A local HTTP server that answers the requests `huggingface_hub` makes to download a model."""

import contextlib
import hashlib
import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

from huggingface_hub import constants, file_download

NAME = "acme/tiny"
_ROUTE = re.compile(
    r"(?:/api/models|/api/datasets|/datasets)?/([^/]+/[^/]+)(?:/(revision|tree|resolve)/([^/]+)/?(.*))?"
)


class MockHub(ThreadingHTTPServer):
    """Serves the repository `NAME`. Clear `responding` to make it accept connections without answering.

    `downloads` lists the files that were sent whole. Clear `serves_ranges` to ignore the Range header. `refusals` maps
    a part of the path to the status and headers with which such requests are answered.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.commits, self.main, self.requests, self.gated = {}, "", [], False
        self.downloads, self.serves_ranges, self.refusals = [], True, {}
        self.responding = threading.Event()
        self.responding.set()

    def publish(self, files: dict[str, bytes] | Path) -> str:
        """Move the main branch to a new commit with these files, and return its hash."""
        if isinstance(files, Path):
            files = {path.name: path.read_bytes() for path in files.iterdir()}
        self.main = hashlib.sha1(str(len(self.commits)).encode()).hexdigest()
        self.commits[self.main] = files
        return self.main

    def stop(self):
        self.responding.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        hub = self.server
        hub.requests.append(self.path)
        hub.responding.wait()
        refusal = next((each for part, each in hub.refusals.items() if part in self.path), None)
        status, headers, body = (*refusal, b"") if refusal else self._answer(hub)
        with contextlib.suppress(ConnectionError):
            self.send_response(status)
            for key, value in {**headers, "Content-Length": str(len(body))}.items():
                self.send_header(key, value)
            self.end_headers()
            self.wfile.write(body if self.command == "GET" else b"")

    def do_HEAD(self):
        self.do_GET()

    def _answer(self, hub):
        """Return the status, headers and body of the response to the current request."""
        route = _ROUTE.fullmatch(unquote(urlsplit(self.path).path))
        if route is None or route[1] != NAME:
            return 401, {"X-Error-Code": "RepoNotFound"}, b""
        _, action, revision, file = route.groups()
        commit = hub.main if revision in (None, "main") else revision
        if commit not in hub.commits:
            return 404, {"X-Error-Code": "RevisionNotFound"}, b""
        files = hub.commits[commit]
        oids = {name: hashlib.sha1(content).hexdigest() for name, content in files.items()}
        if action == "resolve":
            if hub.gated:
                return 401, {"X-Error-Code": "GatedRepo"}, b""
            if file not in files:
                return 404, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit}, b""
            return self._send_file(file, files[file], {"X-Repo-Commit": commit, "ETag": f'"{oids[file]}"'})
        tree = [{"type": "file", "path": name, "size": len(files[name]), "oid": oids[name]} for name in files]
        info = {"id": NAME, "sha": commit, "siblings": [{"rfilename": name} for name in files]}
        return 200, {}, json.dumps(tree if action == "tree" else info).encode()

    def _send_file(self, name, content, headers):
        """Return the response for a file or its requested byte range, and record full downloads."""
        if self.server.serves_ranges and (span := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))):
            return 206, headers, content[int(span[1]) : int(span[2]) + 1]
        if self.command == "GET":
            self.server.downloads.append(name)
        return 200, headers, content

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def mock_hub(monkeypatch, cache: Path):
    """Point this process's `huggingface_hub` at a new mock server and an empty cache."""
    hub = MockHub()
    threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
    endpoint = f"http://127.0.0.1:{hub.server_port}"
    settings = {
        "ENDPOINT": endpoint,
        "HUGGINGFACE_CO_URL_TEMPLATE": endpoint + "/{repo_id}/resolve/{revision}/{filename}",
        "HF_HUB_CACHE": str(cache),
        "HF_HUB_OFFLINE": False,
        "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
        "HF_HUB_DISABLE_TELEMETRY": True,
    }
    for name, value in settings.items():
        monkeypatch.setattr(constants, name, value)
        if hasattr(file_download, name):  # Before version 1, this module has its own copy of the URL template.
            monkeypatch.setattr(file_download, name, value)
    try:
        yield hub
    finally:
        hub.stop()
