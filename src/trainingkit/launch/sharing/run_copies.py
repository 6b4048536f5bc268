"""Copy snapshots between the launchers of an open run: the result at the end, and recent ones for spares.

The serving host names each file or folder by its path in the run folder. The receiver accepts only the paths that
`list_served` can produce, and changes its run folder only after it has verified the newest snapshot.
"""

from __future__ import annotations

import re
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from pathlib import Path

from trainingkit.core.background import in_background
from trainingkit.core.errors import ClusterError, TrainingKitError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import print_line
from trainingkit.core.run_files import delete_written, has_own_name, list_files, note_written
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ShowStatus, ignore_status
from trainingkit.data.files import DataFile
from trainingkit.launch.sharing.best_files import select_best_files
from trainingkit.launch.sharing.shared_data import SharedData, fetch_data, input_files
from trainingkit.recovery import layout, newest_good
from trainingkit.recovery.branches import BRANCHES_FILE, read_lineage, switch_branch
from trainingkit.recovery.reading import IMPROVEMENTS, read_shared
from trainingkit.trainer.setup.open_data import PREPROCESSING_FOLDER

SPARE_TIME_SHARE = 0.05
"""The share of its time for which a spare downloads, because that takes bandwidth from the members."""
MAX_RESULT_COPY_S = 30.0
"""A spare whose copies take longer does not copy the result, for which the finished hosts would have to stay."""
SPARE_RETRY_S = 30.0
_STATE_FILES = ("history.json", "skips.json", BRANCHES_FILE, PREPROCESSING_FOLDER)
_RECORDS = ("metrics", "decisions.jsonl")
_SNAPSHOT = re.compile(r"snapshots/step-(?P<step>[0-9]{1,18})")
_BEST_CHECKPOINT = re.compile(r"best-checkpoint/[0-9]{1,18}")
_STAGING_PREFIX = ".result-"


def stored_step(run: RunFolder) -> int:
    """Return the step of the newest complete snapshot, or 0."""
    return layout.newest_complete_step(run.snapshots) or 0


def list_served(run: RunFolder, *, is_result: bool) -> dict[str, Path]:
    """Return the newest and the best snapshot and what belongs to them. Raise IndexError if there is none."""
    last = layout.published_paths(run.snapshots)[0]
    paths = [last, *(layout.published_path(run.snapshots, step) for step in _best_steps(last)[:1])]
    paths += map(run.root.joinpath, _STATE_FILES)
    if is_result:  # Until then, the records grow while they are sent.
        paths += map(run.root.joinpath, _RECORDS)
    else:  # A script's final snapshot holds its best weights already.
        paths += (path for path in run.best_checkpoint.glob("*") if path.name.isdecimal())
    return {path.relative_to(run.root).as_posix(): path for path in paths if path.exists()}


def list_served_files(key: str, path: Path) -> list[DataFile]:
    """Return the files under a key of `list_served`, without those that the user has put among them."""
    files = input_files(key, path)
    if not path.is_dir():
        return files
    if _BEST_CHECKPOINT.fullmatch(key):
        saved = select_best_files(RunFolder(path.parents[1]), int(path.name), (file.name for file in files))
        return [file for file in files if file.name in saved]
    return [file for file in files if has_own_name(f"{key}/{file.name}")]


def served_step(served: SharedData) -> int:
    """Return the step of the newest snapshot that a host serves, or -1."""
    matches = (_SNAPSHOT.fullmatch(key) for key in served.keys)
    return max((int(match["step"]) for match in matches if match), default=-1)


