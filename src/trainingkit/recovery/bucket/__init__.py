"""Keep a run in an object store. docs/reference/snapshots.md has the format, and docs/design/recovery.md the reasons.

Training writes to a local folder as always. `Uploads` copies its snapshots in the background, and `locate_in_bucket`
lets a resume download them. `open_run`, `refresh` and `download_snapshot` serve a process that is no rank of the job.
"""

from trainingkit.recovery.bucket.downloading import DamagedInBucket, locate_at_url, locate_in_bucket
from trainingkit.recovery.bucket.local_copy import download_snapshot, open_run, refresh
from trainingkit.recovery.bucket.records import replace_records
from trainingkit.recovery.bucket.retention import KeptSteps
from trainingkit.recovery.bucket.uploading import Uploads

__all__ = [
    "DamagedInBucket",
    "KeptSteps",
    "Uploads",
    "download_snapshot",
    "locate_at_url",
    "locate_in_bucket",
    "open_run",
    "refresh",
    "replace_records",
]
