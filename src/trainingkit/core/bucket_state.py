"""How a run folder is tied to a bucket.

A run at `s3://lab/big` trains in the local folder `runs/@s3/lab/big`, so the path itself names the URL. The folder of a
host that has joined has any path, and `bucket.json` names the URL. That file also says what the bucket holds.
"""

from __future__ import annotations

import contextlib
import json
import os
import threading
import time
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from trainingkit.core.errors import ConfigError
from trainingkit.core.files import cache_folder, open_atomic
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.summary import format_rough_time
from trainingkit.core.urls import check_url

SCHEMES = ("s3", "gs")
"""The stores that can hold a run. They write an object wholly or not at all, and list it at once."""
_MARKERS = {f"@{scheme}": scheme for scheme in SCHEMES}
_UPDATING = threading.Lock()


def check_run_url(path: str | os.PathLike[str], *, field: str) -> str:
    """Return the text of a URL, or raise ConfigError if it cannot hold a run."""
    url = check_url(path, field=field).replace("gcs://", "gs://", 1)
    scheme, _, key = url.partition("://")
    parts = key.split("/")
    has_bad_part = any(part in ("", ".", "..", *_MARKERS) for part in parts)
    if scheme not in SCHEMES or has_bad_part or any(character in key for character in "*?["):
        raise ConfigError(
            "A run cannot be stored at this URL.",
            field=field,
            found=url,
            expected="s3://BUCKET/FOLDER or gs://BUCKET/FOLDER, without wildcards or dots as names",
            next_step="Choose such a URL, or a local folder.",
        )
    return url


def working_folder(url: str | os.PathLike[str], *, field: str = "run.folder") -> Path:
    """Return the local folder in which the run at `url` trains, relative to the current one."""
    return Path("runs", "@" + check_run_url(url, field=field).replace("://", "/", 1))


def view_folder(url: str | os.PathLike[str]) -> Path:
    """Return the folder in the cache that holds what commands such as `status` have read of the run at `url`."""
    return (cache_folder("buckets") / working_folder(url, field="RUN")).resolve()


def is_view(run: RunFolder) -> bool:
    """Return whether `view_folder` has chosen this folder."""
    return own_url(run) is not None and run.root.is_relative_to(cache_folder("buckets").resolve())


def own_url(run: RunFolder) -> str | None:
    """Return the URL that this machine's user has given for a run, or None."""
    parts = run.root.parts
    for position in reversed(range(len(parts) - 1)):
        if scheme := _MARKERS.get(parts[position]):
            return f"{scheme}://{'/'.join(parts[position + 1 :])}"
    return None


def run_url(run: RunFolder) -> str | None:
    """Return the URL to which this folder is uploaded, or None."""
    return own_url(run) or BucketState.read(run).url


@dataclass(frozen=True)
class BucketState:
    """The contents of `bucket.json`.

    Args:
        url: The run's URL, if this host has joined the run and has access to its bucket.
        snapshots: The step and the `Manifest.time_s` of each snapshot that is complete in the bucket.
        job: The latest job that has trained in this folder.
        commits: Whether this disk writes that job's manifests and records.
        listing: A digest of the bucket's listing when the folder was last compared with it.
        problem: Why the current upload is delayed.
        alive_s: In a view, the Unix time of the latest records, if their job may still be training.
    """

    url: str | None = None
    snapshots: list[tuple[int, float]] = field(default_factory=list)
    job: str = ""
    commits: bool = False
    listing: str = ""
    problem: str = ""
    alive_s: float | None = None

    @staticmethod
    def read(run: RunFolder) -> BucketState:
        """Read the state. A missing or damaged file gives the defaults."""
        with contextlib.suppress(OSError, ValueError, TypeError):
            state = BucketState(**json.loads(run.bucket.read_bytes()))
            return replace(state, snapshots=[(step, time_s) for step, time_s in state.snapshots])
        return BucketState()

    @staticmethod
    def update(run: RunFolder, **changes: Any) -> None:
        """Change some values. On a full disk, the uploads continue without that."""
        with _UPDATING, contextlib.suppress(OSError):
            old = BucketState.read(run)
            if (new := replace(old, **changes)) != old:
                with open_atomic(run.bucket, durable=False) as file:
                    file.write(json.dumps(asdict(new)).encode())

    @property
    def safe_step(self) -> int | None:
        """The step from which the run would continue if all its machines were lost."""
        return max((step for step, _ in self.snapshots), default=None)

    def describe(self, url: str) -> str:
        """Return a sentence on the newest safe step and its age, followed by the problem."""
        if not self.snapshots:
            return f"No step is safe in {url} yet. {self.problem}".strip()
        step, time_s = max(self.snapshots)
        age = format_rough_time(time.time() - time_s)
        return f"The newest safe step in {url} is {step}, from {age} ago. {self.problem}".strip()
