"""The limits of an elastic run, and what TrainingKit's launcher and its workers tell each other about it."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from trainingkit.cluster.hosts.address import Address
from trainingkit.cluster.membership.roster import Member
from trainingkit.core.files import write_atomic

VARIABLE = "TRAININGKIT_ELASTIC"
"""The environment variable that passes an `Elastic` to the workers, as JSON."""
JOIN = "TRAININGKIT_JOIN"
"""The environment variable that makes a script join a running job, at a member's IP:PORT."""


@dataclass(frozen=True)
class Elastic:
    """Describes a run whose members may change.

    Args:
        max_hosts: 0 means no limit.
        host_id: Equal for the workers of one launcher. Empty without TrainingKit's launcher.
        join: The addresses of running members, for a worker that joins them.
        reports: The folder in which workers leave reports for their launcher.
    """

    min_hosts: int = 1
    max_hosts: int = 0
    min_workers: int = 1
    host_id: str = ""
    join: tuple[Address, ...] = ()
    reports: str = ""

    @staticmethod
    def from_environment() -> Elastic | None:
        """Return what this worker's launcher has passed, if anything."""
        return TypeAdapter(Elastic).validate_json(os.environ[VARIABLE]) if VARIABLE in os.environ else None

    def environment(self) -> dict[str, str]:
        """Return the variable from which `from_environment` reads this."""
        return {VARIABLE: json.dumps(asdict(self))}

    def shortage(self, members: Sequence[Member]) -> str | None:
        """Say why these members are too few to train, or return None."""
        hosts = len({member.host_id for member in members})
        for found, least, unit in ((hosts, self.min_hosts, "hosts"), (len(members), self.min_workers, "workers")):
            if found < least:
                return f"{found} of at least {least} {unit}"
        return None

    def has_room(self, members: Sequence[Member], joiner: Member) -> bool:
        """Return whether `joiner` may be added to `members`."""
        return not self.max_hosts or len({member.host_id for member in (*members, joiner)}) <= self.max_hosts

    def report(self, kind: str, value: Any) -> None:
        """Leave a JSON value for this worker's launcher, replacing the previous one of its kind."""
        if self.reports:
            with contextlib.suppress(OSError):
                write_atomic(Path(self.reports, f"{os.getpid()}.{kind}"), json.dumps(value))

    def read_report(self, pid: int, kind: str) -> Any:
        """Return a worker's latest report of this kind, or None."""
        with contextlib.suppress(OSError, ValueError):
            return json.loads(Path(self.reports, f"{pid}.{kind}").read_bytes())
        return None
