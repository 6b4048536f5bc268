"""The `--hosts` and `--listen` options, and the record of a run's latest launch in `hosts.json`."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

from pydantic import TypeAdapter

from trainingkit.cluster.network import Address
from trainingkit.core.files import write_atomic
from trainingkit.core.runfolder import RunFolder


@dataclass(frozen=True)
class HostOptions:
    """The values of `--hosts` and `--listen`. `count` is N or MAX, and `min_hosts` is MIN, or 0 without a range."""

    count: int
    listen: Address
    min_hosts: int = 0


@dataclass(frozen=True)
class HostRecord:
    """The number of hosts in a run's latest launch, and this host's position among them.

    Args:
        hosts: The number of hosts, or MAX of a range.
        min_hosts: MIN of a range, or 0.
        position: This host's place in rank order. It is kept on resume, because per-rank state is on this disk.
        launch_id: Identifies the launch. If a joining host finds the current ID here, the folder is shared.
        listen: The address that `--listen` chose on this host, or "" for the default.
    """

    hosts: int = 1
    position: int | None = None
    launch_id: str = ""
    min_hosts: int = 0
    listen: str = ""

    @property
    def option(self) -> str:
        """The value of `--hosts` that started the launch."""
        return f"{self.min_hosts}:{self.hosts}" if self.min_hosts else str(self.hosts)

    @staticmethod
    def read(run: RunFolder) -> HostRecord:
        """Read the record. A missing or damaged file counts as a single-host run."""
        try:
            return TypeAdapter(HostRecord).validate_json(run.hosts.read_bytes())
        except (OSError, ValueError):
            return HostRecord()

    def write(self, run: RunFolder) -> None:
        """Replace the record atomically."""
        with run.written():
            write_atomic(run.hosts, json.dumps(asdict(self)))
