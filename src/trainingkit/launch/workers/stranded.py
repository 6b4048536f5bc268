"""Find out whether every host has lost its replicas, so that all of them can restart together.

A host is stranded once its members have died, and their replacements have found no run to join. The others may be just
as far, or still be loading their own replacements, and both report that. A host that trains reports nothing, so a
healthy run has no such traffic, and silence means that no restart is coming.
"""

from __future__ import annotations

import contextlib
import math
import signal
import threading
import time
from collections.abc import Collection, Iterator

from trainingkit.launch.hosts.host_group import GATHER_S, HostGroup

POLL_S = 0.2
REPORT_S = 1.0
SILENT_S = 10.0
"""A host that has not reported for this long is training, or cannot be reached."""
_REPLACING = "replacing"
_STRANDED = "stranded"


class StrandedHosts:
    """Exchanges these reports with the other hosts of one launch.

    Args:
        hosts: The indices of the hosts that have ranks in it.

    Attributes:
        signal: The name of the signal that has ended `wait_for_all`, if any.
    """

    def __init__(self, group: HostGroup, hosts: Collection[int]) -> None:
        self._group = group
        self._hosts = hosts
        self._report_at = 0.0
        self.signal: str | None = None

    def report_replacing(self) -> None:
        """Tell the others that this host has only replacements left. Call it regularly for as long as that holds."""
        if time.monotonic() >= self._report_at:
            self._report_at = time.monotonic() + REPORT_S
            self._group.publish(_REPLACING)

    def wait_for_all(self) -> bool:
        """Report this host as stranded, and return whether all others are too. Wait only while they may still be."""
        began_s = time.monotonic()
        with self._catching_signals():
            while self.signal is None and time.monotonic() < began_s + GATHER_S:
                table = self._group.publish(_STRANDED)
                reports = [table[host] for host in self._hosts]
                if all(report == _STRANDED and age_s < SILENT_S for report, age_s in reports):
                    return True
                longest_silence_s = max(age_s for _, age_s in reports)
                # A host that has only just noticed its loss gets the time to say so.
                if math.isinf(longest_silence_s) or min(longest_silence_s, time.monotonic() - began_s) > SILENT_S:
                    return False
                time.sleep(POLL_S)
        return False

    @contextlib.contextmanager
    def _catching_signals(self) -> Iterator[None]:
        def remember(number: int, _frame: object) -> None:
            self.signal = signal.Signals(number).name

        with contextlib.ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                for number in (signal.SIGTERM, signal.SIGUSR1):
                    stack.callback(signal.signal, number, signal.signal(number, remember))
            yield
