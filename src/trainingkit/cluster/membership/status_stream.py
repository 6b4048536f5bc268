"""Encode the statuses on one heartbeat connection as differences, so that their size does not grow with the run.

A connection begins with the sender's whole `Status`. Each later line has the changed fields of that status, and of the
statuses of other workers that the sender passes on. A roster is sent once, and then named by its `branch`.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

from pydantic import TypeAdapter

from trainingkit.cluster.membership.roster import Roster, Status

MAX_ROSTERS = 16
"""The number of recent rosters that both ends remember."""

Absences = dict[str, float | None]
"""For each worker that is no longer passed on, the seconds since the sender heard it, or None if it has exited."""

_STATUS = TypeAdapter(Status)
_ROSTER = TypeAdapter(Roster)
_LINE = TypeAdapter(tuple[list[tuple[str, dict[str, Any]]], Absences])
_FIELDS = tuple(each.name for each in dataclasses.fields(Status))


class StatusStream:
    """The state that both ends of a connection share. One end calls `encode`, and the other `decode`.

    Attributes:
        latest: The status of the sender and of each worker that it currently passes on, by ID.
    """

    def __init__(self, first: Status) -> None:
        self._sender = first.member.id
        self.latest = {self._sender: first}
        self._rosters = {roster.branch: roster for roster in first.rosters}

    def encode(self, statuses: Mapping[str, Status], absence: Callable[[str], float | None]) -> bytes:
        """Return the line that makes `statuses` the other end's `latest`, or b"" if nothing has changed.

        Args:
            absence: Returns a worker's value in `Absences`.
        """
        changes = [(key, self._to_fields(each)) for key, each in statuses.items() if self.latest.get(key) is not each]
        absences = {key: absence(key) for key in self.latest.keys() - statuses.keys()}
        self.latest = dict(statuses)
        return _LINE.dump_json((changes, absences)) if changes or absences else b""

    def decode(self, line: bytes) -> Absences:
        """Update `latest` from a line, and return the workers that it removes. Raise ValueError if it is malformed."""
        changes, absences = _LINE.validate_json(line)
        try:
            self.latest |= {key: self._from_fields(key, fields) for key, fields in changes}
        except (KeyError, TypeError) as error:
            raise ValueError("malformed status") from error
        for key in absences.keys() - {self._sender}:
            self.latest.pop(key, None)
        return absences

    def _previous(self, key: str) -> Status:
        """Return the status to which a difference refers. For a new worker it is the sender's, which is similar."""
        return self.latest.get(key) or self.latest[self._sender]

    def _to_fields(self, status: Status) -> dict[str, Any]:
        previous = self._previous(status.member.id)
        changed = {name for name in _FIELDS if getattr(status, name) != getattr(previous, name)}
        fields = _STATUS.dump_python(status, mode="json", include=changed - {"hears", "confirmed", "pending"})
        if "hears" in changed:
            fields["hears"] = list(status.hears ^ previous.hears)
        if "confirmed" in changed:
            fields["confirmed"] = status.confirmed and self._write_roster(status.confirmed)
        if "pending" in changed:
            fields["pending"] = [self._write_roster(each) for each in status.pending]
        return fields

    def _from_fields(self, key: str, fields: dict[str, Any]) -> Status:
        previous = self._previous(key)
        if "hears" in fields:
            fields["hears"] = previous.hears.symmetric_difference(fields["hears"])
        if fields.get("confirmed"):
            fields["confirmed"] = self._read_roster(fields["confirmed"])
        if "pending" in fields:
            fields["pending"] = [self._read_roster(each) for each in fields["pending"]]
        return _STATUS.validate_python(vars(previous) | fields)

    def _write_roster(self, roster: Roster) -> Any:
        if self._rosters.get(roster.branch) == roster:
            return roster.branch
        return _ROSTER.dump_python(self._remember(roster), mode="json")

    def _read_roster(self, value: Any) -> Roster:
        if isinstance(value, str):
            return self._rosters[value]
        return self._remember(_intern(_ROSTER.validate_python(value)))

    def _remember(self, roster: Roster) -> Roster:
        self._rosters[roster.branch] = roster
        if len(self._rosters) > MAX_ROSTERS:
            del self._rosters[next(iter(self._rosters))]
        return roster


@functools.lru_cache(MAX_ROSTERS)
def _intern(roster: Roster) -> Roster:
    """Return one object for equal rosters, which makes comparing them cheap."""
    return roster
