"""Stand in for a file whose contents are still on another host.

A placeholder is a link to a path below /dev/null, which no program can open or create, even as root. Its target says
what to do, and holds the file's version, size and time. It therefore stays recognizable after a copy or a kill.
"""

from __future__ import annotations

import contextlib
import os
from typing import Any, NamedTuple

from trainingkit.upgrade.jobs import is_process_placeholder

ADVICE = "call open(path).close() in the script first"
_PREFIX = f"/dev/null/still on another host, so {ADVICE}/"


class Placeholder(NamedTuple):
    """What a placeholder says about its file."""

    version: str
    n_bytes: int
    modified_ns: int

    @property
    def target(self) -> str:
        """The target of the link."""
        return f"{_PREFIX}{self.version}-{self.n_bytes}-{self.modified_ns}"

    @staticmethod
    def at(path: Any, dir_fd: int | None = None) -> Placeholder | None:
        """Return the placeholder at a path, or None if something else is there."""
        with contextlib.suppress(OSError, ValueError):
            target = os.fsdecode(os.readlink(path, dir_fd=dir_fd))
            if target.startswith(_PREFIX):
                version, n_bytes, modified_ns = target.removeprefix(_PREFIX).split("-")
                return Placeholder(version, int(n_bytes), int(modified_ns))
        return None


def is_placeholder_link(path: Any) -> bool:
    """Return whether a path is a placeholder."""
    with contextlib.suppress(OSError):
        target = os.readlink(path)  # noqa: PTH115
        return target.startswith(_PREFIX) or is_process_placeholder(target)
    return False
