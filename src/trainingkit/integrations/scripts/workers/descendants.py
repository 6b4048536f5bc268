"""Find a process group in a worker's descendants, where neither the tunnel nor compression reaches it.

PyTorch names the threads of its backends and stores, so /proc shows them. Nothing is injected into the descendants,
and a shell or another interpreter cannot hide one. A group that exists for less than `POLL_S` may go unnoticed.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import threading
from collections.abc import Callable
from pathlib import Path

import psutil

POLL_S = 0.25
STORE_THREADS = ("pt_tcpstore",)
"""A descendant that serves a store does not meet the other ranks in the launcher's."""
GROUP_THREADS = (*STORE_THREADS, "gloo_tcp_loop", "pt_gloo_")


class DescendantWatcher:
    """Kills a descendant that has one of these threads while `is_due()` holds. Use it as a context manager.

    While `allows_helpers()` holds, descendants that meet in their own store are only noted.

    Attributes:
        offender: The command line of the killed process, or "".
        suspect: The command line of a noted process, or "". It is forgotten once `is_due()` no longer holds.
    """

    def __init__(
        self, threads: tuple[str, ...], is_due: Callable[[], bool], allows_helpers: Callable[[], bool]
    ) -> None:
        self.offender = ""
        self.suspect = ""
        self._allows_helpers = allows_helpers
        self._threads = threads
        self._is_due = is_due
        self._closing = threading.Event()

    def __enter__(self) -> DescendantWatcher:
        if self._threads:
            threading.Thread(target=self._watch, name="trainingkit-descendants", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()

    def _watch(self) -> None:
        worker = psutil.Process()
        while not self._closing.wait(POLL_S):
            if not self._is_due():
                self.suspect = ""
            elif _has_children():
                with contextlib.suppress(psutil.Error, OSError):  # A process has ended meanwhile.
                    self._inspect(worker)

    def _inspect(self, worker: psutil.Process) -> None:
        threads = {child: _list_threads(child.pid) for child in worker.children(recursive=True)}
        members = [child for child, names in threads.items() if any(name.startswith(self._threads) for name in names)]
        if not (members and self._is_due()):
            return
        has_store = any(name.startswith(STORE_THREADS) for names in threads.values() for name in names)
        # The other members of a helper's group may outlive its store.
        if (has_store or self.suspect) and self._allows_helpers():
            self.suspect = self.suspect or shlex.join(members[0].cmdline())
            return
        self.offender = self.offender or shlex.join(members[0].cmdline())
        for process in (*members[0].children(recursive=True), members[0]):
            with contextlib.suppress(psutil.Error):
                process.kill()


def _has_children() -> bool:
    """Return whether this process has a child. Listing them would read all of /proc."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _list_threads(pid: int) -> list[str]:
    names = []
    for path in Path(f"/proc/{pid}/task").glob("*/comm"):
        with contextlib.suppress(OSError):
            names.append(path.read_text(encoding="utf-8", errors="replace"))
    return names
