"""Serve a run's HTML report on the loopback interface, and keep it current during training."""

from __future__ import annotations

import contextlib
import secrets
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import cast

from trainingkit.core.runfolder import RunFolder
from trainingkit.report import steptable
from trainingkit.report.page import plotly, render
from trainingkit.report.rundata import RunData, RunReader
from trainingkit.report.status import RunStatus, build_status

ADDRESS = "127.0.0.1"
MAX_CPU_SHARE = 0.1
"""The fraction of a core that refreshing may take from training. Long runs are refreshed less often."""
CONTENT_POLICY = "default-src 'self' 'unsafe-inline' data: blob:; frame-ancestors 'none'"


class LiveReport:
    """The latest rendering of a run, shared by all browser tabs."""

    def __init__(self, run: RunFolder, price_per_hour: float | None = None) -> None:
        self._run = run
        self._reader = RunReader(run)
        self._price_per_hour = price_per_hour
        self._lock = threading.Lock()
        self._data: RunData | None = None
        self._table = steptable.build(())
        self._status: RunStatus | None = None
        self._html = ""
        self._render_cpu_s = 0.0
        self._next_read_s = 0.0

    @property
    def has_folder(self) -> bool:
        """Whether the run folder is still where it was."""
        return self._run.root.is_dir()

    def html(self) -> str:
        """Return the report. The text changes only when the run's records or its status do."""
        with self._lock:
            if time.monotonic() >= self._next_read_s:
                self._refresh()
            return self._html

    def _refresh(self) -> None:
        start_cpu_s = time.thread_time()
        data = self._reader.read()
        has_new_data = data != self._data
        if has_new_data:
            self._table = steptable.build(data.ranks)
        status = build_status(data, self._table)  # A stall or a kill changes it without any new record.
        cpu_s = time.thread_time() - start_cpu_s
        if has_new_data or status != self._status:
            self._html = render(data, status, price_per_hour=self._price_per_hour, live=True)
            self._data = data
            self._status = status
            # One slow rendering, which may have imported PyTorch, must not leave an outdated state on the page.
            render_cpu_s = time.thread_time() - start_cpu_s
            cpu_s = min(render_cpu_s, self._render_cpu_s)
            self._render_cpu_s = render_cpu_s
        self._next_read_s = time.monotonic() + cpu_s / MAX_CPU_SHARE


class ReportServer(ThreadingHTTPServer):
    """Serves the report and Plotly's script. No URL is ever mapped to a file.

    The report quotes training data, and every user of the machine can reach the port. All paths therefore start with a
    random token, which only `url` reveals.

    Args:
        port: The TCP port, or 0 for any free one.

    Raises:
        OSError: If the port cannot be opened.
    """

    def __init__(self, report: LiveReport, port: int) -> None:
        self.token = secrets.token_hex(24)
        self.report = report
        self.routes = {"": ("text/html", report.html), "plotly.js": ("text/javascript", plotly)}
        super().__init__((ADDRESS, port), _Handler)

    @property
    def url(self) -> str:
        """The address to open in a browser."""
        return f"http://{ADDRESS}:{self.server_port}/{self.token}/"


class _Handler(BaseHTTPRequestHandler):
    timeout = 60

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # the tab was closed
            super().handle()

    def do_GET(self) -> None:
        # A website could otherwise read the report by pointing its own name at 127.0.0.1. SSH tunnels change the port.
        if self.headers.get("Host", "").partition(":")[0].lower() not in (ADDRESS, "localhost"):
            self.send_error(HTTPStatus.FORBIDDEN, explain=f"Open the report as {ADDRESS} or localhost")
            return
        server = cast("ReportServer", self.server)
        path = self.path.partition("?")[0]
        prefix = f"/{server.token}/"
        if not secrets.compare_digest(path[: len(prefix)].encode(), prefix.encode()):
            self.send_error(HTTPStatus.FORBIDDEN, explain="Open the whole address that `trainingkit watch` has printed")
            return
        route = server.routes.get(path.removeprefix(prefix))
        if route is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        if not server.report.has_folder:
            self.send_error(HTTPStatus.GONE, explain="The run folder was moved or deleted")
            return
        content_type, content = route
        body = content().encode(errors="replace")
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", f"{content_type}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", CONTENT_POLICY)
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Referrer-Policy", "no-referrer")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Keep the browser's polling out of the terminal."""
