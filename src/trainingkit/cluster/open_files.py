"""Make room for a job's connections within this process's limit on open files."""

from __future__ import annotations

import contextlib
import os
import resource

from trainingkit.core.errors import ClusterError

SPARE_FILES = 512
"""The soft limit is raised if fewer files than this would remain for data, snapshots and later connections."""
UNLIMITED_FILES = 1 << 20
"""Linux's default maximum, which stands in for a hard limit of "unlimited"."""


def reserve_open_files(sockets: int, purpose: str, *, possible: int = 0) -> None:
    """Raise the soft limit to the hard one, if the new connections would come near it.

    Otherwise the limit stays, because child processes inherit it and `select` fails on high file descriptors.

    Args:
        sockets: The connections that are about to be opened.
        purpose: What they are for, as in "a process group of 8 ranks".
        possible: Further connections that may be opened later.

    Raises:
        ClusterError: If `sockets` exceed the hard limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return
    needed = len(os.listdir("/dev/fd")) + sockets  # noqa: PTH208  Only the count is used.
    comfortable = needed + possible + SPARE_FILES
    if comfortable > soft:
        highest = max(soft, UNLIMITED_FILES) if hard == resource.RLIM_INFINITY else hard
        with contextlib.suppress(ValueError, OSError):  # A sandbox may forbid it.
            resource.setrlimit(resource.RLIMIT_NOFILE, (highest, hard))
            soft = highest
    if needed > soft:
        raise ClusterError(
            f"The limit on open files is too low for {purpose}.",
            field="ulimit -n",
            found=f"at most {soft:,}",
            expected=f"{needed:,} so far, and more later",
            next_step=f"Raise the hard limit to {max(65536, 8 * comfortable)} on every host: `ulimit -Hn` as root, "
            "LimitNOFILE for a service such as slurmd, or `--ulimit nofile` in Docker.",
        )