class RunCopy:
    """Downloads and verifies what another host serves. Only `install` changes the run.

    Raises:
        TrainingKitError: If the download fails or is incomplete, or the folder cannot be written.
    """

    def __init__(self, served: SharedData, run: RunFolder, *, show: ShowStatus = ignore_status) -> None:
        self._run = run
        self._keys = [key for key in served.keys if key in (*_STATE_FILES, *_RECORDS) or _holds_weights(key)]
        paths = fetch_data(served.address, self._keys, max_bytes=sys.maxsize, show=show)
        with run.written():
            self._staging = tempfile.TemporaryDirectory(dir=run.root, prefix=_STAGING_PREFIX)
            self._received = RunFolder(Path(self._staging.name))
            for key, path in paths.items():
                target = self._received.root / key
                target.parent.mkdir(exist_ok=True)
                shutil.move(path, target)
        snapshot, _ = newest_good(self._received.snapshots)
        if snapshot is None or snapshot.step != served_step(served):
            self._staging.cleanup()
            raise ClusterError("The other host's snapshot is incomplete.", next_step="Finish the run on this host.")
        self.step = snapshot.step
        self.world_size = snapshot.world_size or 1

    def install(self) -> Path | None:
        """Move the copy into the run folder. Return the backup of this host's diverged steps, if any."""
        run = self._run
        with run.written(), self._staging:
            aside = switch_branch(run, read_lineage(self._received), self.step)
            if any(map(_BEST_CHECKPOINT.fullmatch, self._keys)):
                delete_written(run, run.best_checkpoint)
                run.best_checkpoint.mkdir(exist_ok=True)
            # The newest snapshot comes last, so that an interruption never leaves it without the rest.
            for key in sorted(self._keys, key=lambda each: (bool(_SNAPSHOT.fullmatch(each)), each)):
                if match := _SNAPSHOT.fullmatch(key):
                    self._publish(int(match["step"]))
                else:
                    self._move_in(key)
        run.record_copied_step(self.step)
        return aside

    def _publish(self, step: int) -> None:
        folder = self._run.snapshots
        layout.discard(folder, step)
        layout.published_path(self._received.snapshots, step).rename(layout.hidden_path(folder, step, "partial"))
        layout.publish(folder, step)
        layout.remove(folder, step, layout.hidden_path(folder, step, "replaced"))

    def _move_in(self, key: str) -> None:
        """Replace the run's files under a key, and leave the user's."""
        run = self._run
        received = self._received.root
        names = list(list_files(self._received, received / key))
        if (run.root / key).is_dir():
            delete_written(run, run.root / key)
        for name in names if (run.root / key).is_dir() else [key]:
            (run.root / name).parent.mkdir(parents=True, exist_ok=True)
            (received / name).replace(run.root / name)
        note_written(run, [run.root / name for name in names if not has_own_name(name)])


def remove_interrupted_copies(run: RunFolder) -> None:
    """Remove the downloads that a killed command has left in the run folder."""
    for path in run.root.glob(f"{_STAGING_PREFIX}*"):
        shutil.rmtree(path, ignore_errors=True)


class SpareCopies:
    """Keeps a recent snapshot on a spare, from which it continues if all members are lost."""

    def __init__(self, run: RunFolder, keep: int) -> None:
        self._run = run
        self._keep = keep
        self._download: Future[RunCopy] | None = None
        self._due_at = 0.0
        self._began_s: float | None = None
        self._copy_s = 0.0

    @property
    def is_slow(self) -> bool:
        """Whether the latest copy, or the one in progress, has taken longer than `MAX_RESULT_COPY_S`."""
        began_s = self._began_s
        running_s = 0.0 if began_s is None else time.monotonic() - began_s
        return max(self._copy_s, running_s) > MAX_RESULT_COPY_S

    def poll(self, offers: Iterable[SharedData]) -> bool:
        """Start or complete a download, without blocking. Return whether the members should serve a snapshot."""
        if self._download is not None and self._download.done():
            self._install(self._download)
            self._download = None
        if self._download is None and time.monotonic() >= self._due_at:
            newest = max(offers, key=served_step, default=None)
            if newest is not None and served_step(newest) > stored_step(self._run):
                self._download = in_background(partial(self._fetch, newest), name="spare-copy")
        return time.monotonic() >= self._due_at

    def cancel(self) -> None:
        """Forget the download in progress, because this host's workers may write to the run folder again."""
        self._download = None

    def _fetch(self, served: SharedData) -> RunCopy:
        began_s = time.monotonic()
        self._began_s = began_s
        missing = [key for key in served.keys if not (_holds_weights(key) and (self._run.root / key).exists())]
        try:
            return RunCopy(replace(served, keys=missing), self._run)
        finally:
            self._copy_s = time.monotonic() - began_s
            self._began_s = None
            self._due_at = began_s + self._copy_s / SPARE_TIME_SHARE

    def _install(self, download: Future[RunCopy]) -> None:
        snapshots = self._run.snapshots
        try:
            copy = download.result()
            failpoint("spare.copy")
            copy.install()
            with self._run.written():
                best = _best_steps(layout.published_path(snapshots, copy.step))
                layout.prune(snapshots, keep=self._keep, just_written=copy.step, best=best)
        except TrainingKitError as error:
            self._due_at = max(self._due_at, time.monotonic() + SPARE_RETRY_S)
            print_line(f"This host is a spare, and could not copy a snapshot. {error.problem}")
        else:
            print_line(f"This host is a spare, and has copied the snapshot of step {copy.step}.")


def _holds_weights(key: str) -> bool:
    return bool(_SNAPSHOT.fullmatch(key) or _BEST_CHECKPOINT.fullmatch(key))


def _best_steps(snapshot: Path) -> list[int]:
    return [step for step, _ in read_shared(snapshot).get(IMPROVEMENTS, [])]
