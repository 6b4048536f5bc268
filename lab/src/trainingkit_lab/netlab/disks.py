"""Separate storage for each host of a lab: a disk with a working and a home folder, and a private /dev/shm.

Host N's disk is the folder `hN` inside `LabSpec.disks`. It has the same path inside and outside the lab, and the other
hosts cannot see it. The rest of the file system, such as the Python installation, stays visible to all hosts.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit_lab.netlab import linux

SHARED_MEMORY = Path("/dev/shm")
_HOME_OVERRIDES = ("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME")


@dataclass(frozen=True)
class HostDisk:
    """The folder that only one host can see."""

    root: Path

    @property
    def work(self) -> Path:
        """The default working folder of the host's programs."""
        return self.root / "work"

    @property
    def home(self) -> Path:
        """The home folder of the host's programs."""
        return self.root / "home"

    def create(self) -> None:
        """Create the folders that are missing, and keep existing files."""
        try:
            self.work.mkdir(parents=True, exist_ok=True)
            self.home.mkdir(exist_ok=True)
        except OSError as error:
            raise ConfigError(
                "Cannot create a host's disk.",
                field="disks",
                found=f"{self.root}: {error.strerror}",
                next_step="Choose a folder that you can write to.",
            ) from error

    def environment(self, base: Mapping[str, str]) -> dict[str, str]:
        """Return `base` with the home folder, and the caches in it, moved to this disk."""
        return {**{name: value for name, value in base.items() if name not in _HOME_OVERRIDES}, "HOME": str(self.home)}

    def mount(self) -> None:
        """Hide the other hosts' disks and shared memory from this process, which needs its own mount namespace."""
        cwd, disks = Path.cwd(), str(self.root.parent)
        handle = os.open(self.root, os.O_PATH)
        linux.mount("tmpfs", disks, "tmpfs")
        self.root.mkdir()
        linux.mount(f"/proc/self/fd/{handle}", str(self.root), flags=linux.MS_BIND)
        linux.mount("none", disks, flags=linux.MS_REMOUNT | linux.MS_RDONLY)
        os.close(handle)
        memory = SHARED_MEMORY / self.root.name
        memory.mkdir(exist_ok=True)
        memory.chmod(0o1777)
        linux.mount(str(memory), str(SHARED_MEMORY), flags=linux.MS_BIND)
        os.chdir(cwd)  # the old working folder still refers to the mount that is now hidden


def mount_lab_memory() -> None:
    """Give the lab an empty /dev/shm, in which each host gets a folder. It disappears with the lab."""
    linux.mount("tmpfs", str(SHARED_MEMORY), "tmpfs")
