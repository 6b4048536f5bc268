"""Select the steps that count from a run's records."""

from collections.abc import Iterable

from trainingkit.core.records import Record, StepRecord


def latest_steps(records: Iterable[Record]) -> list[StepRecord]:
    """Return step records in order, keeping only the latest attempt of each step."""
    latest: dict[int, StepRecord] = {}
    for record in records:
        if isinstance(record, StepRecord):
            known = latest.get(record.step)
            if known is None or record.attempt >= known.attempt:
                latest[record.step] = record
    return [latest[step] for step in sorted(latest)]
