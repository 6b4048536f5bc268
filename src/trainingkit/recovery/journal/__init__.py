"""The journal: each step's compressed messages in checksummed files, from which a crashed run is replayed.

`JournalWriter` appends records in a background thread, `scan` reads a file up to its last intact record, and `cover`
finds the complete steps after a snapshot. `trainer.checkpoint.journal` defines the contents of a record.
"""

from trainingkit.recovery.journal.coverage import Base, Coverage, cover, until
from trainingkit.recovery.journal.rollback import Rollback, roll_back
from trainingkit.recovery.journal.segments import Entry, Origin, Scan, scan, slots
from trainingkit.recovery.journal.steps import Step, differing, patched, row_name
from trainingkit.recovery.journal.survey import MARK, RecoveryPoint, Survey, survey
from trainingkit.recovery.journal.writer import JournalWriter

__all__ = [
    "MARK",
    "Base",
    "Coverage",
    "Entry",
    "JournalWriter",
    "Origin",
    "RecoveryPoint",
    "Rollback",
    "Scan",
    "Step",
    "Survey",
    "cover",
    "differing",
    "patched",
    "roll_back",
    "row_name",
    "scan",
    "slots",
    "survey",
    "until",
]
