"""Find a lab's processes and network namespaces from outside, by a token in their environment."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

TOKEN = "NETLAB_TEST_TOKEN"


@dataclass(frozen=True)
class LabResources:
    """The ids of a lab's processes and their network namespaces, excluding the machine's own namespace."""

    pids: frozenset[int]
    namespaces: frozenset[str]


def find_lab(token: str) -> LabResources:
    """Find the processes with the token in their environment, and their namespaces. Zombies are not found."""
    wanted = f"{TOKEN}={token}".encode()
    pids: set[int] = set()
    spaces: set[str] = set()
    for folder in _proc_folders():
        with contextlib.suppress(OSError):
            if wanted in (folder / "environ").read_bytes().split(b"\0"):
                pids.add(int(folder.name))
                spaces.add(str((folder / "ns/net").readlink()))
    return LabResources(frozenset(pids), frozenset(spaces - {own_namespace()}))


@contextlib.contextmanager
def pinned(seen: LabResources) -> Iterator[frozenset[str]]:
    """Hold the processes' network namespaces open, so that the kernel cannot reuse their numbers for another lab."""
    names: set[str] = set()
    with contextlib.ExitStack() as stack:
        for pid in seen.pids:
            with contextlib.suppress(OSError):
                handle = stack.enter_context(open(f"/proc/{pid}/ns/net", "rb"))
                names.add(f"net:[{os.fstat(handle.fileno()).st_ino}]")
        yield frozenset(names - {own_namespace()})


def own_namespace() -> str:
    """Return the network namespace of this process."""
    return str(Path("/proc/self/ns/net").readlink())


def holders_of(namespaces: frozenset[str]) -> set[int]:
    """Return the ids of other processes that are in one of the namespaces or hold one open."""
    found: set[int] = set()
    for folder in _proc_folders():
        with contextlib.suppress(OSError):
            links = [folder / "ns/net", *(folder / "fd").iterdir()]
            if any(_try_readlink(link) in namespaces for link in links):
                found.add(int(folder.name))
    return found - {os.getpid()}


def machine_state() -> tuple[list[str], str, str, str]:
    """Return what a lab must not change: the interfaces, named namespaces, mounts and /etc/hosts."""
    interfaces = sorted(os.listdir("/sys/class/net"))  # noqa: PTH208 - names only
    named = subprocess.run(["ip", "netns", "list"], capture_output=True, check=True, text=True).stdout
    # Concurrent tests mount small disks in their own temporary folders.
    mounts = re.sub(r"(?m)^\S+ \S*/popen-gw\d+/\S* tmpfs .*\n", "", Path("/proc/self/mounts").read_text())
    return interfaces, named, mounts, Path("/etc/hosts").read_text()


def _try_readlink(link: Path) -> str | None:
    with contextlib.suppress(OSError):
        return str(link.readlink())
    return None


def _proc_folders() -> Iterator[Path]:
    return (folder for folder in Path("/proc").iterdir() if folder.name.isdecimal())
